//! Avoids the `/proc` files of a process whose `execve` waits for a file server.
//!
//! Linux 6.1.180 and 6.12.107 flush close-on-exec files while they hold `exec_update_lock`, which `stat`, `io` and the
//! links in `/proc/PID` need. In 6.1.170 only `io` of those needs it, and 6.1.190 and 6.12.122 flush before they lock.
//! 6.18.15 flushes with the lock too, and 7.3 before it.
//! A process can still begin to wait between the check and the read.

use machine::procfs::{self, Process, TICKS_PER_S};
use machine::sys::clock;

/// Returns whether a process is in `execve` and has replaced its memory. `statm` does not need the lock.
pub(crate) fn may_be_held(pid: u32) -> bool {
    procfs::read_small_file(&format!("/proc/{pid}/statm")).is_some_and(|statm| has_only_arguments(&statm))
}

/// Like [`procfs::process`], but also returns `None` if the process sleeps with the lock.
pub(crate) fn unlocked_process(pid: u32) -> Option<Process> {
    if sleeps_with_lock(pid) { None } else { procfs::process(pid) }
}

/// Like [`procfs::process`], for a process that must stay listed. If it sleeps with the lock, it gets these `start_ticks`
/// and no CPU time of children, since only `stat` has those.
pub(crate) fn known_process(pid: u32, start_ticks: u64) -> Option<Process> {
    if sleeps_with_lock(pid) { process_without_lock(pid, start_ticks) } else { procfs::process(pid) }
}

fn sleeps_with_lock(pid: u32) -> bool {
    // An ordinary `execve` must not make a process vanish from a listing.
    let is_asleep = || procfs::state_letter(&pid.to_string()).is_ok_and(|state| matches!(state, 'S' | 'D'));
    may_be_held(pid) && is_asleep()
}

/// Substitutes the first 22 fields of `stat` from sources that need no lock.
fn process_without_lock(pid: u32, start_ticks: u64) -> Option<Process> {
    let status = procfs::read_text(format!("/proc/{pid}/status")).ok()?;
    let field = |key| procfs::parse_status(&status, key)?.split_whitespace().next();
    let (parent, group, threads) = (field("PPid")?, field("NSpgid")?, field("Threads")?);
    let ticks = clock::cpu_time_ns(pid).ok()?.unsigned_abs() / (1_000_000_000 / TICKS_PER_S);
    let name = procfs::command(pid).ok()?;
    let stat = format!(
        "{pid} ({name}) S {parent} {group} 0 0 0 0 0 0 0 0 {ticks} 0 0 0 0 0 {threads} 0 {start_ticks}"
    );
    procfs::process_from_stat(pid, &stat)
}

/// Like [`procfs::processes`], without those that sleep with the lock.
pub(crate) fn unlocked_processes() -> Vec<Process> {
    procfs::pids().into_iter().flatten().filter_map(unlocked_process).collect()
}

fn has_only_arguments(statm: &str) -> bool {
    let pages: Vec<u64> = statm.split_whitespace().map_while(|count| count.parse().ok()).collect();
    matches!(pages[..], [total @ 1..=ARGUMENT_PAGES_MAX, _, _, 0, _, stack, _] if stack == total)
}

/// More than the 6 MiB that the kernel allows for a program's arguments and environment.
const ARGUMENT_PAGES_MAX: u64 = 2048;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_the_same_without_its_stat() {
        let own = procfs::process(std::process::id()).unwrap();
        let found = process_without_lock(own.pid, own.start_ticks).unwrap();
        assert!(found.thread_count > 0 && found.rss_bytes > 0, "{found:?}");
        let identity =
            |it: Process| (it.pid, it.parent, it.pgid, it.comm, it.uids, it.start_ticks, it.zombie);
        assert_eq!(identity(found), identity(own));
    }

    #[test]
    fn new_memory_differs_from_that_of_programs_and_zombies() {
        assert!(has_only_arguments("1 1 0 0 0 1 0\n"));
        for other in ["506 15 2 123 0 332 0\n", "0 0 0 0 0 0 0\n", "9000 9000 0 0 0 9000 0\n"] {
            assert!(!has_only_arguments(other), "{other}");
        }
    }
}
