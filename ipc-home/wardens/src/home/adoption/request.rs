//! An agent's open request to adopt a process.

use machine::pid::LocalPid;
use tokio::sync::mpsc::UnboundedSender;
use transport::{Epoch, ProcessId};

use crate::control::{AdoptionOutcome, FromWarden};

/// A request that gets its last reply when it is dropped. An agent that kept waiting would keep the warden from exiting.
pub(in crate::home) struct AdoptionRequest {
    pub(crate) pid: LocalPid,
    pub(crate) start_ticks: u64,
    pub(crate) epoch: Epoch,
    replies: UnboundedSender<FromWarden>,
    outcome: AdoptionOutcome,
}

impl AdoptionRequest {
    pub(crate) fn new(
        process: ProcessId,
        epoch: Epoch,
        replies: UnboundedSender<FromWarden>,
    ) -> AdoptionRequest {
        let (pid, start_ticks) = (LocalPid::new(process.pid), process.start_ticks);
        AdoptionRequest { pid, start_ticks, epoch, replies, outcome: AdoptionOutcome::Inconclusive }
    }

    pub(super) fn confirm(&self) {
        self.reply(FromWarden::Adopted);
    }

    pub(crate) fn end(mut self, outcome: AdoptionOutcome) {
        self.outcome = outcome;
    }

    fn reply(&self, reply: FromWarden) {
        // Ignore the error if the agent has disconnected.
        let _ = self.replies.send(reply);
    }
}

impl Drop for AdoptionRequest {
    fn drop(&mut self) {
        self.reply(FromWarden::AdoptionEnded(self.outcome));
    }
}
