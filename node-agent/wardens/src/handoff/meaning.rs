//! Maps control messages to handoff requests and replies, and to their names.

use migration::travel::handoff::{Answer, Ask};

use super::{ToGuest, ToHome};

impl ToGuest {
    /// Returns the handoff request that this message carries, if any.
    #[must_use]
    pub(crate) fn ask(&self) -> Option<Ask> {
        match *self {
            ToGuest::Prepare { epoch, .. } => Some(Ask::Prepare(epoch)),
            ToGuest::Accept { epoch, digest, .. } => Some(Ask::Accept(epoch, digest)),
            ToGuest::Start { epoch } => Some(Ask::Start(epoch)),
            ToGuest::Copy { epoch, .. } => Some(Ask::Copy(epoch)),
            ToGuest::Stop { epoch, .. } => Some(Ask::Stop(epoch)),
            ToGuest::Take { epoch, .. } => Some(Ask::Take(epoch)),
            ToGuest::GoOn { former, epoch } => Some(Ask::GoOn { former, epoch }),
            ToGuest::Discard { epoch } => Some(Ask::Discard(epoch)),
            ToGuest::NewProgram { .. }
            | ToGuest::End { .. }
            | ToGuest::Here
            | ToGuest::Part(_)
            | ToGuest::Way(..)
            | ToGuest::Release(_)
            | ToGuest::ReadShared { .. }
            | ToGuest::Supplements(_)
            | ToGuest::Clocks { .. }
            | ToGuest::Facts(_) => None,
        }
    }

    /// Returns the message's name, for logs and failpoints.
    #[must_use]
    pub(crate) fn name(&self) -> &'static str {
        match self {
            ToGuest::NewProgram { .. } => "new program",
            ToGuest::End { .. } => "end",
            ToGuest::Here => "here",
            ToGuest::Part(_) => "part",
            ToGuest::Way(..) => "way",
            ToGuest::Clocks { .. } => "clocks",
            ToGuest::Facts(_) => "facts",
            ToGuest::Release(_) => "release",
            ToGuest::ReadShared { .. } => "read shared",
            ToGuest::Supplements(_) => "supplements",
            asked => asked.ask().map_or("", Ask::name),
        }
    }
}

impl ToHome {
    /// Returns the message's name, for logs and failpoints.
    #[must_use]
    pub(crate) fn name(&self) -> &'static str {
        match self {
            ToHome::ProgramRuns { .. } => "program runs",
            ToHome::ProgramFailed { .. } => "program failed",
            ToHome::Refused(_) => "refused",
            ToHome::AskClocks(_) => "ask clocks",
            ToHome::AreYouThere => "are you there",
            ToHome::OutOfMemory => "out of memory",
            ToHome::Part(_) => "part",
            ToHome::Progress => "progress",
            ToHome::StoppedAt(_) => "stopped at",
            ToHome::Facts(_) => "facts",
            ToHome::Wish(_) => "wish",
            ToHome::Way(..) => "way",
            ToHome::Released(_) => "released",
            ToHome::Shared(_) => "shared",
            ToHome::Supplements(_) => "supplements",
            ToHome::ComeHome { .. } => "come home",
            answer => answer.answer().map_or("", Answer::name),
        }
    }

    /// Returns the handoff reply that this message carries, if any.
    #[must_use]
    pub(crate) fn answer(&self) -> Option<Answer> {
        match *self {
            ToHome::Prepared { epoch, .. } => Some(Answer::Prepared(epoch)),
            ToHome::Accepted { epoch, digest } => Some(Answer::Accepted(epoch, digest)),
            ToHome::Runs { epoch } => Some(Answer::Runs(epoch)),
            ToHome::Copied { epoch, .. } => Some(Answer::Copied(epoch)),
            ToHome::Stopped { epoch } => Some(Answer::Stopped(epoch)),
            ToHome::Taken { epoch, digest, .. } => Some(Answer::Taken(epoch, digest)),
            ToHome::Failed { ask, .. } => Some(Answer::Failed(ask)),
            ToHome::ProgramRuns { .. }
            | ToHome::ProgramFailed { .. }
            | ToHome::Refused(_)
            | ToHome::AskClocks(_)
            | ToHome::AreYouThere
            | ToHome::OutOfMemory
            | ToHome::Part(_)
            | ToHome::Progress
            | ToHome::StoppedAt(_)
            | ToHome::Wish(_)
            | ToHome::Way(..)
            | ToHome::Released(_)
            | ToHome::Shared(_)
            | ToHome::Supplements(_)
            | ToHome::Facts(_)
            | ToHome::ComeHome { .. } => None,
        }
    }
}
