//! Home's reply cache for one thread. It ensures that each call is executed at most once, even if it is received twice.
//!
//! Caching one reply is enough, because a thread makes its next call only after it has received the previous reply.

/// The status of an incoming call, which decides how to handle it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Asked<'a, R> {
    /// The call has not been executed yet and should be.
    New,
    /// The call is executing or is queued for execution.
    UnderWay,
    /// The call has already been executed, with this reply.
    Answered(&'a R),
    /// A later call has already arrived, so the thread no longer waits for this one.
    Stale,
}

/// The cached last reply of one thread.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Replies<R> {
    /// Sequence number of the latest call. Numbers start at 1 and continue across migrations.
    newest: u64,
    /// Reply to the latest call, once it has completed.
    reply: Option<R>,
}

impl<R> Default for Replies<R> {
    fn default() -> Replies<R> {
        Replies { newest: 0, reply: None }
    }
}

impl<R> Replies<R> {
    /// Registers the arrival of call `seq` and returns its status. The caller supplies `is_in_progress`, because a call
    /// that was started may have been abandoned since, without any effect.
    pub fn asked(&mut self, seq: u64, is_under_way: bool) -> Asked<'_, R> {
        if seq < self.newest {
            return Asked::Stale;
        }
        if seq > self.newest {
            // A new call implicitly acknowledges the previous reply.
            (self.newest, self.reply) = (seq, None);
        }
        match &self.reply {
            Some(reply) => Asked::Answered(reply),
            None if is_under_way => Asked::UnderWay,
            None => Asked::New,
        }
    }

    /// Returns the cached reply to call `seq`, if there is one.
    #[must_use]
    pub fn to(&self, seq: u64) -> Option<&R> {
        self.reply.as_ref().filter(|_| seq == self.newest)
    }

    /// Stores the reply to call `seq`.
    pub fn answered(&mut self, seq: u64, reply: R) {
        if seq >= self.newest {
            (self.newest, self.reply) = (seq, Some(reply));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_executed_once() {
        let mut replies = Replies::default();
        assert_eq!(replies.asked(1, false), Asked::New);
        assert_eq!(replies.asked(1, true), Asked::UnderWay);
        replies.answered(1, 'a');
        assert_eq!(replies.asked(1, false), Asked::Answered(&'a'));
        assert_eq!(replies.asked(2, false), Asked::New);
        assert_eq!(replies.asked(1, false), Asked::Stale);
        replies.answered(2, 'b');
        assert_eq!(replies.asked(1, false), Asked::Stale);
        assert_eq!(replies.asked(2, false), Asked::Answered(&'b'));
    }

    #[test]
    fn a_call_that_was_given_up_is_executed_when_it_comes_again() {
        let mut replies = Replies::<char>::default();
        assert_eq!(replies.asked(1, false), Asked::New);
        assert_eq!(replies.asked(1, false), Asked::New);
    }

    #[test]
    fn a_late_reply_is_not_the_one_to_a_later_call() {
        let mut replies = Replies::default();
        assert_eq!(replies.asked(2, false), Asked::New);
        replies.answered(1, 'a');
        assert_eq!(replies.to(1), None);
        assert_eq!(replies.asked(2, false), Asked::New);
    }
}
