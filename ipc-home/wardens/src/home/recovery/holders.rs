//! Finds processes outside the family that could use one of its open files while a recovery rewinds that file.
//!
//! A write between home's last check and the truncation would be lost, and no lease or lock keeps out a process that shares
//! the open file description.

use ipc_home::deputy::Deputy;
use machine::pid::LocalPid;
use machine::procfs;

use crate::home::calls::sole_holder::may_share;
use crate::home::channels::all_descriptors;

/// Returns whether such a process exists. The search visits all processes of the machine.
pub(super) fn has_active_holder(deputy: &Deputy) -> bool {
    let descriptors = deputy.descriptors_to_undo();
    if descriptors.is_empty() {
        return false;
    }
    let is_outsider = |pid| pid != std::process::id() && !deputy.threads.contains(LocalPid::new(pid));
    all_descriptors(is_outsider).any(|other| {
        descriptors.iter().any(|descriptor| may_share(*descriptor, other))
            && !only_waits_for_family(LocalPid::new(other.pid), deputy)
    })
}

/// Returns whether a process cannot go on before a process of the family exits, like the shell that has started it.
fn only_waits_for_family(mut pid: LocalPid, deputy: &Deputy) -> bool {
    while !deputy.threads.contains(pid) {
        let nr = procfs::BlockedCall::read(pid, pid).map(|call| call.nr.cast_signed());
        let is_waiting = matches!(nr, Some(libc::SYS_wait4 | libc::SYS_waitid))
            && procfs::threads(pid).is_ok_and(|threads| threads.len() == 1);
        let ([child], true) = (&procfs::children(pid)[..], is_waiting) else { return false };
        pid = *child;
    }
    true
}
