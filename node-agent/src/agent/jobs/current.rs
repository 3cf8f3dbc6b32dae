//! Tracks whether this node's replicated state includes everything committed before its agent started.
//!
//! An agent that was killed just after acknowledging a job may restart with an older state. Until it has seen a new
//! proposal of its own committed, it delays requests about jobs instead of replying that the job does not exist.

use std::time::Duration;

use cluster::{Command, Handle, membership};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::members::Member;

/// How up to date this node's replicated state is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Knowledge {
    /// The state may be older than it was before the agent started.
    Old,
    /// No quorum is reachable, so no better state is available.
    Unsure,
    /// The state includes everything committed before the agent started.
    Current,
}

pub(super) fn watch(handle: Handle, me: Member) -> watch::Receiver<Knowledge> {
    let (told, known) = watch::channel(Knowledge::Old);
    tokio::spawn(async move {
        // Use this harmless command as a read barrier: it is committed after everything that was committed earlier.
        let listen = Command::Membership(membership::Command::Listen { id: me.id, addr: me.addr });
        while !told.is_closed() {
            if let Ok(request) = handle.request().await
                && handle.propose_and_see(request, listen.clone()).await.is_ok()
            {
                told.send_replace(Knowledge::Current);
                return;
            }
            told.send_replace(Knowledge::Unsure);
            sleep(AGAIN_AFTER).await;
        }
    });
    known
}

/// Delay between attempts, each of which also waits for its own timeout.
const AGAIN_AFTER: Duration = Duration::from_secs(1);
