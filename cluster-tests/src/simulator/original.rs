//! The state of the original process at home, and the handoff steps that home's driver executes on it.

use migration::travel::handoff::{Answer, Ask};

use super::at_home::Home;
use super::body::Body;
use super::stage::Stage;

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Original {
    Runs(Body),
    Stands(Body),
    Deputy,
    Ended,
}

impl Home {
    /// Executes a handoff request at home and returns its reply, if it has one.
    pub(super) fn come_of(&mut self, stage: &mut Stage, ask: Ask) -> Option<Answer> {
        let original = std::mem::replace(&mut self.original, Original::Deputy);
        let (original, answer) = match (ask, original) {
            (Ask::Prepare(epoch), original) => (original, Some(Answer::Prepared(epoch))),
            (Ask::Copy(epoch), original) => (original, Some(Answer::Copied(epoch))),
            (Ask::Stop(epoch), Original::Runs(body)) => {
                self.run += 1;
                // An interrupted call has had no effect.
                self.under_way.fill(None);
                (Original::Stands(body), Some(Answer::Stopped(epoch)))
            }
            (Ask::Take(epoch), Original::Stands(body)) => {
                self.image = Some(body.clone());
                let digest = body.digest();
                (Original::Stands(body), Some(Answer::Taken(epoch, digest)))
            }
            (Ask::Accept(epoch, expected), Original::Deputy) => {
                self.arrived = self.image.take();
                let digest = self.arrived.as_ref().map(Body::digest);
                let is_good = digest == Some(expected);
                let answer = if is_good { Answer::Accepted(epoch, expected) } else { Answer::Failed(ask) };
                (Original::Deputy, Some(answer))
            }
            (Ask::Start(epoch), Original::Deputy) => {
                let body = self.arrived.take();
                let answer = body.is_some().then_some(Answer::Runs(epoch));
                (body.map_or(Original::Deputy, Original::Runs), answer)
            }
            (Ask::GoOn { epoch, .. }, Original::Stands(body) | Original::Runs(body)) => {
                (Original::Runs(body), Some(Answer::Runs(epoch)))
            }
            (Ask::Discard(_), Original::Deputy) => {
                self.arrived = None;
                (Original::Deputy, None)
            }
            (Ask::Discard(_), Original::Runs(_) | Original::Stands(_)) => (Original::Deputy, None),
            (_, Original::Ended) => (Original::Ended, None),
            (_, original) => (original, Some(Answer::Failed(ask))),
        };
        self.original = original;
        if matches!(ask, Ask::Start(_) | Ask::GoOn { .. }) {
            self.let_go(stage);
        }
        answer
    }
}
