//! Decides when a family at a guest can be frozen and captured, and when waiting for that has timed out.

use std::time::Duration;

use ipc_home::guest::Transfers;

/// The state of a family's threads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Standing {
    /// All threads have stopped.
    pub(crate) is_frozen: bool,
    /// The threads have been told to stop.
    pub(crate) is_freezing: bool,
    /// A thread is in a call that cannot be continued on another node, such as fork.
    pub(crate) is_busy: bool,
    /// A process has called `execve`, and its new program has not fully arrived yet.
    pub(crate) is_between_programs: bool,
    /// State of the split calls that are in progress.
    pub(crate) transfers: Transfers,
}

/// The next step towards freezing or capturing a family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pursuit {
    /// The family is not ready yet.
    Wait,
    /// Tell all threads to stop.
    Freeze,
    /// A thread has not stopped in time.
    Late,
    /// The family is in the state that home requested.
    Done,
}

/// Returns the next step for a stop request. `waited` is the time since the request, or since the threads were told to
/// stop.
pub(crate) fn stop(family: Standing, to_home: bool, waited: Duration) -> Pursuit {
    let Standing { is_frozen, is_freezing, is_busy, is_between_programs, transfers } = family;
    let in_pieces = match transfers {
        Transfers::None => false,
        Transfers::Unblocked => to_home,
        Transfers::MayBlock => to_home && waited < PIECES_LIMIT,
    };
    match () {
        () if is_frozen => Pursuit::Done,
        () if is_freezing && waited >= FREEZE_LIMIT => Pursuit::Late,
        () if is_freezing || is_busy || in_pieces || is_between_programs => Pursuit::Wait,
        () => Pursuit::Freeze,
    }
}

/// Returns the next step for a request to send the remaining state. Another guest reissues pending calls, but before a
/// migration home they must complete.
pub(crate) fn take(is_ending: bool, to_home: bool, has_settled_calls: bool) -> Pursuit {
    if is_ending || to_home && !has_settled_calls { Pursuit::Wait } else { Pursuit::Done }
}

/// Returns the extra time allowed for a step of a large family, whose processes and threads are handled one at a time.
pub(crate) fn allowance(processes: usize, threads: usize) -> Duration {
    let further = |count: usize| u32::try_from(count.saturating_sub(1)).unwrap_or(u32::MAX);
    PER_PROCESS * further(processes) + PER_THREAD * further(threads)
}

/// Extra time per process, about fifty times what an idle machine needs.
const PER_PROCESS: Duration = Duration::from_millis(100);
const PER_THREAD: Duration = Duration::from_millis(10);

/// Timeout from the first stopped thread to the last. A thread may have to wait for a page.
pub(crate) const FREEZE_LIMIT: Duration = Duration::from_secs(3);

/// How long to wait for a split call that may block to finish before the family comes home.
const PIECES_LIMIT: Duration = Duration::from_millis(300);

#[cfg(test)]
mod tests {
    use super::*;

    const RUNS: Standing = Standing {
        is_frozen: false,
        is_freezing: false,
        is_busy: false,
        is_between_programs: false,
        transfers: Transfers::None,
    };
    const NOW: Duration = Duration::ZERO;

    #[test]
    fn threads_are_stopped_once_nothing_is_in_the_way() {
        assert_eq!(stop(RUNS, true, NOW), Pursuit::Freeze);
        assert_eq!(stop(Standing { is_busy: true, ..RUNS }, false, FREEZE_LIMIT), Pursuit::Wait);
        assert_eq!(stop(Standing { is_between_programs: true, ..RUNS }, false, NOW), Pursuit::Wait);
        let freezing = Standing { is_freezing: true, ..RUNS };
        assert_eq!(stop(freezing, false, NOW), Pursuit::Wait);
        assert_eq!(stop(freezing, false, FREEZE_LIMIT), Pursuit::Late);
        assert_eq!(stop(Standing { is_frozen: true, ..freezing }, false, FREEZE_LIMIT), Pursuit::Done);
    }

    #[test]
    fn a_call_in_pieces_ends_before_the_family_comes_home_if_it_can() {
        let sends = |transfers| Standing { transfers, ..RUNS };
        for transfers in [Transfers::Unblocked, Transfers::MayBlock] {
            assert_eq!(stop(sends(transfers), false, NOW), Pursuit::Freeze, "the next guest continues the split call");
            assert_eq!(stop(sends(transfers), true, NOW), Pursuit::Wait);
        }
        assert_eq!(stop(sends(Transfers::Unblocked), true, PIECES_LIMIT), Pursuit::Wait);
        assert_eq!(stop(sends(Transfers::MayBlock), true, PIECES_LIMIT), Pursuit::Freeze);
    }

    #[test]
    fn calls_under_way_go_on_at_the_next_guest_and_end_before_home() {
        assert_eq!(take(false, false, false), Pursuit::Done);
        assert_eq!(take(false, true, false), Pursuit::Wait);
        assert_eq!(take(false, true, true), Pursuit::Done);
        assert_eq!(take(true, false, true), Pursuit::Wait, "capture must wait while a process is exiting");
    }
}
