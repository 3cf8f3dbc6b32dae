//! Mirrors the head of a thread's robust futex list to its shadow thread; see set_robust_list(2).
//!
//! If the thread dies, home's kernel then marks its locks in home-shared memory. The entries of a list are inside the
//! locks, so neither kernel can walk a list that has both private and home-shared locks.

use machine::pid::HomePid;
use machine::sys::ptrace;

use crate::guest::calls::arguments::read_words;
use crate::guest::calls::come_home::{ComeHomeReason, request_home_for_shared};
use crate::guest::calls::trap::resume;
use crate::guest::memory::BodyMemory;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::{StopWait, ThreadState};
use crate::protocol::{FromBody, RobustListHead};
use crate::syscall::marshal::Memory;

/// Sends the head of the thread's robust list home, unless home has it already. Call this before each remote access and
/// forwarded futex call.
///
/// # Errors
/// Returns the reason to come home if the list cannot be mirrored.
pub(crate) fn send_if_changed(bodies: &mut Bodies, tid: HomePid) -> Result<(), ComeHomeReason> {
    let (Some(thread), Some(process)) = (bodies.threads.get(&tid), bodies.process_of(tid)) else {
        return Ok(());
    };
    // This fails only if the thread is dead.
    let Ok((address, _)) = ptrace::robust_list(thread.outer_tid) else { return Ok(()) };
    let memory = BodyMemory::new(process);
    let is_home_shared = |address: u64| process.touches_home_shared(&(address..address.saturating_add(8)));
    let head = match read_words::<3>(&memory, address) {
        Some([first, futex_offset, pending]) => {
            let head = RobustListHead { address, first, futex_offset: futex_offset.cast_signed(), pending };
            let part =
                home_shared_part(head, is_home_shared, |entry| read_words(&memory, entry).map(|[next]| next));
            part.inspect_err(|(reason, _)| request_home_for_shared(bodies, tid, reason))?
        }
        None if memory.is_waiting_for_page() => {
            return Err(("a robust futex list in a mapping of a file or shared memory", libc::ENOSYS));
        }
        // The kernel ignores a list that it cannot read.
        None => RobustListHead { address: 0, first: 0, futex_offset: 0, pending: 0 },
    };
    if let Ok(thread) = bodies.thread_mut(tid)
        && thread.robust_list_at_home.replace(head) != Some(head)
    {
        bodies.uplink.send(tid, FromBody::RobustList(head));
    }
    Ok(())
}

/// Sends the final head of a thread that is about to exit, and returns whether the thread must wait for home to release
/// its locks. A thread that has joined it would otherwise find them still held.
///
/// # Errors
/// Returns the reason to come home if the list cannot be mirrored.
pub(crate) fn prepare_exit(bodies: &mut Bodies, tid: HomePid) -> Result<bool, ComeHomeReason> {
    // Home's kernel reports the exit of a first thread only with that of its process.
    if bodies.pid_of(tid) == Some(tid)
        || bodies.process_of(tid).is_none_or(|process| !process.has_home_shared())
    {
        return Ok(false);
    }
    send_if_changed(bodies, tid)?;
    let head = bodies.threads.get(&tid).and_then(|thread| thread.robust_list_at_home);
    Ok(head.is_some_and(|head| !head.is_unused()))
}

/// Lets a thread exit that has waited for home to release its locks.
pub(crate) fn on_locks_released(bodies: &mut Bodies, tid: HomePid) {
    let Ok(thread) = bodies.thread_mut(tid) else { return };
    let next = match thread.take_state() {
        ThreadState::Trapped(task, StopWait::LocksReleased) => resume(task, 0),
        other => Ok(other),
    };
    bodies.set_state(tid, next);
}

/// Returns the head that home needs: `head` itself if its locks are home-shared, and an empty list if they are private.
fn home_shared_part(
    head: RobustListHead,
    is_home_shared: impl Fn(u64) -> bool,
    next_entry: impl Fn(u64) -> Option<u64>,
) -> Result<RobustListHead, ComeHomeReason> {
    let without_flag = |pointer: u64| pointer & !PRIORITY_INHERITANCE_FLAG;
    // The walk ends at the first home-shared entry, whose link is at home.
    let next = |entry: &u64| if is_home_shared(*entry) { None } else { next_entry(*entry).map(without_flag) };
    let held = std::iter::successors(Some(without_flag(head.first)), next);
    let held = held.take_while(|entry| *entry != head.address && *entry != 0).take(ROBUST_LIST_ENTRIES_MAX);
    let pending = Some(without_flag(head.pending)).filter(|entry| *entry != 0);
    let (mut has_home_shared, mut has_private) = (false, false);
    for entry in held.chain(pending) {
        *if is_home_shared(entry) { &mut has_home_shared } else { &mut has_private } = true;
    }
    match (has_home_shared, has_private) {
        (true, true) => Err(("robust locks in both private and shared memory", libc::ENOSYS)),
        (true, false) => Ok(head),
        (false, _) => Ok(RobustListHead { first: head.address, pending: 0, ..head }),
    }
}

/// The bit of a pointer in a robust list that marks a priority-inheritance futex.
const PRIORITY_INHERITANCE_FLAG: u64 = 1;
/// The number of entries after which the kernel stops walking a list: `ROBUST_LIST_LIMIT`.
const ROBUST_LIST_ENTRIES_MAX: usize = 2048;

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: u64 = 0x100;
    const PRIVATE: u64 = 0x200;
    const OTHER_PRIVATE: u64 = 0x300;
    const SHARED: u64 = 0x9000;

    /// Returns the `first` and `pending` that home gets for a list of these entries.
    fn mirrored(entries: &[u64], pending: u64) -> Option<(u64, u64)> {
        let first = entries.first().copied().unwrap_or(HEAD);
        let next_entry = |entry| {
            assert!(entry < SHARED, "home-shared memory was read");
            let index = entries.iter().position(|listed| listed & !1 == entry)?;
            Some(entries.get(index + 1).copied().unwrap_or(HEAD))
        };
        let head = RobustListHead { address: HEAD, first, futex_offset: -32, pending };
        let part = home_shared_part(head, |entry| entry >= SHARED, next_entry).ok()?;
        Some((part.first, part.pending))
    }

    #[test]
    fn home_gets_only_lists_of_home_shared_locks() {
        assert_eq!(mirrored(&[], 0), Some((HEAD, 0)));
        assert_eq!(mirrored(&[], SHARED), Some((HEAD, SHARED)));
        assert_eq!(mirrored(&[SHARED | 1], SHARED + 64), Some((SHARED | 1, SHARED + 64)));
        assert_eq!(mirrored(&[PRIVATE | 1, OTHER_PRIVATE], PRIVATE), Some((HEAD, 0)));
    }

    #[test]
    fn a_list_with_both_kinds_of_lock_is_refused() {
        assert_eq!(mirrored(&[PRIVATE], SHARED), None);
        assert_eq!(mirrored(&[SHARED], PRIVATE), None);
        assert_eq!(mirrored(&[PRIVATE, OTHER_PRIVATE, SHARED], 0), None);
    }

    #[test]
    fn a_circular_list_ends() {
        assert_eq!(mirrored(&[PRIVATE, OTHER_PRIVATE, PRIVATE], 0), Some((HEAD, 0)));
    }
}
