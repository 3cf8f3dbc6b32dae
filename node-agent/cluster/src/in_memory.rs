//! An in-memory driver without a Raft log, for tests of code that uses a [`ClusterHandle`].

use std::sync::Arc;

use super::format::StorageFormat;
use super::handle::{ClusterHandle, DriverChannels};
use super::state::State;

/// Returns a handle to a state that exists only in this process. Its members support the newest storage format.
/// Must be called within a tokio runtime.
#[must_use]
pub fn spawn(mut state: State) -> ClusterHandle {
    // Advance the index, because a state with no applied entry counts as not yet known.
    state.set_applied_index(state.applied() + 1);
    let (handle, DriverChannels { state: state_sender, .. }) = ClusterHandle::new(state);
    let mut proposals = handle.replace_driver(true);
    for id in state_sender.borrow().membership.nodes().keys() {
        handle.node_formats().set(*id, StorageFormat::NEWEST);
    }
    tokio::spawn(async move {
        while let Some(pending) = proposals.recv().await {
            let mut state = State::clone(&state_sender.borrow());
            let outcome = state.apply(state.applied() + 1, pending.proposal);
            state_sender.send_replace(Arc::new(state));
            // The proposer may have stopped waiting.
            let _ = pending.reply.send(Ok(outcome));
        }
    });
    handle
}

#[cfg(test)]
mod tests {
    use transport::NodeId;

    use super::*;
    use crate::drain::{Command as DrainCommand, Drain};
    use crate::{Command, Reply};

    #[tokio::test]
    async fn a_proposal_is_visible_through_every_handle() {
        let handle = spawn(State::default());
        let node = NodeId([1; 32]);
        let drain = Drain { since_unix_s: 1, deadline_unix_s: None, suspends_jobs: false };
        let request = handle.new_proposal_id().await.unwrap();
        for _ in 0..2 {
            let command = Command::Drain(DrainCommand::Start { node, drain: drain.clone() });
            assert_eq!(handle.clone().propose_with_id(request, command).await, Ok(Reply::Done));
        }
        handle.propose(Command::Drain(DrainCommand::Stop { node: NodeId([2; 32]) })).await.unwrap();
        assert_eq!(handle.state().borrow().drains.get(node), Some(&drain));
        assert_eq!(handle.state().borrow().applied(), 4);
    }
}
