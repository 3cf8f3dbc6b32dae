//! Turns a stub process into a body by restoring everything in the image except memory.

use std::collections::HashMap;
use std::fs;
use std::os::fd::{AsFd, OwnedFd};

use machine::pid::{HomePid, LocalPid};
use machine::procfs;
use machine::sys::signal::bit;
use machine::sys::{Errno, seccomp};

use crate::arrive::init::FamilyInitProcess;
use crate::arrive::restorer::ProcessRestorer;
use crate::arrive::sharing::SharedMemory;
use crate::arrive::stub::{BuildError, Stub, take_fd};
use crate::cpu;
use crate::process::batch::SyscallBatch;
use crate::process::memory::{read_words, write_words};
use crate::process::remote::Injector;
use crate::process::tracee::{Running, Stopped, Waiter};
use crate::travel::image::{ProcessImage, ThreadImage};
use crate::travel::uffd_events::UffdEvents;
use crate::vdso::{Vdso, VvarField};

/// One instruction of a seccomp filter (`struct sock_filter`). The caller supplies the filter; this crate does not
/// interpret it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BpfInstruction {
    /// BPF opcode.
    pub code: u16,
    /// Jump offset if the condition is true.
    pub jt: u8,
    /// Jump offset if the condition is false.
    pub jf: u8,
    /// Immediate operand.
    pub k: u32,
}

/// A stopped thread of a body.
#[derive(Debug)]
pub struct BodyThread {
    /// Thread ID at home, which is also the ID in the family's PID namespace.
    pub tid: HomePid,
    /// The warden's ptrace handle for the thread.
    pub task: Stopped,
}

/// A restored process that is ready to run, with every thread stopped where the original thread stopped.
#[derive(Debug)]
pub struct Body {
    /// Handles to the process.
    pub process: RestoredProcess,
    /// The seccomp listener on which its trapped system calls are received and answered.
    pub listener: OwnedFd,
    /// All threads, with the thread group leader first.
    pub threads: Vec<BodyThread>,
}

/// The process-wide handles that remain of a stub process once its threads are restored.
#[derive(Debug)]
pub struct RestoredProcess {
    /// The PID at home.
    pub pid: HomePid,
    /// The PID in the warden's namespace.
    pub outer_pid: LocalPid,
    /// A pidfd, which refers to the process without the risk of PID reuse.
    pub pidfd: OwnedFd,
    /// The open `/proc/PID/mem` of the process.
    pub memory: fs::File,
    /// Source of userfaultfd events: missing pages, forks and writes.
    pub uffd_events: UffdEvents,
    /// Location of this kernel's vDSO code in the process.
    pub vdso: Vdso,
    /// The shared memory of the process's family.
    pub shared: SharedMemory,
}

impl Body {
    /// Builds a body from a stub process. Pages may still be written concurrently, but must be in place before any
    /// thread is resumed. Only the first of the two seccomp filters can notify.
    ///
    /// # Errors
    /// Fails, and kills the process, if any restore step fails.
    pub fn from_stub(
        stub: Stub,
        image: &ProcessImage,
        (filter, extra_filter): (&[BpfInstruction], Option<&[BpfInstruction]>),
        init: &FamilyInitProcess,
        waiter: &Waiter,
    ) -> Result<Body, BuildError> {
        let Stub { pid, outer_pid, pidfd, memory, uffd, reserved_region, leader, vdso, shared, .. } = stub;
        let remote = Injector::in_new_body(waiter, leader, (&memory, reserved_region.code_address()))?;
        let mut restorer = ProcessRestorer { remote, memory, reserved_region };
        let listed = (1..=64).filter(|signal| image.actions.iter().any(|(number, _)| number == signal));
        let unchanged = listed.fold(init.default_signals(), |set, signal| set & !bit(signal));
        restorer.restore_process(image, Some(&image.command), unchanged)?;
        let listener = restorer.install_seccomp(filter, &pidfd)?;
        if let Some(filter) = extra_filter {
            restorer.add_filter(filter, seccomp::TSYNC_FLAGS.into())?;
        }
        init.hold_fds_open(uffd.as_fd(), listener.as_fd()).map_err(BuildError::FdOperation)?;
        // This is only a scheduler hint, which older kernels do not support.
        let _ = seccomp::enable_sync_wakeup(listener.as_fd());
        for thread in image.threads.iter().skip(1) {
            restorer.spawn_thread(thread.tid)?;
        }
        let ProcessRestorer { remote, mut memory, .. } = restorer;
        let mut leader = Some(remote.into_thread()?);
        let local_tids = if image.threads.len() > 1 { local_tids(outer_pid)? } else { HashMap::new() };
        let mut threads = Vec::new();
        for thread in &image.threads {
            let task = if thread.tid == pid {
                leader.take().ok_or(BuildError::MissingThread(pid))?
            } else {
                let outer_tid = local_tids.get(&thread.tid).ok_or(BuildError::MissingThread(thread.tid))?;
                waiter.wait_for_stop(Running::attached(*outer_tid))?.0
            };
            let remote = Injector::in_new_body(waiter, task, (&memory, reserved_region.code_address()))?;
            let mut restorer = ProcessRestorer { remote, memory, reserved_region };
            restorer.restore_thread(pid, thread)?;
            if !vdso.is_unpatched() {
                let mut code_addresses = cpu::resume_addresses(&restorer.memory, thread.registers.rsp);
                code_addresses.push(thread.registers.rip);
                vdso.unpatch_interrupted_functions(&restorer.memory, &code_addresses)?;
                for (at, datum) in vdso.vvar_fields_for(&code_addresses) {
                    restorer.write_vvar_field(*at, *datum)?;
                }
            }
            let task;
            (task, memory) = finish_thread_restore(restorer, thread)?;
            threads.push(BodyThread { tid: thread.tid, task });
        }
        let reports = UffdEvents::new(uffd)?;
        let pidfd = pidfd.release()?;
        let process = RestoredProcess { pid, outer_pid, pidfd, memory, uffd_events: reports, vdso, shared };
        Ok(Body { process, listener, threads })
    }
}

/// Restores a thread's registers and signal mask. This must be the last step for the thread.
pub fn finish_thread_restore(
    restorer: ProcessRestorer<'_>,
    thread: &ThreadImage,
) -> Result<(Stopped, fs::File), BuildError> {
    let ProcessRestorer { remote, memory, .. } = restorer;
    let task = remote.into_thread()?;
    cpu::restore_xstate(&task, thread, &memory)?;
    task.set_signal_mask(thread.signal_mask)?;
    task.set_registers(&thread.registers)?;
    Ok((task, memory))
}

impl ProcessRestorer<'_> {
    /// Reads a clock with an injected system call and stores the result in the body's `[vvar]`, where home's vDSO code
    /// expects it.
    fn write_vvar_field(&mut self, at: u64, datum: VvarField) -> Result<(), BuildError> {
        let Some((call, clock)) = datum.clock_query() else { return Ok(()) };
        let scratch = self.reserved_region.scratch_address();
        let args = [u64::from(clock.unsigned_abs()), scratch, 0, 0, 0, 0];
        self.remote.call_checked("reading the clock", call, args)?;
        Ok(write_words(&self.memory, at, &read_words::<2>(&self.memory, scratch)?)?)
    }

    /// Installs the seccomp filter and returns its listener. The process does not keep the listener's descriptor.
    fn install_seccomp(
        &mut self,
        filter: &[BpfInstruction],
        pidfd: &impl AsFd,
    ) -> Result<OwnedFd, BuildError> {
        let remote_fd = self.add_filter(filter, seccomp::NEW_LISTENER_FLAGS)?;
        let mut batch = SyscallBatch::default();
        let listener = take_fd(&mut batch, pidfd, remote_fd)?;
        batch.run(&mut self.remote)?;
        Ok(listener)
    }

    /// Installs a seccomp filter and returns the result of seccomp(2).
    fn add_filter(&mut self, filter: &[BpfInstruction], flags: u64) -> Result<u64, BuildError> {
        let scratch = self.reserved_region.scratch_address();
        let code: Vec<u8> = filter.iter().flat_map(|step| step.to_bytes()).collect();
        self.write_scratch_words(&[filter.len() as u64, scratch + BPF_SCRATCH_OFFSET])?;
        self.write_scratch(BPF_SCRATCH_OFFSET, &code)?;
        let args = [seccomp::SET_MODE_FILTER, flags, scratch];
        Ok(self.remote.call_checked("installing the seccomp filter", libc::SYS_seccomp, args)?)
    }

    fn spawn_thread(&mut self, tid: HomePid) -> Result<(), BuildError> {
        let scratch = self.reserved_region.scratch_address();
        let mut args = [0u64; 11];
        args[0] = THREAD_FLAGS as u64;
        args[8] = scratch + CLONE_ARGS_BYTES;
        args[9] = 1;
        self.write_scratch_words(&args)?;
        self.write_scratch(CLONE_ARGS_BYTES, &tid.get().to_le_bytes())?;
        let args = [scratch, CLONE_ARGS_BYTES];
        // A thread that has just exited may still hold its ID for a moment.
        for _ in 0..TID_IN_USE_RETRIES {
            match self.remote.call(libc::SYS_clone3, args)? {
                Ok(_) => return Ok(()),
                Err(Errno(libc::EEXIST)) => std::thread::yield_now(),
                Err(errno) => return Err(BuildError::Spawn { pid: tid, errno }),
            }
        }
        Err(BuildError::Spawn { pid: tid, errno: Errno(libc::EEXIST) })
    }
}

impl BpfInstruction {
    /// Encodes the instruction in the kernel's format.
    #[must_use]
    pub fn to_bytes(self) -> [u8; 8] {
        let ([a, b], [c, d, e, f]) = (self.code.to_le_bytes(), self.k.to_le_bytes());
        [a, b, self.jt, self.jf, c, d, e, f]
    }
}

/// Maps the thread IDs that a process sees to those in this process's PID namespace.
///
/// # Errors
/// Fails if the process has exited.
pub fn local_tids(outer_pid: LocalPid) -> Result<HashMap<HomePid, LocalPid>, BuildError> {
    let mut tids = HashMap::new();
    for outer_tid in procfs::threads(outer_pid)? {
        let line = procfs::status_value(&format!("{outer_pid}/task/{outer_tid}"), "NSpid")?;
        let tid = line.split_whitespace().last().and_then(|word| word.parse().ok());
        tids.extend(tid.map(|tid| (HomePid::new(tid), outer_tid)));
    }
    Ok(tids)
}

/// The `clone` flags of a restored thread.
pub const THREAD_FLAGS: i32 = libc::CLONE_VM
    | libc::CLONE_FS
    | libc::CLONE_FILES
    | libc::CLONE_SIGHAND
    | libc::CLONE_THREAD
    | libc::CLONE_SYSVSEM;

const BPF_SCRATCH_OFFSET: u64 = 64;
const CLONE_ARGS_BYTES: u64 = 88;
const TID_IN_USE_RETRIES: u32 = 10_000;
