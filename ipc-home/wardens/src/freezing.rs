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

/// Returns whether a frozen family can be captured now. Another guest reissues pending calls, but before a migration
/// home they must complete.
pub(crate) fn can_capture(has_exiting_process: bool, to_home: bool, are_calls_complete: bool) -> bool {
    !has_exiting_process && (!to_home || are_calls_complete)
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

    #[test]
    fn pending_calls_delay_only_a_move_home() {
        assert!(can_capture(false, false, false));
        assert!(!can_capture(false, true, false));
        assert!(can_capture(false, true, true));
        assert!(!can_capture(true, false, true), "capture must wait while a process is exiting");
    }
}
