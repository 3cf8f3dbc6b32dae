//! Home's reply cache for one thread. It ensures that each call is executed at most once, even if it is received twice.
//!
//! Caching one reply is enough, because a thread makes its next call only after it has received the previous reply.

/// Whether home has already seen a forwarded system call, which decides whether to execute it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallStatus<'a, R> {
    /// The call has not been executed yet and should be.
    New,
    /// The call is executing or is queued for execution.
    InProgress,
    /// The call has already been executed, with this reply.
    Answered(&'a R),
    /// A later call has already arrived, so the thread no longer waits for this one.
    Stale,
}

/// Home's reply to the last forwarded system call of one thread, kept in case the body resends the call.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReplyCache<R> {
    /// Sequence number of the latest call. Numbers start at 1 and continue across migrations.
    latest_seq: u64,
    /// Reply to the latest call, once it has completed.
    reply: Option<R>,
}

impl<R> Default for ReplyCache<R> {
    fn default() -> ReplyCache<R> {
        ReplyCache { latest_seq: 0, reply: None }
    }
}

impl<R> ReplyCache<R> {
    /// Registers the arrival of call `seq` and returns its status. The caller supplies `is_in_progress`, because a call
    /// that was started may have been abandoned since, without any effect.
    pub fn on_call(&mut self, seq: u64, is_in_progress: bool) -> CallStatus<'_, R> {
        if seq < self.latest_seq {
            return CallStatus::Stale;
        }
        if seq > self.latest_seq {
            // A new call implicitly acknowledges the previous reply.
            (self.latest_seq, self.reply) = (seq, None);
        }
        match &self.reply {
            Some(reply) => CallStatus::Answered(reply),
            None if is_in_progress => CallStatus::InProgress,
            None => CallStatus::New,
        }
    }

    /// Returns the cached reply to call `seq`, if there is one.
    #[must_use]
    pub fn get(&self, seq: u64) -> Option<&R> {
        self.reply.as_ref().filter(|_| seq == self.latest_seq)
    }

    /// Stores the reply to call `seq`.
    pub fn store(&mut self, seq: u64, reply: R) {
        if seq >= self.latest_seq {
            (self.latest_seq, self.reply) = (seq, Some(reply));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_executed_once() {
        let mut replies = ReplyCache::default();
        assert_eq!(replies.on_call(1, false), CallStatus::New);
        assert_eq!(replies.on_call(1, true), CallStatus::InProgress);
        replies.store(1, 'a');
        assert_eq!(replies.on_call(1, false), CallStatus::Answered(&'a'));
        assert_eq!(replies.on_call(2, false), CallStatus::New);
        assert_eq!(replies.on_call(1, false), CallStatus::Stale);
        replies.store(2, 'b');
        assert_eq!(replies.on_call(1, false), CallStatus::Stale);
        assert_eq!(replies.on_call(2, false), CallStatus::Answered(&'b'));
    }

    #[test]
    fn abandoned_call_is_executed_when_retried() {
        let mut replies = ReplyCache::<char>::default();
        assert_eq!(replies.on_call(1, false), CallStatus::New);
        assert_eq!(replies.on_call(1, false), CallStatus::New);
    }

    #[test]
    fn late_reply_is_not_used_for_a_newer_call() {
        let mut replies = ReplyCache::default();
        assert_eq!(replies.on_call(2, false), CallStatus::New);
        replies.store(1, 'a');
        assert_eq!(replies.get(1), None);
        assert_eq!(replies.on_call(2, false), CallStatus::New);
    }
}
