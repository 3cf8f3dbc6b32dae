//! The modelled program: each thread makes one call after another, with a freely chosen boolean argument.

use handoff::StateDigest;

/// A sequence of calls, one bit per call, as seen by a thread or by the outside world.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct History {
    pub(crate) calls: u8,
    bits: u8,
}

impl History {
    pub(crate) fn push(&mut self, choice: bool) {
        self.bits |= u8::from(choice) << self.calls;
        self.calls += 1;
    }

    /// Returns the argument of call number `seq`, counted from 1.
    pub(crate) fn choice(self, seq: u8) -> Option<bool> {
        (1..=self.calls).contains(&seq).then(|| self.bits >> (seq - 1) & 1 == 1)
    }
}

/// The complete state of a modelled thread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Thread {
    /// The calls that the thread has completed.
    pub(crate) history: History,
    /// Argument of the call that the thread is waiting for, if any.
    pub(crate) outstanding: Option<bool>,
}

impl Thread {
    /// Returns the sequence number of the thread's current or next call.
    pub(crate) fn seq(self) -> u8 {
        self.history.calls + 1
    }

    /// Records that the current call has returned.
    pub(crate) fn complete_call(&mut self, choice: bool) {
        self.history.push(choice);
        self.outstanding = None;
    }

    /// Returns whether the thread is consistent with `log`: at most the reply to its current call is still missing.
    pub(crate) fn is_consistent_with(mut self, log: History) -> bool {
        if let Some(choice) = self.outstanding
            && self.history.calls < log.calls
        {
            self.complete_call(choice);
        }
        self.history == log
    }

    /// Returns the thread with its most recent change lost.
    fn corrupted(mut self) -> Thread {
        if self.outstanding.take().is_none() && self.history.calls > 0 {
            self.history.calls -= 1;
            self.history.bits &= (1 << self.history.calls) - 1;
        }
        self
    }
}

/// The complete state of a modelled body.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct BodyState {
    pub(crate) threads: [Thread; THREADS_MAX],
}

impl BodyState {
    pub(crate) fn digest(self) -> StateDigest {
        let packed = self.threads.iter().fold(0, |packed, Thread { history, outstanding }| {
            let outstanding = outstanding.map_or(0, |choice| 1 + u64::from(choice));
            packed << 24 | u64::from(history.calls) << 16 | u64::from(history.bits) << 8 | outstanding
        });
        StateDigest(packed)
    }

    /// Decodes a received image. In this model the digest encodes the whole image.
    pub(crate) fn from_digest(digest: StateDigest) -> BodyState {
        let mut packed = digest.0;
        let mut take = || {
            let byte = u8::try_from(packed & 0xff).unwrap_or(0);
            packed >>= 8;
            byte
        };
        let mut content = BodyState::default();
        for thread in content.threads.iter_mut().rev() {
            thread.outstanding = take().checked_sub(1).map(|choice| choice == 1);
            thread.history.bits = take();
            thread.history.calls = take();
        }
        content
    }

    pub(crate) fn corrupted(mut self) -> BodyState {
        self.threads = self.threads.map(Thread::corrupted);
        self
    }

    /// Returns the body with its memory zeroed. Each thread's current call survives, because it is held in registers.
    pub(crate) fn with_zeroed_memory(mut self) -> BodyState {
        for thread in &mut self.threads {
            thread.history = History::default();
        }
        self
    }
}

/// Maximum number of threads in the modelled family.
pub(crate) const THREADS_MAX: usize = 2;
