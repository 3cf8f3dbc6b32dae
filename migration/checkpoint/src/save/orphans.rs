//! Finds the processes that a run has left in the background, such as the workers of R's `makeCluster`.

use machine::mark::RunMark;
use machine::pid::LocalPid;
use machine::procfs;

/// Returns the orphans in the process group of a run that starts with `program`. A daemon has left that group.
pub(super) fn of_run(program: LocalPid) -> Vec<LocalPid> {
    let Some(first) = procfs::process(program) else { return Vec::new() };
    let mark = Some(RunMark::new(first.pid, first.start_ticks));
    if RunMark::read(first.pid) != mark {
        return Vec::new();
    }
    let is_of_run = |pid: &LocalPid| {
        // Any process can set any mark.
        let is_own = |other: procfs::Process| {
            other.pgid == first.pgid && other.belongs_to(first.uids[0]) && other.has_live_thread()
        };
        *pid != program && procfs::process(*pid).is_some_and(is_own) && RunMark::read(pid.get()) == mark
    };
    // An orphan's new parent is a subreaper above the program, or init. That is no ancestor after setns(2).
    let parent = |pid: &LocalPid| Some(procfs::parent_and_start(*pid)?.0).filter(|parent| parent.get() > 1);
    let ancestors = std::iter::successors(parent(&program), parent).chain([LocalPid::new(1)]);
    ancestors.flat_map(procfs::children).filter(is_of_run).filter(|orphan| !runs_homing(*orphan)).collect()
}

/// Returns whether a process or a descendant may be the `homing checkpoint` with which a program saves itself.
fn runs_homing(root: LocalPid) -> bool {
    let mut left = vec![root];
    while let Some(pid) = left.pop() {
        if procfs::runs_own_executable(pid) || procfs::command(pid).is_ok_and(|name| name == "homing") {
            return true;
        }
        left.extend(procfs::children(pid));
    }
    false
}
