//! Finds the settings of a frozen process that a body would lack, and that `/proc` does not show.
//!
//! At a guest, each call that makes such a setting brings the program home, so only a departure has to look for them.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::signal::bit;
use machine::sys::{Errno, ptrace};
use rustix::thread::{CapabilitySet, CapabilitySets, capabilities};
use syscalls::abi::ARCH_GET_CPUID;

use crate::leave::capture::CaptureError;
use crate::leave::freeze::FrozenProcess;
use crate::process::call_site::RecoveryArea;
use crate::process::memory::read_words;
use crate::process::remote::Injector;
use crate::process::tracee::{TraceError, Waiter};
use crate::travel::image::{Layout, Vma};
use crate::travel::protection_keys;

/// A setting that keeps a process at home.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)]
pub enum HomeSetting {
    #[error("it intercepts its own system calls (PR_SET_SYSCALL_USER_DISPATCH)")]
    SyscallDispatch,
    #[error("it handles SIGSYS, so it may intercept its own system calls, which Linux shows only since 6.4")]
    PossibleSyscallDispatch,
    #[error("it has a local descriptor table (modify_ldt)")]
    SegmentTable,
    #[error("it has access to I/O ports (ioperm or iopl)")]
    IoPorts,
    #[error("it traps rdtsc (PR_SET_TSC)")]
    TimeStampTrap,
    #[error("it traps cpuid (ARCH_SET_CPUID)")]
    CpuidTrap,
    #[error("it locks all its future memory (mlockall with MCL_FUTURE)")]
    FutureLocks,
    #[error(
        "it has both protection keys and execute-only memory, for which a guest could take one of those keys"
    )]
    KeysWithExecuteOnlyMemory,
}

/// Checks that an injected call would reach the kernel. This must precede any injection into a program, because the
/// kernel would also reset its handler of SIGSYS.
///
/// # Errors
/// Fails if a thread has syscall user dispatch or is likely to have it, or if the process dies.
pub fn check_no_dispatch(frozen: &mut FrozenProcess, waiter: &Waiter) -> Result<(), CaptureError> {
    for index in 0..frozen.threads.len() {
        match ptrace::has_syscall_dispatch(frozen.threads[index].task.tid()) {
            Ok(true) => return Err(HomeSetting::SyscallDispatch.into()),
            Err(Errno(libc::EIO)) => return check_signs_of_dispatch(frozen, waiter),
            // A thread that has died fails the next step.
            Ok(false) | Err(_) => {}
        }
    }
    Ok(())
}

/// Checks a process on a kernel that does not show dispatch. A thread's selector may allow the test call just now.
fn check_signs_of_dispatch(frozen: &mut FrozenProcess, waiter: &Waiter) -> Result<(), CaptureError> {
    let pid = frozen.pid;
    let proc = |error| CaptureError::ReadProcfs(pid, error);
    let caught = procfs::signals(pid).map_err(proc)?.caught;
    if caught & bit(libc::SIGSYS) == 0 {
        return Ok(());
    }
    if suggests_dispatch(caught) {
        return Err(HomeSetting::PossibleSyscallDispatch.into());
    }
    let (area, mut is_dispatched) = (RecoveryArea::find_unused(frozen).map_err(proc)?, false);
    for index in 0..frozen.threads.len() {
        is_dispatched |= frozen.inject_in_thread(index, &area, waiter, |remote| remote.is_dispatched())?;
    }
    area.erase().map_err(proc)?;
    if is_dispatched { Err(HomeSetting::SyscallDispatch.into()) } else { Ok(()) }
}

/// Shells, crash reporters and the runtimes of Go, Ruby and Fortran catch SIGSYS only as one of many fatal signals.
fn suggests_dispatch(caught: u64) -> bool {
    caught & (bit(libc::SIGSYS) | bit(libc::SIGABRT) | bit(libc::SIGPIPE)) == bit(libc::SIGSYS)
}

/// Returns whether the new mapping at `address` is locked, as it is after `mlockall` with `MCL_FUTURE`.
///
/// # Errors
/// Fails if the thread dies.
pub fn is_new_mapping_locked(remote: &mut Injector<'_>, address: u64) -> Result<bool, TraceError> {
    // The kernel refuses this advice only for locked memory.
    Ok(remote.call(libc::SYS_madvise, [address, 1, libc::MADV_COLD as u64])? == Err(Errno(libc::EINVAL)))
}

/// Lets the threads of a process at home query their settings.
pub(super) struct Probe<'a> {
    pub(super) memory: &'a File,
    /// The address of a new scratch page.
    pub(super) scratch: u64,
    /// Whether to leave out the settings that a checkpoint stores.
    pub(super) is_for_checkpoint: bool,
}

impl Probe<'_> {
    /// Returns the first setting of the whole process.
    pub(super) fn of_process(
        &self,
        remote: &mut Injector<'_>,
        layout: &Layout,
    ) -> Result<Option<HomeSetting>, TraceError> {
        // The call returns 0 without a table, and otherwise EFAULT as an `unsigned int`.
        Ok(if remote.call(libc::SYS_modify_ldt, [0, 0, 8])?.is_ok_and(|result| result != 0) {
            Some(HomeSetting::SegmentTable)
        } else if self.is_for_checkpoint {
            None
        } else if is_new_mapping_locked(remote, self.scratch)? {
            Some(HomeSetting::FutureLocks)
        } else if layout.vmas.iter().any(Vma::is_execute_only)
            && !protection_keys::allocated(remote)?.is_empty()
        {
            Some(HomeSetting::KeysWithExecuteOnlyMemory)
        } else {
            None
        })
    }

    /// Returns the first setting of one thread of process `pid`.
    pub(super) fn of_thread(
        &self,
        remote: &mut Injector<'_>,
        pid: LocalPid,
    ) -> Result<Option<HomeSetting>, TraceError> {
        Ok(if ptrace::has_io_bitmap(remote.tid()) || self.has_all_ports(remote, pid)? {
            Some(HomeSetting::IoPorts)
        } else if self.is_for_checkpoint {
            None
        } else if self.traps_time_stamps(remote)? {
            Some(HomeSetting::TimeStampTrap)
        } else if remote.call(libc::SYS_arch_prctl, [ARCH_GET_CPUID])? == Ok(0) {
            Some(HomeSetting::CpuidTrap)
        } else {
            None
        })
    }

    fn traps_time_stamps(&self, remote: &mut Injector<'_>) -> Result<bool, TraceError> {
        remote.call_checked(
            "reading the trap for rdtsc",
            libc::SYS_prctl,
            [libc::PR_GET_TSC as u64, self.scratch],
        )?;
        let [word] = read_words(self.memory, self.scratch).map_err(|_| TraceError::Died(remote.tid()))?;
        Ok(word & u64::from(u32::MAX) != libc::PR_TSC_ENABLE as u64)
    }

    /// Returns whether the thread has the level 3 of iopl(2). No call reads that, but without `CAP_SYS_RAWIO` a request
    /// for it succeeds only if it changes nothing.
    fn has_all_ports(&self, remote: &mut Injector<'_>, pid: LocalPid) -> Result<bool, TraceError> {
        let tid = remote.tid();
        let sets = capabilities(Some(tid.to_rustix())).map_err(|_| TraceError::Died(tid))?;
        // Without a privilege, all threads have inherited the same level. A change of IDs gives the file to root.
        let may_differ =
            || !sets.permitted.is_empty() || self.memory.metadata().is_ok_and(|file| file.uid() == 0);
        if tid != pid && !may_differ() {
            return Ok(false);
        }
        let is_capable = sets.effective.contains(CapabilitySet::SYS_RAWIO);
        let lowered = CapabilitySets { effective: sets.effective - CapabilitySet::SYS_RAWIO, ..sets };
        if is_capable {
            self.set_capabilities(remote, lowered)?;
        }
        let has_level = remote.call(libc::SYS_iopl, [3])?.is_ok();
        if is_capable {
            self.set_capabilities(remote, sets)?;
        }
        Ok(has_level)
    }

    fn set_capabilities(&self, remote: &mut Injector<'_>, sets: CapabilitySets) -> Result<(), TraceError> {
        // The header is followed by the low halves of the sets, and then by their high halves.
        let sets = [sets.effective, sets.permitted, sets.inheritable].map(|set| set.bits().to_le_bytes());
        let halves = [0, 4].into_iter().flat_map(|at| sets.iter().flat_map(move |set| &set[at..at + 4]));
        let bytes: Vec<u8> = CAPABILITY_VERSION_3.to_le_bytes().iter().chain(halves).copied().collect();
        self.memory.write_all_at(&bytes, self.scratch).map_err(|_| TraceError::Died(remote.tid()))?;
        remote
            .call_checked("setting capabilities", libc::SYS_capset, [self.scratch, self.scratch + 8])
            .map(drop)
    }
}

/// The header of capget(2) and capset(2) for the calling thread.
pub const CAPABILITY_VERSION_3: u64 = 0x2008_0522;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_handler_that_singles_out_sigsys_suggests_dispatch() {
        assert!(suggests_dispatch(bit(libc::SIGSYS) | bit(libc::SIGINT) | bit(libc::SIGSEGV)));
        assert!(!suggests_dispatch(bit(libc::SIGSYS) | bit(libc::SIGABRT)));
        assert!(!suggests_dispatch(bit(libc::SIGINT)));
    }
}
