//! Splitting a family that the balancer has moved, so that its workers can be placed one by one.
//!
//! A family always migrates as a whole, so workers separate by way of home: a new program stays there, and a pool of
//! forked workers is created there, where its pages are shared instead of copied.

use machine::pid::LocalPid;
use machine::procfs;

use super::Deputy;

impl Deputy {
    /// Sets whether a fork that starts a pool of workers brings the family home.
    pub fn set_recall_on_worker_fork(&mut self, is_enabled: bool) {
        self.recalls_on_worker_fork = is_enabled;
    }

    /// Returns whether a process that has just called `exec` may leave its family and stay at home, so that the
    /// balancer can place it separately.
    #[must_use]
    pub fn may_stay_home_after_exec(&self, pid: LocalPid) -> bool {
        let exec = ProcessAfterExec {
            is_confined: self.is_confined(),
            has_other_processes: self.pids().any(|other| other != pid && self.is_alive(other)),
            has_shared_memory_open: self.mapped_objects.shared.has_openable_objects()
                && self.mapped_objects.shared.is_open_in_process(pid),
        };
        exec.stays_at_home()
    }

    /// Returns whether the family must come home before this process calls `clone` with these flags.
    pub(super) fn must_fork_at_home(&self, pid: LocalPid, flags: u64) -> bool {
        let is_vforked =
            |child: &LocalPid| self.processes.get(child).is_some_and(|process| process.is_vfork_child);
        let workers = || {
            let children = procfs::children(pid).into_iter().filter(|child| !is_vforked(child));
            children.filter(|child| procfs::is_forked_without_exec(*child)).take(FORKED_WORKERS_MAX).count()
        };
        self.recalls_on_worker_fork && self.can_come_home(pid) && starts_worker_pool(flags, workers)
    }
}

/// The properties of a process right after `exec` that decide whether it stays at home.
#[derive(Clone, Copy, Debug)]
struct ProcessAfterExec {
    is_confined: bool,
    /// The family has another live process.
    has_other_processes: bool,
    /// The process has inherited a descriptor of shared memory whose content is on the guest.
    has_shared_memory_open: bool,
}

impl ProcessAfterExec {
    fn stays_at_home(self) -> bool {
        self.has_other_processes && !self.is_confined && !self.has_shared_memory_open
    }
}

/// Returns whether a `clone` would give its caller more than [`FORKED_WORKERS_MAX`] workers: living children that have
/// not called `exec`. `workers` returns the current count.
fn starts_worker_pool(flags: u64, workers: impl FnOnce() -> usize) -> bool {
    // A thread is no child, a child of `vfork` is about to exec, and `CLONE_PARENT` makes a sibling.
    let non_worker_flags = libc::CLONE_THREAD | libc::CLONE_VFORK | libc::CLONE_PARENT;
    flags & u64::from(non_worker_flags.unsigned_abs()) == 0 && workers() >= FORKED_WORKERS_MAX
}

/// Number of living children that have not called `exec` at which a process's next fork brings the family home. Two
/// allow for a pipeline or a helper process.
const FORKED_WORKERS_MAX: usize = 2;

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_new_program_stays_at_home_unless_it_is_alone_or_tied_to_its_family() {
        let exec =
            ProcessAfterExec { is_confined: false, has_other_processes: true, has_shared_memory_open: false };
        assert!(exec.stays_at_home());
        assert!(!ProcessAfterExec { has_other_processes: false, ..exec }.stays_at_home());
        assert!(!ProcessAfterExec { is_confined: true, ..exec }.stays_at_home());
        assert!(!ProcessAfterExec { has_shared_memory_open: true, ..exec }.stays_at_home());
    }

    #[test]
    fn the_third_fork_starts_a_pool() {
        let fork = u64::from((libc::CLONE_CHILD_SETTID | libc::CLONE_CHILD_CLEARTID).unsigned_abs());
        assert_eq!(
            [0, 1, 2, 3].map(|workers| starts_worker_pool(fork, || workers)),
            [false, false, true, true]
        );
        for flags in
            [libc::CLONE_VM | libc::CLONE_THREAD, libc::CLONE_VM | libc::CLONE_VFORK, libc::CLONE_PARENT]
        {
            assert!(!starts_worker_pool(flags.unsigned_abs().into(), || 2), "{flags:#x}");
        }
    }

    #[test]
    #[ignore = "needs python3"]
    fn zombies_and_children_that_have_called_exec_are_not_workers() {
        let script = "import os, subprocess, sys
os.fork() or sys.exit(len(os.read(0, 1)))
os.waitid(os.P_PID, os.fork() or os._exit(0), os.WEXITED | os.WNOWAIT)
cat = subprocess.Popen('cat', stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
cat.stdin.write(b'x'); cat.stdout.read(1)
print(flush=True); os.read(0, 1)
cat.communicate(); os.wait(); os.wait()";
        let mut python = Command::new("python3");
        let mut parent =
            python.args(["-c", script]).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        BufReader::new(parent.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
        let children = procfs::children(parent.id()).into_iter();
        let workers: Vec<bool> = children.map(procfs::is_forked_without_exec).collect();
        drop(parent.stdin.take());
        assert!(parent.wait().unwrap().success());
        assert_eq!(workers, [true, false, false]);
    }
}
