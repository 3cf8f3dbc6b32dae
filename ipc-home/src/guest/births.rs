//! Creates threads and processes. Home first creates the shadow task and so assigns the ID; the guest then creates the
//! body task with the same ID.

use std::cell::OnceCell;
use std::fs::OpenOptions;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use migration::process::tracee::{Running, Stopped};
use migration::sys::ptrace::{Registers, Resume};
use migration::travel::reports::Reports;
use migration::travel::supplement::Account;

use super::answers::is_restart;
use super::calls::skip;
use super::clone::{CLONE_PARENT, CLONE_VFORK, CLONE_VM, is_thread, request};
use super::effect::Effect;
use super::fetches::Fetches;
use super::memory::View;
use super::state::{Birth, BodyProcess, Standing, Trapped};
use super::thread::Thread;
use super::{Guest, low_u32, running, waits};
use crate::protocol::{FromBody, Issue};
use crate::syscall::marshal::{Memory, Request};
use crate::syscall::vocabulary::CloneFlags;

impl Guest {
    /// Handles a thread that is stopped before `clone`, `clone3`, `fork` or `vfork`.
    pub(super) fn give_birth(
        &mut self,
        tid: u32,
        task: Stopped,
        registers: &Registers,
        flags: CloneFlags,
    ) -> Standing {
        let granted = self.threads.get(&tid).is_some_and(|thread| thread.birth.is_some());
        if granted && self.births_area().contains(&registers.rdi) {
            // A signal arrived between home's clone and the local one, so the kernel restarted the call. Home's part is
            // already done.
            return running(task.resume(Resume::Syscall, 0));
        }
        let Some(process) = self.process_of(tid) else { return Standing::Lost };
        let (birth, exit_signal) = match request(registers, flags, &View::of(process)) {
            Ok(request) => request,
            Err(errno) => {
                if errno == libc::ENOSYS {
                    return self.trap_at_home(tid, task, registers, ("clone with new namespaces", errno));
                }
                return skip(task, registers, -i64::from(errno));
            }
        };
        // The two processes would have to share an address space at home too, which deputies cannot do.
        if self.terms.takes_back
            && birth.flags & (CLONE_VM | CLONE_VFORK) == CLONE_VM
            && !is_thread(birth.flags)
        {
            return self.trap_at_home(tid, task, registers, ("clone with CLONE_VM", libc::ENOSYS));
        }
        let Some(thread) = self.threads.get_mut(&tid) else { return Standing::Lost };
        thread.seq += 1;
        let seq = thread.seq;
        if !self.gives_birth() {
            // No clone is in progress, so these entries are stale, and their PIDs may have been reused.
            self.stillborn.clear();
        }
        self.send(tid, FromBody::Birth { seq, flags: birth.flags, exit_signal }, Bytes::new());
        waits(task, Trapped::Birth(Box::new(birth)))
    }

    /// Requests a pidfd for the child that home has created.
    fn ask_pidfd(&mut self, tid: u32, task: Stopped, birth: Birth) -> Standing {
        let Some(thread) = self.threads.get_mut(&tid) else { return Standing::Lost };
        thread.seq += 1;
        let seq = thread.seq;
        let request = Request::plain(libc::SYS_pidfd_open, [birth.tid.into(), 0, 0, 0, 0, 0]);
        self.send(tid, FromBody::Call { seq, request, issue: Issue::First }, Bytes::new());
        waits(task, Trapped::Birth(Box::new(birth)))
    }

    /// Handles home's reply, which is the ID of the new task or the pidfd for it, and then starts the local clone.
    pub(super) fn birth_granted(&mut self, tid: u32, task: Stopped, birth: Birth, result: i64) -> Standing {
        let child = match (birth.tid, birth.pidfd) {
            (0, pidfd) => {
                let Ok(child) = u32::try_from(result) else { return skip(task, &birth.registers, result) };
                if pidfd.is_some() {
                    return self.ask_pidfd(tid, task, Birth { tid: child, ..birth });
                }
                child
            }
            // A signal interrupted the request.
            _ if is_restart(result) => return self.ask_pidfd(tid, task, birth),
            (child, pidfd) => {
                let Some(process) = self.process_of(tid) else { return Standing::Lost };
                let number = i32::try_from(result.max(-1)).unwrap_or(-1).to_le_bytes();
                if pidfd.is_some_and(|at| View::of(process).write(at, &number).is_err()) {
                    tracing::warn!(child, "cannot write the child's pidfd to the program's memory");
                }
                child
            }
        };
        self.births += 1;
        let at = self.births_area().start + self.births % AREAS * AREA_BYTES;
        let flags = birth.flags | if is_thread(birth.flags) { 0 } else { CLONE_PARENT };
        let words: [u64; 11] = [
            flags,
            0,
            birth.child_tid,
            birth.parent_tid,
            0,
            birth.stack,
            birth.stack_size,
            birth.tls,
            at + CLONE_ARGS_BYTES,
            1,
            0,
        ];
        let mut area = words.map(u64::to_le_bytes).concat();
        area.extend_from_slice(&child.to_le_bytes());
        let Some(process) = self.process_of(tid) else { return Standing::Lost };
        if process.memory.write_all_at(&area, at).is_err() {
            return Standing::Lost;
        }
        let entered = Registers {
            orig_rax: libc::SYS_clone3.cast_unsigned(),
            rax: libc::SYS_clone3.cast_unsigned(),
            rdi: at,
            rsi: CLONE_ARGS_BYTES,
            ..birth.registers
        };
        if task.set_registers(&entered).is_err() {
            return Standing::Lost;
        }
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.birth = Some(Birth { tid: child, ..birth });
        }
        // Run to the syscall-exit-stop, which comes without a clone event if the local clone fails.
        running(task.resume(Resume::Syscall, 0))
    }

    /// Handles a failed local clone: the family has reached its thread limit, or memory is short. The program gets the
    /// error once home's task has been removed again.
    pub(super) fn unborn(&mut self, tid: u32, task: Stopped) -> Standing {
        let Ok(registers) = task.registers() else { return Standing::Lost };
        let Some(thread) = self.threads.get_mut(&tid) else { return Standing::Lost };
        // With a restart code, a signal is delivered first and the kernel then restarts the call.
        let birth = if is_restart(registers.rax.cast_signed()) { None } else { thread.birth.take() };
        let Some(birth) = birth else { return running(task.resume(Resume::Cont, 0)) };
        let (rdi, rsi) = (birth.registers.rdi, birth.registers.rsi);
        if task.set_registers(&Registers { rdi, rsi, ..registers }).is_err() {
            return Standing::Lost;
        }
        let (child, pid) = (birth.tid, thread.pid);
        tracing::warn!(child, result = registers.rax.cast_signed(), "cannot create a thread or process on this guest: task limit reached or out of memory");
        if is_thread(birth.flags) {
            self.last_word(pid, child, FromBody::ThreadExit(0));
            return running(task.resume(Resume::Cont, 0));
        }
        thread.seq += 1;
        let seq = thread.seq;
        self.last_word(child, child, FromBody::ProcessExit(0));
        // Reap the child, so that the program never sees it. A SIGCHLD handler may be faster and find an unknown child.
        let args = [child.into(), 0, libc::__WALL.unsigned_abs().into(), 0, 0, 0];
        let request = Request::plain(libc::SYS_wait4, args);
        self.send(tid, FromBody::Call { seq, request, issue: Issue::First }, Bytes::new());
        waits(task, Trapped::Unborn)
    }

    /// Sends the one and only message of a task that exists at home but not on this guest.
    fn last_word(&mut self, pid: u32, tid: u32, word: FromBody) {
        self.effects.push_back(Effect::Attach { pid, tid });
        self.send(tid, word, Bytes::new());
        self.effects.push_back(Effect::Silent { tid });
    }

    /// Handles the ptrace event of a successful local clone.
    pub(super) fn born(&mut self, tid: u32, task: Stopped) -> Standing {
        let Some(thread) = self.threads.get_mut(&tid) else { return Standing::Lost };
        let Some(birth) = thread.birth.take() else { return running(task.resume(Resume::Cont, 0)) };
        let (Ok(outer), Ok(registers)) = (task.event_message().map(low_u32), task.registers()) else {
            return Standing::Lost;
        };
        let pid = thread.pid;
        thread.lends_memory_to = (birth.flags & CLONE_VFORK != 0).then_some(birth.tid);
        let own = (birth.registers.rdi, birth.registers.rsi);
        let restored = Registers { rdi: own.0, rsi: own.1, ..registers };
        if task.set_registers(&restored).is_err() {
            return Standing::Lost;
        }
        let child_pid = if is_thread(birth.flags) { pid } else { birth.tid };
        if child_pid != pid {
            // Drop the account of an earlier process with this PID that was never waited for.
            self.closed.remove(&child_pid);
            self.inherit_limits(pid, child_pid);
            self.take_child(pid, child_pid, outer, birth.flags);
        }
        let mut child = Thread::new(child_pid, outer, 0, Standing::Arriving(Running::attached(outer)));
        child.first_registers = Some(own);
        self.threads.insert(birth.tid, child);
        self.by_outer.insert(outer, birth.tid);
        self.effects.push_back(Effect::Attach { pid: child_pid, tid: birth.tid });
        if self.early.remove(&outer) {
            let next = self.arrived(birth.tid, Running::attached(outer).stopped());
            self.stand(birth.tid, next);
        }
        running(task.resume(Resume::Cont, 0))
    }

    /// Handles the first stop of a new task.
    pub(super) fn arrived(&mut self, tid: u32, task: Stopped) -> Standing {
        let Some(thread) = self.threads.get_mut(&tid) else { return Standing::Lost };
        if let Some((rdi, rsi)) = thread.first_registers.take() {
            let set = task
                .registers()
                .and_then(|registers| task.set_registers(&Registers { rdi, rsi, ..registers }));
            if set.is_err() {
                return Standing::Lost;
            }
        }
        running(task.resume(Resume::Cont, 0))
    }

    /// Returns the scratch range that holds the `clone_args` of clones that home has granted.
    fn births_area(&self) -> Range<u64> {
        let start = self.foothold.scratch() + SCRATCH_AREA;
        start..start + AREAS * AREA_BYTES
    }

    fn take_child(&mut self, parent: u32, pid: u32, outer: u32, flags: u64) {
        // The kernel queued the userfaultfd fork event before it completed the fork.
        self.serve(parent);
        let Some(process) = self.processes.get_mut(&parent) else { return };
        let own_memory = flags & CLONE_VM == 0;
        let reports = match process.forked_uffd.take().filter(|_| own_memory).map(Reports::of) {
            Some(Ok(reports)) => Arc::new(reports),
            Some(Err(error)) => {
                return tracing::error!(pid, %error, "cannot handle the page faults of a new process");
            }
            None => Arc::clone(&process.reports),
        };
        let memory = OpenOptions::new().read(true).write(true).open(format!("/proc/{outer}/mem"));
        let pidfd = migration::sys::pidfd::open(outer);
        let (Ok(memory), Ok(pidfd)) = (memory, pidfd) else { return };
        let child = BodyProcess {
            outer,
            pidfd: Rc::new(pidfd),
            memory: Rc::new(memory),
            maps: OnceCell::new(),
            pagemap: OnceCell::new(),
            reports: Arc::clone(&reports),
            vdso: process.vdso.clone(),
            special: process.special.clone(),
            shared: process.shared.clone(),
            listener: Rc::clone(&process.listener),
            from_home: process.from_home.clone(),
            sharing: process.sharing.clone(),
            read_only: process.read_only.clone(),
            ignored_trap: process.ignored_trap,
            borrows_memory: !own_memory,
            account: Account::default(),
            written: if own_memory { process.written.forked() } else { process.written.clone() },
            fetches: Fetches::default(),
            forked_uffd: None,
            ending: false,
        };
        if own_memory {
            self.effects.push_back(Effect::Serve { pid, reports });
        }
        self.processes.insert(pid, child);
        if self.stillborn.remove(&pid) {
            self.end(pid);
        }
    }

    /// Returns whether any thread has a clone in progress.
    pub(super) fn gives_birth(&self) -> bool {
        self.threads.values().any(|thread| {
            thread.birth.is_some() || matches!(thread.standing, Standing::Trapped(_, Trapped::Birth(_)))
        })
    }
}

/// Offset of the clone arguments in the scratch memory, after the part that is used to build a body.
const SCRATCH_AREA: u64 = 0x8000;
const AREA_BYTES: u64 = 128;
const AREAS: u64 = 128;
const CLONE_ARGS_BYTES: u64 = 88;
