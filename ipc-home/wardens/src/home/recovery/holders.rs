//! Finds processes outside the family that could use one of its open files while a recovery rewinds that file.
//!
//! No lease or lock keeps out a process that shares the open file description, and it would read the same bytes as the family.

use ipc_home::channels::protocol::ProcessFd;
use ipc_home::deputy::Deputy;
use machine::pid::LocalPid;
use machine::procfs;

use crate::home::calls::sole_holder::may_share;
use crate::home::channels::{all_descriptors, descriptors_of};

/// Returns whether such a process exists. The search visits all processes of the machine.
pub(super) fn has_active_holder(deputy: &Deputy) -> bool {
    let descriptors = deputy.coverage.descriptors_to_undo();
    !descriptors.is_empty()
        && all_descriptors(|pid| is_outsider(pid, deputy))
            .any(|other| is_active_holder(other, &descriptors, deputy))
}

/// Like [`has_active_holder`], but checks only the usual holder, and so is cheap enough to repeat.
pub(super) fn has_active_parent(deputy: &Deputy) -> bool {
    let descriptors = deputy.coverage.descriptors_to_undo();
    let parent =
        descriptors.first().and_then(|first| procfs::process(first.pid)).map(|process| process.parent);
    let of_parent = parent.into_iter().filter(|pid| is_outsider(*pid, deputy)).flat_map(descriptors_of);
    of_parent.take(PARENT_DESCRIPTORS_MAX).any(|other| is_active_holder(other, &descriptors, deputy))
}

fn is_outsider(pid: u32, deputy: &Deputy) -> bool {
    pid != std::process::id() && !deputy.threads.contains(LocalPid::new(pid))
}

fn is_active_holder(other: ProcessFd, descriptors: &[ProcessFd], deputy: &Deputy) -> bool {
    descriptors.iter().any(|descriptor| may_share(*descriptor, other))
        && !only_waits_for_family(LocalPid::new(other.pid), deputy)
}

/// Returns whether a process cannot go on before a process of the family exits, like the shell that has started it.
fn only_waits_for_family(mut pid: LocalPid, deputy: &Deputy) -> bool {
    while !deputy.threads.contains(pid) {
        let nr = procfs::BlockedCall::read(pid, pid).map(|call| call.nr.cast_signed());
        // timeout(1) and dash's `wait` suspend themselves until SIGCHLD.
        let is_waiting = matches!(nr, Some(libc::SYS_wait4 | libc::SYS_waitid | libc::SYS_rt_sigsuspend))
            && procfs::threads(pid).is_ok_and(|threads| threads.len() == 1);
        let ([child], true) = (&procfs::children(pid)[..], is_waiting) else { return false };
        pid = *child;
    }
    true
}

const PARENT_DESCRIPTORS_MAX: usize = 32;
