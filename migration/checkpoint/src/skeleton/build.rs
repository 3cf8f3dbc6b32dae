//! Creates the processes and threads of a plan, with system calls that are injected into a stub.

use std::fs::File;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;

use machine::pid::{HomePid, LocalPid};
use machine::procfs;
use machine::sys::ptrace::{NO_CALL, Registers};
use machine::sys::{Errno, confine, spawn};
use migration::arrive::blank::take_over_stub;
use migration::arrive::body::{THREAD_FLAGS, local_tids};
use migration::arrive::confinement::set_capabilities;
use migration::arrive::stub::BuildError;
use migration::process::batch::SyscallBatch;
use migration::process::memory::{open_memory, write_words};
use migration::process::remote::Injector;
use migration::process::tracee::{Running, Stopped, Waiter};

use super::plan::{Plan, PlannedProcess};
use super::{Inheritance, SkeletonError};

/// Builds the skeleton of `plan`. Returns the PIDs that its processes have on this node.
pub(super) fn build(
    plan: &Plan,
    inheritance: &Inheritance,
    uid: u32,
    waiter: &Waiter,
) -> Result<Vec<u32>, SkeletonError> {
    Builder { plan, inheritance, uid, waiter, processes: Vec::new() }.build()
}

/// Builds one skeleton. Its processes are killed if this process exits before they are released.
struct Builder<'a> {
    plan: &'a Plan,
    inheritance: &'a Inheritance,
    uid: u32,
    waiter: &'a Waiter,
    processes: Vec<EmptyProcess<'a>>,
}

struct EmptyProcess<'a> {
    pid: LocalPid,
    memory: File,
    leader: Injector<'a>,
}

impl<'a> Builder<'a> {
    fn build(mut self) -> Result<Vec<u32>, SkeletonError> {
        for (index, PlannedProcess { position, .. }) in self.plan.processes.iter().enumerate() {
            let mut process = match position.parent {
                _ if index == 0 => self.spawn_first(position.pid)?,
                Some(parent) => self.fork(parent, position.pid, 0)?,
                None => self.fork(0, position.pid, libc::CLONE_PARENT)?,
            };
            if position.leads_session {
                process.leader.call_checked("creating a session", libc::SYS_setsid, [])?;
            }
            self.processes.push(process);
        }
        self.join_process_groups()?;
        let pids = self.processes.iter().map(|process| process.pid.get()).collect();
        let mut finished = Vec::new();
        for (process, planned) in std::mem::take(&mut self.processes).into_iter().zip(&self.plan.processes) {
            finished.push(self.finish(process, planned)?);
        }
        finished.into_iter().try_for_each(|threads| self.release(threads))?;
        Ok(pids)
    }

    fn spawn_first(&self, id: HomePid) -> Result<EmptyProcess<'a>, SkeletonError> {
        let stub = spawn::stub_executable()?;
        let pidfd =
            spawn::stub_with_pid(stub.as_fd(), id).map_err(|errno| SkeletonError::Create(id, errno))?;
        let (pid, memory, task, mut batch) =
            take_over_stub(pidfd.as_fd(), self.waiter, self.plan.reserved_region)?;
        memory.write_all_at(&IDLE_CODE, self.idle_code_address())?;
        batch.push_required("unmapping the stub", libc::SYS_munmap, [spawn::STUB_ADDRESS, spawn::STUB_BYTES]);
        if let Some(namespace) = &self.inheritance.time_namespace {
            let args = [fd_number(namespace), libc::CLONE_NEWTIME.unsigned_abs().into()];
            batch.push_required("entering the time namespace", libc::SYS_setns, args);
        }
        if let Some(namespace) = &self.inheritance.mount_namespace {
            let args = [fd_number(namespace), libc::CLONE_NEWNS.unsigned_abs().into()];
            batch.push_required("entering the mount namespace", libc::SYS_setns, args);
        }
        if self.uid != 0 {
            batch.push_required("keeping capabilities", libc::SYS_prctl, [libc::PR_SET_KEEPCAPS as u64, 1]);
            batch.push_required("becoming the user", libc::SYS_setresuid, [self.uid.into(); 3]);
            batch.push_required("keeping capabilities", libc::SYS_prctl, [libc::PR_SET_KEEPCAPS as u64, 0]);
            let scratch = self.plan.reserved_region.scratch_address();
            set_capabilities(&mut batch, (&memory, scratch), confine::restore_capability()?.bits())?;
        }
        batch.push_required("clearing the dumpable flag", libc::SYS_prctl, [libc::PR_SET_DUMPABLE as u64, 0]);
        let keyrings = [libc::KEY_SPEC_USER_KEYRING, libc::KEY_SPEC_SESSION_KEYRING];
        let [user, session] = keyrings.map(|keyring| i64::from(keyring).cast_unsigned());
        batch.push_optional(libc::SYS_keyctl, [libc::KEYCTL_LINK.into(), user, session]);
        let mut leader = self.take_over(task)?;
        batch.run(&mut leader)?;
        Ok(EmptyProcess { pid, memory, leader })
    }

    /// Lets the process with index `forking` create another.
    fn fork(&mut self, forking: usize, id: HomePid, flags: i32) -> Result<EmptyProcess<'a>, SkeletonError> {
        let parent = if flags == libc::CLONE_PARENT { LocalPid::own() } else { self.processes[forking].pid };
        let (scratch, earlier) = (self.plan.reserved_region.scratch_address(), procfs::children(parent));
        self.processes[forking].create_task(scratch, id, flags)?;
        let pid = procfs::children(parent).into_iter().find(|child| !earlier.contains(child));
        let pid = pid.ok_or(BuildError::MissingThread(id))?;
        Ok(EmptyProcess { pid, leader: self.take_over_new(pid)?, memory: open_memory(pid)? })
    }

    fn join_process_groups(&mut self) -> Result<(), SkeletonError> {
        for leaders in [true, false] {
            for (process, PlannedProcess { position, .. }) in
                self.processes.iter_mut().zip(&self.plan.processes)
            {
                let group = position.group.filter(|group| (*group == position.pid) == leaders);
                if let Some(group) = group.filter(|_| !position.leads_session) {
                    process.leader.call_checked(
                        "joining a process group",
                        libc::SYS_setpgid,
                        [0, group.get().into()],
                    )?;
                }
            }
        }
        Ok(())
    }

    /// Gives a process its executable and its threads, and takes away all else. Returns the threads, the leader last.
    fn finish(
        &self,
        mut process: EmptyProcess<'a>,
        planned: &PlannedProcess,
    ) -> Result<Vec<Stopped>, SkeletonError> {
        let (scratch, mut batch) = (self.plan.reserved_region.scratch_address(), SyscallBatch::default());
        if let Some(executable) = planned.executable {
            // A `struct prctl_mm_map` with placeholders for all but the executable.
            let mut fields = [scratch + 1; 13];
            (fields[0], fields[2], fields[11]) = (scratch, scratch, 0);
            fields[12] = fd_number(&self.inheritance.executables[executable]) << 32;
            write_words(&process.memory, scratch, &fields)?;
            let args =
                [libc::PR_SET_MM as u64, libc::PR_SET_MM_MAP as u64, scratch, size_of_val(&fields) as u64];
            batch.push_required("setting the executable", libc::SYS_prctl, args);
        }
        batch.push_required("moving the socket", libc::SYS_dup2, [fd_number(&self.inheritance.socket), 0]);
        batch.push_required("closing descriptors", libc::SYS_close_range, [1, u32::MAX.into(), 0]);
        // Without Yama this fails, and is not needed.
        batch.push_optional(libc::SYS_prctl, [libc::PR_SET_PTRACER as u64, libc::PR_SET_PTRACER_ANY]);
        batch.run(&mut process.leader)?;
        planned.threads.iter().try_for_each(|tid| process.create_task(scratch, *tid, THREAD_FLAGS))?;
        let (local_tids, mut threads) = (local_tids(process.pid)?, Vec::new());
        for tid in &planned.threads {
            threads.push(self.take_over_new(*local_tids.get(tid).ok_or(BuildError::MissingThread(*tid))?)?);
        }
        threads.push(process.leader);
        let drop_capability = |mut thread: Injector<'_>| {
            if self.uid != 0 {
                let mut batch = SyscallBatch::default();
                set_capabilities(&mut batch, (&process.memory, scratch), 0)?;
                batch.run(&mut thread)?;
            }
            Ok(thread.into_thread()?)
        };
        threads.into_iter().map(drop_capability).collect()
    }

    /// Lets the threads of a process idle. The leader then makes the process accessible to its user, so the user can
    /// never change one that root still traces.
    fn release(&self, threads: Vec<Stopped>) -> Result<(), SkeletonError> {
        let leader = threads.last().map(Stopped::tid);
        for task in threads {
            let call = if Some(task.tid()) == leader { libc::SYS_prctl } else { libc::SYS_pause };
            let (rax, rip) = (call.cast_unsigned(), self.idle_code_address());
            let registers = Registers { rax, rip, orig_rax: NO_CALL, ..task.registers()? };
            task.set_registers(&registers.with_arguments([libc::PR_SET_DUMPABLE as u64, 1, 0, 0, 0, 0]))?;
            task.set_signal_mask(u64::MAX)?;
            task.detach(0)?;
        }
        Ok(())
    }

    fn take_over_new(&self, tid: LocalPid) -> Result<Injector<'a>, SkeletonError> {
        self.take_over(self.waiter.wait_for_stop(Running::attached(tid))?.0)
    }

    fn take_over(&self, task: Stopped) -> Result<Injector<'a>, SkeletonError> {
        Ok(Injector::with_trap_code(self.waiter, task, self.plan.reserved_region.code_address())?)
    }

    fn idle_code_address(&self) -> u64 {
        self.plan.reserved_region.code_address() + IDLE_CODE_OFFSET
    }
}

impl EmptyProcess<'_> {
    /// Creates a process or thread with this ID in the innermost PID namespace.
    fn create_task(&mut self, scratch: u64, id: HomePid, flags: i32) -> Result<(), SkeletonError> {
        // A `struct clone_args`, followed by the ID. A task that is not a child gets no exit signal of its own.
        let exit_signal = if flags == 0 { libc::SIGCHLD as u64 } else { 0 };
        let (flags, id_at) = (flags.unsigned_abs().into(), scratch + CLONE_ARGS_BYTES);
        write_words(
            &self.memory,
            scratch,
            &[flags, 0, 0, 0, exit_signal, 0, 0, 0, id_at, 1, id.get().into()],
        )?;
        let created: Result<u64, Errno> = self.leader.call(libc::SYS_clone3, [scratch, CLONE_ARGS_BYTES])?;
        created.map(drop).map_err(|errno| SkeletonError::Create(id, errno))
    }
}

fn fd_number(fd: &OwnedFd) -> u64 {
    fd.as_raw_fd().unsigned_abs().into()
}

/// `syscall; mov eax, SYS_pause; jmp` back to the start.
const IDLE_CODE: [u8; 9] = [0x0f, 0x05, 0xb8, 34, 0, 0, 0, 0xeb, 0xf7];

/// Offset of [`IDLE_CODE`] in the reserved region, behind the code for injected calls.
const IDLE_CODE_OFFSET: u64 = 128;

const CLONE_ARGS_BYTES: u64 = 80;
