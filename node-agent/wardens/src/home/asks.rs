//! Serves agents' long-running requests to a home warden, one at a time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use ipc_home::deputy::Deputy;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::HomeWarden;
use super::summons::CONFINED;
use crate::bulk::Sent;
use crate::common::{Asked, Visit};
use crate::control::{FromWarden, ToWarden};

impl HomeWarden {
    pub(super) async fn answer(&mut self, Asked { question, answers }: Asked) {
        let answer = match question {
            ToWarden::Prepare => match self.unheard().await {
                Some(reason) => FromWarden::Refused(vec![reason.into()]),
                None => {
                    let _telling = self.tell_progress(&answers);
                    self.offer().await
                }
            },
            ToWarden::Requirements { with_rseq } => FromWarden::Requirements(self.requirements(with_rseq)),
            ToWarden::Move { ref node, accept } => {
                let _telling = self.tell_progress(&answers);
                let moved = self.relocate(Some((node, accept))).await;
                moved.map_or_else(|reason| self.failure(reason), FromWarden::Moved)
            }
            // The family came home by itself while the request was in flight.
            ToWarden::Recall if !self.is_away() && self.has_come_by_itself() => FromWarden::Moved(
                self.report(&self.settings.node_name, Instant::now(), Duration::ZERO, Sent::default()),
            ),
            ToWarden::Recall if !self.is_away() => self.failure("the family is already at home".to_owned()),
            ToWarden::Recall if self.deputy.as_ref().is_some_and(Deputy::is_confined) => {
                FromWarden::Refused(vec![CONFINED.into()])
            }
            ToWarden::Recall => match self.unheard().await {
                Some(reason) => FromWarden::Refused(vec![reason.into()]),
                None => {
                    let _telling = self.tell_progress(&answers);
                    let moved = self.relocate(None).await;
                    moved.map_or_else(|reason| self.failure(reason), FromWarden::Moved)
                }
            },
            news => self.hear_news(&news),
        };
        // Ignore the error if the agent has disconnected.
        let _ = answers.send(answer);
    }

    /// Reports progress once a second until the result is dropped. Large transfers take time, and the agent needs to
    /// know that this warden is alive.
    fn tell_progress(&self, answers: &mpsc::UnboundedSender<FromWarden>) -> JoinSet<()> {
        self.progress.begin();
        let (progress, answers) = (Arc::clone(&self.progress), answers.clone());
        let mut telling = JoinSet::new();
        telling.spawn_local(async move {
            loop {
                sleep(TELL_EVERY).await;
                let (round, bytes) = progress.get();
                // Ignore the error if the agent has disconnected.
                let _ = answers.send(FromWarden::Progress { round, bytes });
            }
        });
        telling
    }
}

/// Tracks the agents that are connected to this warden.
#[derive(Debug, Default)]
pub(super) struct Visitors {
    present: usize,
    /// Whether any agent has connected yet. The first is the agent that started this warden.
    had_one: bool,
}

impl Visitors {
    pub(super) fn step(&mut self, visit: Visit) {
        match visit {
            Visit::Begins => (self.present, self.had_one) = (self.present + 1, true),
            Visit::Ends => self.present -= 1,
        }
    }

    /// Returns whether all agents have disconnected. A warden whose family is at home is then no longer needed.
    pub(super) fn have_left(&self) -> bool {
        self.had_one && self.present == 0
    }
}

/// Interval between progress reports during a migration.
const TELL_EVERY: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn whoever_has_yet_to_come_is_waited_for() {
        let mut visitors = Visitors::default();
        assert!(!visitors.have_left());
        visitors.step(Visit::Begins);
        visitors.step(Visit::Begins);
        visitors.step(Visit::Ends);
        assert!(!visitors.have_left());
        visitors.step(Visit::Ends);
        assert!(visitors.have_left());
    }
}
