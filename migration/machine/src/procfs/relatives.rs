//! The children of a process.

use super::{read_text, stat_field, threads};

/// Returns the children of all threads of a process, or an empty list if it has exited.
#[must_use]
pub fn children(pid: u32) -> Vec<u32> {
    let children_of_thread = |tid| read_text(format!("/proc/{pid}/task/{tid}/children")).ok();
    let lists: Vec<String> = threads(pid).into_iter().flatten().filter_map(children_of_thread).collect();
    lists.iter().flat_map(|list| list.split_whitespace()).filter_map(|child| child.parse().ok()).collect()
}

/// Returns whether a process is alive and has not called `exec` since its `fork`. A deputy forks and execs when its
/// body does, so this works for processes at home and away alike.
#[must_use]
pub fn is_forked_worker(pid: u32) -> bool {
    stat_field(pid, FLAGS_FIELD).is_ok_and(|flags| flags & (PF_FORKNOEXEC | PF_EXITING) == PF_FORKNOEXEC)
}

/// Number of the `flags` field in `/proc/PID/stat` (proc(5)), and its bits from linux/sched.h.
const FLAGS_FIELD: usize = 9;
const PF_EXITING: u64 = 0x04;
const PF_FORKNOEXEC: u64 = 0x40;
