//! Handles a call that a signal interrupted before it was executed.

use std::time::{Duration, Instant};

use machine::sys::ptrace::{ERESTARTNOHAND, ERESTARTNOINTR, ERESTARTSYS};

use crate::protocol::{CallAttempt, FileClass};
use crate::syscall::at_home::{Blocking, call_properties};

/// Returns the kernel restart code (`ERESTART*`) for a call that a signal kept from being executed.
///
/// A new call is always restarted after the handler. A call that was in progress before a migration is interrupted by
/// the signal under the usual `SA_RESTART` rules. A call that never blocks, including I/O on a regular file, must not
/// fail with EINTR.
pub(crate) fn restart_code_for_signal(nr: u32, attempt: CallAttempt, file: impl Fn() -> FileClass) -> i64 {
    match (attempt, call_properties(nr).map_or(Blocking::Never, |call| call.blocking)) {
        (CallAttempt::First, _) | (_, Blocking::Never) => ERESTARTNOINTR,
        (_, Blocking::UnlessRegularFile(_)) if file() == FileClass::Regular => ERESTARTNOINTR,
        (_, Blocking::UnlessRegularFile(_) | Blocking::Restarts(_)) => ERESTARTSYS,
        (_, Blocking::Fails(_)) => ERESTARTNOHAND,
    }
}

/// Counts how often in a row signals have kept a thread's call from being executed. The handler must run first, which takes a
/// round trip, so signals that arrive faster than that would do so forever.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Deferrals {
    /// The times of the first and of the last one.
    span: Option<(Instant, Instant)>,
    count: u32,
}

/// How long signals have kept a thread from making progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Starvation {
    /// Long enough to bring the family home.
    Lasting,
    /// Long enough to give up a family that cannot come home.
    Hopeless,
}

impl Deferrals {
    pub(crate) fn add(&mut self, now: Instant) -> Option<Starvation> {
        let (first, count) = self.first(now).map_or((now, 0), |first| (first, self.count));
        *self = Deferrals { span: Some((first, now)), count: count.saturating_add(1) };
        self.starvation(now)
    }

    pub(crate) fn starvation(self, now: Instant) -> Option<Starvation> {
        let duration = now - self.first(now)?;
        let reached =
            STARVATION_LIMITS.iter().find(|(_, time, count)| duration >= *time && self.count >= *count);
        reached.map(|(starvation, ..)| *starvation)
    }

    /// Returns the start of the series, unless it has ended.
    fn first(self, now: Instant) -> Option<Instant> {
        self.span.filter(|(_, last)| now - *last <= PAUSE_MAX).map(|(first, _)| first)
    }
}

const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Each needs both the time and the count, because a stop or a busy node can cause either alone.
const STARVATION_LIMITS: [(Starvation, Duration, u32); 2] = [
    (Starvation::Hopeless, Duration::from_secs(30), 1000),
    (Starvation::Lasting, Duration::from_secs(1), 50),
];

#[cfg(test)]
mod tests {
    use super::*;

    fn check(nr: i64, attempt: CallAttempt, file: FileClass, expect: i64) {
        let nr = u32::try_from(nr).expect("the system call number should fit in a u32");
        assert_eq!(restart_code_for_signal(nr, attempt, || file), expect, "call {nr}, {attempt:?}, {file:?}");
    }

    #[test]
    fn starvation_takes_both_time_and_many_deferrals() {
        let (mut deferrals, mut now) = (Deferrals::default(), Instant::now());
        let mut after = |count: u32, interval_ms: u64| {
            now += 2 * PAUSE_MAX;
            (0..count).fold(None, |_, _| {
                now += Duration::from_millis(interval_ms);
                deferrals.add(now)
            })
        };
        assert_eq!(after(1001, 30), Some(Starvation::Hopeless));
        assert_eq!([after(1, 1), after(5000, 0), after(49, 1000)], [None; 3]);
        assert_eq!([after(51, 20), after(999, 60), after(1000, 29)], [Some(Starvation::Lasting); 3]);
    }

    #[test]
    fn only_a_call_that_may_have_blocked_can_fail_with_eintr() {
        check(libc::SYS_read, CallAttempt::First, FileClass::Other, ERESTARTNOINTR);
        check(libc::SYS_read, CallAttempt::Retry, FileClass::Other, ERESTARTSYS);
        check(libc::SYS_read, CallAttempt::Retry, FileClass::Regular, ERESTARTNOINTR);
        check(libc::SYS_getppid, CallAttempt::Retry, FileClass::Other, ERESTARTNOINTR);
        check(libc::SYS_close, CallAttempt::Retry, FileClass::StreamSocket, ERESTARTNOINTR);
        check(libc::SYS_poll, CallAttempt::RestartBlock, FileClass::Other, ERESTARTNOHAND);
        check(libc::SYS_wait4, CallAttempt::Retry, FileClass::Other, ERESTARTSYS);
    }
}
