//! The first steps of building a [stub process](super::stub), for which only its PID must be known.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::os::unix::fs::FileExt;

use machine::pid::{HomePid, LocalPid};
use machine::sys::ptrace::{BASE_PTRACE_OPTIONS, EXIT_KILL, NO_CALL, Registers};
use machine::sys::spawn;

use crate::arrive::init::FamilyInitProcess;
use crate::arrive::stub::{BuildError, map_reserved_region, wait_for_interrupt_stop};
use crate::process::batch::SyscallBatch;
use crate::process::call_site::SYSCALL_INT3_CODE;
use crate::process::kill_guard::KillGuard;
use crate::process::memory::open_memory;
use crate::process::remote::Injector;
use crate::process::reserved_region::ReservedRegion;
use crate::process::tracee::{Running, Stopped, Waiter};

/// A stopped process that has its PID and the reserved region. It is still privileged and contains nothing of a
/// program. It is killed when this is dropped.
#[derive(Debug)]
pub struct BlankProcess {
    pub(super) pid: HomePid,
    pub(super) outer_pid: LocalPid,
    pub(super) pidfd: KillGuard,
    pub(super) memory: File,
    pub(super) reserved_region: ReservedRegion,
    pub(super) task: Stopped,
    /// The start of the batch that must run next.
    pub(super) batch: SyscallBatch,
}

impl BlankProcess {
    /// Starts the process in the family's namespaces, and attaches to it.
    ///
    /// # Errors
    /// Fails if the PID is in use or any step fails.
    pub fn spawn(
        init: &FamilyInitProcess,
        waiter: &Waiter,
        pid: HomePid,
        reserved_region: ReservedRegion,
    ) -> Result<BlankProcess, BuildError> {
        let pidfd = init.spawn_stub(pid).map_err(|errno| BuildError::Spawn { pid, errno })?;
        let pidfd = KillGuard::new(pidfd);
        let (outer_pid, memory, task, batch) = take_over_stub(pidfd.as_fd(), waiter, reserved_region)?;
        Ok(BlankProcess { pid, outer_pid, pidfd, memory, reserved_region, task, batch })
    }
}

/// Attaches to a new stub process and maps the reserved region in it. Returns its PID, its memory, its thread, and the
/// start of the batch that must run next.
///
/// # Errors
/// Fails if the process dies.
pub fn take_over_stub(
    pidfd: BorrowedFd<'_>,
    waiter: &Waiter,
    reserved_region: ReservedRegion,
) -> Result<(LocalPid, File, Stopped, SyscallBatch), BuildError> {
    let pid = pid_of_pidfd(pidfd)?;
    let task = Running::seize(pid, BASE_PTRACE_OPTIONS | EXIT_KILL)?;
    task.interrupt()?;
    let task = wait_for_interrupt_stop(waiter, task)?.task;
    let memory = open_memory(pid)?;
    let (task, batch) = bootstrap_reserved_region(waiter, task, &memory, reserved_region)?;
    Ok((pid, memory, task, batch))
}

/// Returns the PID that a pidfd refers to, in this process's namespace.
fn pid_of_pidfd(pidfd: BorrowedFd<'_>) -> io::Result<LocalPid> {
    let info = machine::procfs::FdInfo::read("self", pidfd.as_raw_fd())?;
    info.value("Pid")
        .and_then(|pid| pid.parse().ok())
        .ok_or_else(|| io::Error::other("the fdinfo of the pidfd has no Pid field"))
}

/// Calls [`map_reserved_region`] using code placed in the stub's only page.
fn bootstrap_reserved_region(
    waiter: &Waiter,
    task: Stopped,
    memory: &File,
    reserved_region: ReservedRegion,
) -> Result<(Stopped, SyscallBatch), BuildError> {
    let bootstrap_code = spawn::STUB_ADDRESS + spawn::STUB_BYTES / 2;
    memory.write_all_at(&SYSCALL_INT3_CODE, bootstrap_code)?;
    // The stub is blocked in pause(2). Clear the call number, or the kernel would restart the call with the injected
    // registers.
    task.set_registers(&Registers { orig_rax: NO_CALL, ..task.registers()? })?;
    let mut remote = Injector::with_trap_code(waiter, task, bootstrap_code)?;
    let batch = map_reserved_region(&mut remote, memory, reserved_region)?;
    Ok((remote.into_thread()?, batch))
}
