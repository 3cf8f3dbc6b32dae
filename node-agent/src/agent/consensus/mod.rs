//! The agent's interface to Raft and the replicated state.

use std::sync::Arc;

use cluster::{Command, Handle, Part, ProposeError, State, membership};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tui::model::EventLevel;

use super::Event;
use super::log::Notice;
use crate::members::Member;

mod leave;
mod propose;

pub(super) use leave::Leaving;
pub(super) use propose::{drain, failure, leave, raft_status, revoke, role};

/// Sends the agent an event whenever the replicated state changes.
pub(super) async fn watch(mut state: watch::Receiver<Arc<State>>, events: mpsc::Sender<Event>) {
    // Also report the state that was committed before this agent started.
    state.mark_changed();
    while state.changed().await.is_ok() && events.send(Event::Agreed).await.is_ok() {}
}

/// This node's participation in consensus.
#[derive(Debug)]
pub(super) struct Consensus {
    pub(super) part: Part,
    /// The Raft failure that was last reported in the event log, if any.
    trouble: Option<String>,
    /// Task that is currently publishing this node's address to the cluster.
    telling: Option<JoinHandle<()>>,
}

impl Consensus {
    pub(super) fn new(part: Part) -> Consensus {
        Consensus { part, trouble: None, telling: None }
    }

    /// Returns this node's copy of the replicated state.
    pub(super) fn state(&self) -> Arc<State> {
        self.part.handle().state().borrow().clone()
    }

    /// Publishes this node's address if the replicated state has a different one.
    pub(super) fn tell_address(&mut self, me: &Member, events: &mpsc::Sender<Event>) {
        let state = self.state();
        let own = state.membership.nodes().get(&me.id);
        let is_news = own.is_some_and(|node| node.addr != Some(me.addr));
        if is_news && self.telling.as_ref().is_none_or(JoinHandle::is_finished) {
            let (handle, me, events) = (self.part.handle().clone(), me.clone(), events.clone());
            self.telling = Some(tokio::spawn(async move { tell_address(&handle, &me, &events).await }));
        }
    }

    /// Returns a notice if this server, named `name`, has dropped out of Raft or rejoined since the last call.
    pub(super) fn news_of_log(&mut self, name: &str) -> Option<Notice> {
        let trouble = self.part.trouble();
        if trouble == self.trouble {
            return None;
        }
        self.trouble = trouble;
        Some(match &self.trouble {
            Some(reason) => {
                (EventLevel::Error, format!("{name} has dropped out of Raft consensus: {reason}"))
            }
            None => (EventLevel::Info, format!("{name} takes part in Raft consensus again")),
        })
    }
}

/// Proposes this node's address, and retries until there is a quorum.
async fn tell_address(handle: &Handle, me: &Member, events: &mpsc::Sender<Event>) {
    let listen = membership::Command::Listen { id: me.id, addr: me.addr };
    while !events.is_closed() {
        match handle.propose(Command::Membership(listen.clone())).await {
            Ok(_) => return,
            Err(ProposeError::NoQuorum { .. }) => {}
            Err(error) => return tracing::warn!("cannot publish this node's address to the cluster: {error}"),
        }
    }
}
