//! Handles a report that this machine's disk is a clone. The agent verifies it, prints an error and exits, before it
//! touches anything that belongs to the original machine.

use std::net::SocketAddr;

use machine::exit::{ExitCode, Failure};
use machine::reason::released::CloseReason;
use protocol::view::EventLevel;

use super::LocalNode;
use crate::log::Notice;

/// Whether peers report that this node is running on another machine, and at which address.
#[derive(Debug, Default)]
pub(crate) enum CloneSuspicion {
    #[default]
    NotSuspected,
    /// A peer has reported that this machine is a clone of one at this address, which has yet to be probed.
    AwaitingProbe(SocketAddr),
    /// A peer has reported that this machine is a clone of one at this address, but no probe has confirmed that.
    Unconfirmed(SocketAddr),
}

impl LocalNode {
    /// Checks whether the reason with which member `peer_name` closed a connection reports this machine as a clone.
    pub(crate) fn on_clone_report(&mut self, peer_name: &str, reason: Option<CloseReason>) -> Option<Notice> {
        let CloseReason::Cloned(addr) = reason? else { return None };
        let is_first_report = matches!(self.clone_suspicion, CloneSuspicion::NotSuspected);
        self.clone_suspicion = CloneSuspicion::AwaitingProbe(addr);
        is_first_report.then(|| {
            let text = format!(
                "{peer_name} reports that {} is running at {addr}, and that this machine is a copy of it: {CLONE_FIX_HINT}",
                self.me.name
            );
            (EventLevel::Error, text)
        })
    }

    /// Returns the address at which a peer has newly reported another machine with this node's identity. It must be
    /// probed: a peer's report alone does not stop the agent.
    pub(crate) fn take_address_to_probe(&mut self) -> Option<SocketAddr> {
        let CloneSuspicion::AwaitingProbe(addr) = self.clone_suspicion else { return None };
        self.clone_suspicion = CloneSuspicion::Unconfirmed(addr);
        Some(addr)
    }

    /// Fails if this machine's disk may be a clone of another node's. Both would share one identity, so leaving the
    /// cluster from here would remove the original.
    pub(crate) fn check_not_clone(&self, summary: &str) -> Result<(), Failure> {
        let (CloneSuspicion::AwaitingProbe(addr) | CloneSuspicion::Unconfirmed(addr)) = self.clone_suspicion
        else {
            return Ok(());
        };
        let reason = format!("{} is running at {addr}, and this machine is a copy of it", self.me.name);
        Err(Failure::new(ExitCode::Refused, summary, reason).with_advice(CLONE_FIX_HINT))
    }
}

/// Advice for the user of a machine with a cloned disk.
pub const CLONE_FIX_HINT: &str =
    "to make this machine a separate node: homing leave --force, then join again";
