//! Writes the replicated state to a file, for a backup.

use machine::config::write_file;
use machine::exit::{ExitCode, Failure, OrFail};
use protocol::api::Response;
use tokio::task::spawn_blocking;

use super::{Consensus, set_address_command};
use crate::access::Caller;
use crate::event::{ReplySender, reply_later};
use crate::node::LocalNode;

impl Consensus {
    pub(crate) fn export_state(
        &self,
        caller: Caller,
        node: &LocalNode,
        reply: ReplySender,
    ) -> Result<(), Failure> {
        caller.require_root(SUMMARY)?;
        node.check_not_clone(SUMMARY)?;
        if !self.participant.is_server() || !self.state().membership.is_server(node.me.id) {
            let failure = Failure::new(ExitCode::Refused, SUMMARY, "this node is not a working Raft server");
            return Err(failure.with_advice("run the command on one of those in: homing raft status"));
        }
        let (handle, barrier) = (self.participant.handle().clone(), set_address_command(&node.me));
        let path = node.dirs.exported_state_file();
        // A sole voter can still commit after its removal.
        let is_removed = self.participant.reporter_of_removal().is_some();
        reply_later(reply, async move {
            let has_quorum = !is_removed && handle.propose(barrier).await.is_ok();
            let state = handle.state().borrow().clone();
            // A restored server would wait for the confirmations of nodes, and could lack the new key.
            if state.membership.is_ca_rotating() && has_quorum {
                let failure = Failure::new(ExitCode::Refused, SUMMARY, "a CA rotation is in progress");
                return Err(failure.with_advice("wait until it has finished: homing ca show"));
            }
            let index = state.applied();
            let write = move || write_file(&path, &state.encode().or_fail(SUMMARY)?).or_fail(SUMMARY);
            spawn_blocking(write).await.or_fail(SUMMARY)??;
            Ok(Response::StateExported { index, has_quorum })
        })
    }
}

const SUMMARY: &str = "cannot make a backup";
