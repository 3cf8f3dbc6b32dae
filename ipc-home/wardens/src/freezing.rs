//! Decides when a family at a guest can be frozen and captured, and when waiting for that has timed out.

use std::time::Duration;

/// The state of a family's threads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ThreadsState {
    /// All threads have stopped.
    pub(crate) is_frozen: bool,
    /// The threads have been asked to stop.
    pub(crate) is_freezing: bool,
    /// A thread is in a call that cannot be continued on another node, such as fork.
    pub(crate) is_in_unmovable_call: bool,
    /// A process has called `execve`, and its new program has not fully arrived yet.
    pub(crate) is_mid_exec: bool,
}

/// The next step towards freezing a family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FreezeStep {
    /// The family cannot be frozen yet, or some of its threads are still stopping.
    Wait,
    /// Tell all threads to stop.
    Freeze,
    /// A thread has not stopped in time.
    TimedOut,
    /// Every thread has stopped.
    Done,
}

/// Returns the next step towards freezing a family. `waited` is the time since the freeze was requested, or since the
/// threads were asked to stop.
pub(crate) fn next_freeze_step(family: ThreadsState, waited: Duration) -> FreezeStep {
    let ThreadsState { is_frozen, is_freezing, is_in_unmovable_call, is_mid_exec } = family;
    match () {
        () if is_frozen => FreezeStep::Done,
        () if is_freezing && waited >= FREEZE_TIMEOUT => FreezeStep::TimedOut,
        () if is_freezing || is_in_unmovable_call || is_mid_exec => FreezeStep::Wait,
        () => FreezeStep::Freeze,
    }
}

/// The reason why the family's state is sent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Purpose {
    #[default]
    MigrationToGuest,
    /// Pending calls must complete first.
    MigrationHome,
    /// The family stays, and its pending calls continue at home.
    RecoveryPoint,
}

/// The work that a frozen family has not finished.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PendingWork {
    pub(crate) has_exiting_process: bool,
    /// Home has yet to end a call and report its outcome. It is asked to do so only for a migration home.
    pub(crate) has_unresolved_call: bool,
    /// The age of the youngest forwarded call that lacks its reply.
    pub(crate) youngest_call: Option<Duration>,
}

/// Returns whether a frozen family can be captured now.
pub(crate) fn can_capture(purpose: Purpose, work: PendingWork) -> bool {
    !work.has_exiting_process
        && match purpose {
            // The next guest reissues pending calls.
            Purpose::MigrationToGuest => true,
            Purpose::MigrationHome => !work.has_unresolved_call,
            // Home refuses a point that lacks the result of a call which it has executed, and a filter is often in one.
            Purpose::RecoveryPoint => work.youngest_call.is_none_or(|age| age >= BLOCKED_CALL_AGE),
        }
}

/// Returns the time added to the timeout of a migration step for a large family, whose processes and threads are
/// handled one at a time.
pub(crate) fn extra_time(processes: usize, threads: usize) -> Duration {
    let extra_count = |count: usize| u32::try_from(count.saturating_sub(1)).unwrap_or(u32::MAX);
    EXTRA_TIMEOUT_PER_PROCESS * extra_count(processes) + EXTRA_TIMEOUT_PER_THREAD * extra_count(threads)
}

/// Time added to a migration step's timeout for each process, about fifty times what an idle machine needs.
const EXTRA_TIMEOUT_PER_PROCESS: Duration = Duration::from_millis(100);
const EXTRA_TIMEOUT_PER_THREAD: Duration = Duration::from_millis(10);

/// The age from which a forwarded call is assumed to be blocked, so that a point does not wait for its result.
const BLOCKED_CALL_AGE: Duration = Duration::from_millis(20);

/// Time within which all threads of a family must stop once freezing has begun. A thread may have to wait for a page.
pub(crate) const FREEZE_TIMEOUT: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use super::*;

    const RUNNING: ThreadsState = ThreadsState {
        is_frozen: false,
        is_freezing: false,
        is_in_unmovable_call: false,
        is_mid_exec: false,
    };
    const NOW: Duration = Duration::ZERO;

    #[test]
    fn threads_are_frozen_once_the_family_is_ready() {
        assert_eq!(next_freeze_step(RUNNING, NOW), FreezeStep::Freeze);
        assert_eq!(
            next_freeze_step(ThreadsState { is_in_unmovable_call: true, ..RUNNING }, FREEZE_TIMEOUT),
            FreezeStep::Wait
        );
        assert_eq!(next_freeze_step(ThreadsState { is_mid_exec: true, ..RUNNING }, NOW), FreezeStep::Wait);
        let freezing = ThreadsState { is_freezing: true, ..RUNNING };
        assert_eq!(next_freeze_step(freezing, NOW), FreezeStep::Wait);
        assert_eq!(next_freeze_step(freezing, FREEZE_TIMEOUT), FreezeStep::TimedOut);
        assert_eq!(
            next_freeze_step(ThreadsState { is_frozen: true, ..freezing }, FREEZE_TIMEOUT),
            FreezeStep::Done
        );
    }

    /// Returns whether a family can be captured for another guest, for home and for a point.
    fn captures(work: PendingWork) -> [bool; 3] {
        [Purpose::MigrationToGuest, Purpose::MigrationHome, Purpose::RecoveryPoint]
            .map(|purpose| can_capture(purpose, work))
    }

    #[test]
    fn an_exiting_process_delays_every_capture() {
        assert_eq!(captures(PendingWork::default()), [true; 3]);
        assert_eq!(captures(PendingWork { has_exiting_process: true, ..PendingWork::default() }), [false; 3]);
    }

    #[test]
    fn a_blocked_call_delays_only_a_move_home_and_a_young_one_also_a_point() {
        let call = |age| PendingWork {
            has_unresolved_call: true,
            youngest_call: Some(age),
            ..PendingWork::default()
        };
        assert_eq!(captures(call(BLOCKED_CALL_AGE)), [true, false, true]);
        assert_eq!(captures(call(NOW)), [true, false, false]);
    }
}
