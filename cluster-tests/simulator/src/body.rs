//! The simulated program. Each thread repeatedly computes, makes a call and receives the reply, until a reply tells it
//! to exit.
//!
//! Each call's argument is random, so that two copies of one body diverge.

use handoff::StateDigest;

use super::random::mix;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Reply {
    pub(super) value: u64,
    /// Whether this was the thread's last call.
    pub(super) is_last: bool,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Thread {
    /// Number of completed calls.
    pub(super) calls: u64,
    /// Hash of all completed calls.
    pub(super) history: u64,
    /// Argument of the call that the thread is waiting for.
    pub(super) outstanding: Option<u64>,
    pub(super) has_exited: bool,
}

impl Thread {
    /// Returns the sequence number of the current or next call.
    pub(super) fn seq(&self) -> u64 {
        self.calls + 1
    }

    /// Applies the reply to call `seq`; returns true if the thread was waiting for it.
    pub(super) fn apply_reply(&mut self, seq: u64, reply: Reply) -> bool {
        let Some(argument) = self.outstanding.filter(|_| self.seq() == seq) else { return false };
        self.calls += 1;
        self.history = mix(self.history, argument);
        self.outstanding = None;
        self.has_exited = reply.is_last;
        true
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(super) struct Body {
    pub(super) threads: Vec<Thread>,
}

impl Body {
    pub(super) fn new(threads: usize) -> Body {
        Body { threads: vec![Thread::default(); threads] }
    }

    pub(super) fn digest(&self) -> StateDigest {
        let mix_thread = |digest, thread: &Thread| {
            let outstanding = thread.outstanding.map_or(0, |argument| mix(argument, 1));
            mix(mix(digest, thread.calls), mix(thread.history, outstanding ^ u64::from(thread.has_exited)))
        };
        StateDigest(self.threads.iter().fold(7, mix_thread))
    }
}
