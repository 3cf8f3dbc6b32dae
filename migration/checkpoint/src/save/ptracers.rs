//! Finds the permissions of `PR_SET_PTRACER`. No call reads them, so they are tried, which tells something only in Yama's
//! scope 1. There a process may be inspected by its ancestors, and by the process that it names and its descendants.

use std::io;
use std::iter::successors;
use std::os::unix::fs::FileExt;

use machine::pid::LocalPid;
use machine::procfs;
use machine::remote_addr::RemoteAddr;
use machine::sys::namespaces::{fork_child, wait_child};
use machine::sys::{Errno, procvm};
use migration::leave::freeze::FrozenProcess;
use migration::process::call_site::RecoveryArea;
use migration::process::memory::open_memory;
use migration::process::remote::Injector;
use migration::process::scratch;
use migration::process::tracee::Waiter;
use rustix::thread::{CapabilitySet, capabilities};

use super::SaveError;
use super::sandbox::drop_privileges;
use super::tree::{FrozenTree, Member};
use crate::description::{Life, Process};

/// Adds the permissions to the descriptions of the tree's members.
pub(super) fn read(
    tree: &mut FrozenTree,
    processes: &mut [Process],
    waiter: &Waiter,
) -> Result<(), SaveError> {
    if procfs::read_small_file("/proc/sys/kernel/yama/ptrace_scope").is_none_or(|scope| scope.trim() != "1") {
        return Ok(());
    }
    let (members, mut ids) = (&tree.members, vec![None; processes.len()]);
    let mut targets = Vec::new();
    for (index, process) in processes.iter_mut().enumerate() {
        let Life::Running(running) = &mut process.life else { continue };
        ids[index] = Some(running.image.pid.get());
        running.settings.tuning.admits_any_tracer = admits_any_tracer(members[index].pid)?;
        targets
            .extend((!running.settings.tuning.admits_any_tracer).then_some((index, running.image.pid.get())));
    }
    let mut admitted = vec![Vec::new(); processes.len()];
    for (tracer, Member { pid, .. }) in members.iter().enumerate() {
        let is_no_descendant =
            |(target, _): &(usize, u32)| !lineage(members, *target).any(|one| one == tracer);
        let others: Vec<(usize, u32)> = targets.iter().copied().filter(is_no_descendant).collect();
        if let Some(frozen) =
            tree.frozen.get_mut(pid).filter(|_| !others.is_empty() && !may_inspect_all(*pid))
        {
            inspectable(frozen, &others, waiter)?
                .into_iter()
                .for_each(|target| admitted[target].push(tracer));
        }
    }
    for (process, tracers) in processes.iter_mut().zip(admitted) {
        if let Life::Running(running) = &mut process.life {
            running.settings.tuning.named_tracer =
                common_ancestor(members, &tracers).and_then(|index| ids[index]);
        }
    }
    Ok(())
}

/// Returns whether an unrelated process of the user may inspect this one.
fn admits_any_tracer(pid: LocalPid) -> io::Result<bool> {
    // The kernel checks the permission before it finds that the address is invalid.
    let is_admitted = || {
        drop_privileges().is_ok()
            && procvm::read(pid, RemoteAddr::new(0), &mut [0]) == Err(Errno(libc::EFAULT))
    };
    let child = fork_child(|| i32::from(!is_admitted())).map_err(io::Error::other)?;
    Ok(wait_child(child).map_err(io::Error::other)?.success())
}

fn may_inspect_all(pid: LocalPid) -> bool {
    capabilities(Some(pid.to_rustix())).is_ok_and(|sets| sets.effective.contains(CapabilitySet::SYS_PTRACE))
}

/// Returns the indices of the `targets` that a process may inspect. Each comes with its PID inside the tree.
fn inspectable(
    tracer: &mut FrozenProcess,
    targets: &[(usize, u32)],
    waiter: &Waiter,
) -> Result<Vec<usize>, SaveError> {
    let (memory, area) = (open_memory(tracer.pid)?, RecoveryArea::find_unused(tracer)?);
    let try_each = |remote: &mut Injector<'_>| -> Result<Vec<usize>, SaveError> {
        let (at, mut found) = (scratch::map(remote, &memory)?, Vec::new());
        // A `struct iovec` for one byte at address 0.
        memory.write_all_at([0_u64, 1].map(u64::to_le_bytes).as_flattened(), at)?;
        for (index, pid) in targets {
            let result = remote.call(libc::SYS_process_vm_readv, [(*pid).into(), at, 1, at, 1])?;
            found.extend((result == Err(Errno(libc::EFAULT))).then_some(*index));
        }
        scratch::unmap(remote, at)?;
        Ok(found)
    };
    let found = tracer.inject_in_leader(&area, waiter, |remote| Ok(try_each(remote)))?;
    area.erase()?;
    found
}

/// Returns the index of a member, and then those of its ancestors.
fn lineage(members: &[Member], index: usize) -> impl Iterator<Item = usize> {
    successors(Some(index), |index| members[*index].parent)
}

/// Returns the youngest member that is each of `tracers` or an ancestor of it.
fn common_ancestor(members: &[Member], tracers: &[usize]) -> Option<usize> {
    lineage(members, *tracers.first()?)
        .find(|ancestor| tracers.iter().all(|tracer| lineage(members, *tracer).any(|one| one == *ancestor)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_narrowest_permission_that_covers_all_tracers_is_chosen() {
        let members =
            [None, Some(0), Some(0), Some(2), Some(0)].map(|parent| Member { pid: LocalPid::new(1), parent });
        let chosen = [&[][..], &[3], &[2, 3], &[2, 3, 4]].map(|tracers| common_ancestor(&members, tracers));
        assert_eq!(chosen, [None, Some(3), Some(2), Some(0)]);
    }
}
