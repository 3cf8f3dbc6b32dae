//! Creates threads and processes. Home first creates the shadow task and so assigns the ID; the guest then creates the
//! body task with the same ID.

use std::collections::HashSet;
use std::fs::OpenOptions;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use machine::pid::{HomePid, LocalPid};
use machine::sys::ptrace::{Registers, Resume};
use migration::process::tracee::{Running, Stopped};
use migration::travel::uffd_events::UffdEvents;
use migration::travel::usage::CpuAccount;

use super::bodies::Bodies;
use super::calls::skip_call;
use super::clone::{CLONE_PARENT, CLONE_VFORK, CLONE_VM, decode_clone, is_thread};
use super::come_home::come_home_for_trap;
use super::handlers::FamilyEvent;
use super::memory::MemoryView;
use super::outbox::Effect;
use super::process::{BodyProcess, MemoryFiles};
use super::replies::is_restart;
use super::state::{NO_CHILD, PendingClone, ThreadState, TrapWait};
use super::thread::Thread;
use super::{Guest, low_u32, state_after_resume};
use crate::protocol::{Attempt, FromBody};
use crate::syscall::marshal::{Memory, Request};
use crate::syscall::vocabulary::CloneFlags;

/// The state that clones in progress need beyond that of their threads.
#[derive(Debug, Default)]
pub(super) struct Clones {
    /// New tasks whose first stop was reported before their parent's clone event.
    pub(super) early_stops: HashSet<LocalPid>,
    /// Processes whose deputy exited before home's reply to their clone arrived.
    pub(super) exited_early: HashSet<HomePid>,
    /// The number of local clones so far, which selects the area for the next one's arguments.
    count: u64,
}

impl Clones {
    /// Handles home's reply, which is the ID of the new task or the pidfd for it, and then starts the local clone.
    pub(super) fn on_clone_reply(
        &mut self,
        bodies: &mut Bodies,
        tid: HomePid,
        task: Stopped,
        pending_clone: PendingClone,
        result: i64,
    ) -> ThreadState {
        let child = match (pending_clone.tid, pending_clone.pidfd) {
            (NO_CHILD, pidfd) => {
                let Ok(child) = u32::try_from(result).map(HomePid::new) else {
                    return skip_call(task, &pending_clone.registers, result);
                };
                if pidfd.is_some() {
                    return request_pidfd(bodies, tid, task, PendingClone { tid: child, ..pending_clone });
                }
                child
            }
            // A signal interrupted the request.
            _ if is_restart(result) => return request_pidfd(bodies, tid, task, pending_clone),
            (child, pidfd) => {
                let Some(process) = bodies.process_of(tid) else { return ThreadState::Lost };
                let number = i32::try_from(result.max(-1)).unwrap_or(-1).to_le_bytes();
                if pidfd.is_some_and(|at| MemoryView::new(process).write(at, &number).is_err()) {
                    tracing::warn!(?child, "cannot write the child's pidfd to the program's memory");
                }
                child
            }
        };
        self.count += 1;
        let at = clone_args_area(bodies).start + self.count % AREAS * AREA_BYTES;
        let flags = pending_clone.flags | if is_thread(pending_clone.flags) { 0 } else { CLONE_PARENT };
        let words: [u64; 11] = [
            flags,
            0,
            pending_clone.child_tid,
            pending_clone.parent_tid,
            0,
            pending_clone.stack,
            pending_clone.stack_size,
            pending_clone.tls,
            at + CLONE_ARGS_BYTES,
            1,
            0,
        ];
        let mut area = words.map(u64::to_le_bytes).concat();
        area.extend_from_slice(&child.get().to_le_bytes());
        let Some(process) = bodies.process_of(tid) else { return ThreadState::Lost };
        if process.files.memory.write_all_at(&area, at).is_err() {
            return ThreadState::Lost;
        }
        let entered = Registers {
            orig_rax: libc::SYS_clone3.cast_unsigned(),
            rax: libc::SYS_clone3.cast_unsigned(),
            rdi: at,
            rsi: CLONE_ARGS_BYTES,
            ..pending_clone.registers
        };
        if task.set_registers(&entered).is_err() {
            return ThreadState::Lost;
        }
        if let Some(thread) = bodies.threads.get_mut(&tid) {
            thread.pending_clone = Some(PendingClone { tid: child, ..pending_clone });
        }
        // Run to the syscall-exit-stop, which comes without a clone event if the local clone fails.
        state_after_resume(task.resume(Resume::Syscall, 0))
    }
}

impl Guest {
    /// Handles a thread that is stopped before `clone`, `clone3`, `fork` or `vfork`.
    pub(super) fn start_clone(
        &mut self,
        tid: HomePid,
        task: Stopped,
        registers: &Registers,
        flags: CloneFlags,
    ) -> ThreadState {
        let granted = self.bodies.threads.get(&tid).is_some_and(|thread| thread.pending_clone.is_some());
        if granted && clone_args_area(&self.bodies).contains(&registers.rdi) {
            // A signal arrived between home's clone and the local one, so the kernel restarted the call. Home's part is
            // already done.
            return state_after_resume(task.resume(Resume::Syscall, 0));
        }
        let Some(process) = self.bodies.process_of(tid) else { return ThreadState::Lost };
        let (pending_clone, exit_signal) = match decode_clone(registers, flags, &MemoryView::new(process)) {
            Ok(request) => request,
            Err(errno) => {
                if errno == libc::ENOSYS {
                    return come_home_for_trap(
                        &mut self.bodies,
                        tid,
                        task,
                        registers,
                        ("clone with new namespaces", errno),
                    );
                }
                return skip_call(task, registers, -i64::from(errno));
            }
        };
        // The two processes would have to share an address space at home too, which deputies cannot do.
        if self.bodies.terms.allows_coming_home
            && pending_clone.flags & (CLONE_VM | CLONE_VFORK) == CLONE_VM
            && !is_thread(pending_clone.flags)
        {
            return come_home_for_trap(
                &mut self.bodies,
                tid,
                task,
                registers,
                ("clone with CLONE_VM", libc::ENOSYS),
            );
        }
        let Some(seq) = self.bodies.next_seq(tid) else { return ThreadState::Lost };
        if !self.bodies.has_clone_in_progress() {
            // No clone is in progress, so these entries are stale, and their PIDs may have been reused.
            self.clones.exited_early.clear();
        }
        self.send_task_change(
            tid,
            FromBody::Spawn { seq, flags: pending_clone.flags, exit_signal },
            Bytes::new(),
        );
        ThreadState::Trapped(task, TrapWait::Clone(Box::new(pending_clone)))
    }

    /// Handles a failed local clone: the family has reached its thread limit, or memory is short. The program gets the
    /// error once home's task has been removed again.
    pub(super) fn on_clone_failed(&mut self, tid: HomePid, task: Stopped) -> ThreadState {
        let Ok(registers) = task.registers() else { return ThreadState::Lost };
        let Some(thread) = self.bodies.threads.get_mut(&tid) else { return ThreadState::Lost };
        // With a restart code, a signal is delivered first and the kernel then restarts the call.
        let pending_clone =
            if is_restart(registers.rax.cast_signed()) { None } else { thread.pending_clone.take() };
        let Some(pending_clone) = pending_clone else {
            return state_after_resume(task.resume(Resume::Cont, 0));
        };
        let (rdi, rsi) = (pending_clone.registers.rdi, pending_clone.registers.rsi);
        if task.set_registers(&Registers { rdi, rsi, ..registers }).is_err() {
            return ThreadState::Lost;
        }
        let (child, pid) = (pending_clone.tid, thread.pid);
        tracing::warn!(
            ?child,
            result = registers.rax.cast_signed(),
            "cannot create a thread or process on this guest: task limit reached or out of memory"
        );
        if is_thread(pending_clone.flags) {
            self.send_only_message(pid, child, FromBody::ThreadExit(0));
            return state_after_resume(task.resume(Resume::Cont, 0));
        }
        thread.seq += 1;
        let seq = thread.seq;
        self.send_only_message(child, child, FromBody::ProcessExit(0));
        // Reap the child, so that the program never sees it. A SIGCHLD handler may be faster and find an unknown child.
        let args = [child.get().into(), 0, libc::__WALL.unsigned_abs().into(), 0, 0, 0];
        let request = Request::plain(libc::SYS_wait4, args);
        self.bodies.outbox.send(tid, FromBody::Call { seq, request, attempt: Attempt::First }, Bytes::new());
        ThreadState::Trapped(task, TrapWait::FailedClone)
    }

    /// Sends the one and only message of a task that exists at home but not on this guest.
    fn send_only_message(&mut self, pid: HomePid, tid: HomePid, message: FromBody) {
        self.bodies.outbox.push(Effect::Attach { pid, tid });
        self.send_task_change(tid, message, Bytes::new());
        self.bodies.outbox.push(Effect::ThreadExited { tid });
    }

    /// Handles the ptrace event of a successful local clone.
    pub(super) fn on_cloned(&mut self, tid: HomePid, task: Stopped) -> ThreadState {
        let Some(thread) = self.bodies.threads.get_mut(&tid) else { return ThreadState::Lost };
        let Some(pending_clone) = thread.pending_clone.take() else {
            return state_after_resume(task.resume(Resume::Cont, 0));
        };
        let (Ok(outer_tid), Ok(registers)) =
            (task.event_message().map(low_u32).map(LocalPid::new), task.registers())
        else {
            return ThreadState::Lost;
        };
        let pid = thread.pid;
        thread.vfork_child = (pending_clone.flags & CLONE_VFORK != 0).then_some(pending_clone.tid);
        let original_args = (pending_clone.registers.rdi, pending_clone.registers.rsi);
        let restored = Registers { rdi: original_args.0, rsi: original_args.1, ..registers };
        if task.set_registers(&restored).is_err() {
            return ThreadState::Lost;
        }
        let child_pid = if is_thread(pending_clone.flags) { pid } else { pending_clone.tid };
        if child_pid != pid {
            // Drop the account of an earlier process with this PID that was never waited for.
            self.accounts.closed.remove(&child_pid);
            self.handlers.observe(&mut self.bodies, tid, FamilyEvent::Forked { child: child_pid });
            self.add_child_process(pid, child_pid, outer_tid, pending_clone.flags);
        }
        let mut child = Thread::new(child_pid, outer_tid, 0, ThreadState::New(Running::attached(outer_tid)));
        child.first_registers = Some(original_args);
        self.bodies.threads.insert(pending_clone.tid, child);
        self.bodies.tid_by_outer_tid.insert(outer_tid, pending_clone.tid);
        self.bodies.outbox.push(Effect::Attach { pid: child_pid, tid: pending_clone.tid });
        if self.clones.early_stops.remove(&outer_tid) {
            let next =
                on_first_stop(&mut self.bodies, pending_clone.tid, Running::attached(outer_tid).stopped());
            self.bodies.set_state(pending_clone.tid, next);
        }
        state_after_resume(task.resume(Resume::Cont, 0))
    }

    fn add_child_process(&mut self, parent: HomePid, pid: HomePid, outer_pid: LocalPid, flags: u64) {
        // The kernel queued the userfaultfd fork event before it completed the fork.
        self.handle_uffd_events(parent);
        let Some(process) = self.bodies.processes.get_mut(&parent) else { return };
        let own_memory = flags & CLONE_VM == 0;
        let uffd_events = match process.forked_uffd.take().filter(|_| own_memory).map(UffdEvents::new) {
            Some(Ok(uffd_events)) => Arc::new(uffd_events),
            Some(Err(error)) => {
                return tracing::error!(?pid, %error, "cannot handle the page faults of a new process");
            }
            None => Arc::clone(&process.uffd_events),
        };
        let memory = OpenOptions::new().read(true).write(true).open(format!("/proc/{outer_pid}/mem"));
        let pidfd = machine::sys::pidfd::open(outer_pid);
        let (Ok(memory), Ok(pidfd)) = (memory, pidfd) else { return };
        let child = BodyProcess {
            outer_pid,
            pidfd: Rc::new(pidfd),
            files: MemoryFiles::new(memory),
            mappings: process.mappings.forked(),
            uffd_events: Arc::clone(&uffd_events),
            vdso: process.vdso.clone(),
            special: process.special.clone(),
            shared: process.shared.clone(),
            listener: Rc::clone(&process.listener),
            ignored_trap: process.ignored_trap,
            shares_parent_memory: !own_memory,
            account: CpuAccount::default(),
            write_history: if own_memory {
                process.write_history.forked()
            } else {
                process.write_history.clone()
            },
            forked_uffd: None,
            is_exiting: false,
        };
        if own_memory {
            self.bodies.outbox.push(Effect::Serve { pid, uffd_events });
        }
        self.bodies.processes.insert(pid, child);
        if self.clones.exited_early.remove(&pid) {
            self.kill_process(pid);
        }
    }
}

/// Requests a pidfd for the child that home has created.
fn request_pidfd(
    bodies: &mut Bodies,
    tid: HomePid,
    task: Stopped,
    pending_clone: PendingClone,
) -> ThreadState {
    let Some(seq) = bodies.next_seq(tid) else { return ThreadState::Lost };
    let request = Request::plain(libc::SYS_pidfd_open, [pending_clone.tid.get().into(), 0, 0, 0, 0, 0]);
    bodies.outbox.send(tid, FromBody::Call { seq, request, attempt: Attempt::First }, Bytes::new());
    ThreadState::Trapped(task, TrapWait::Clone(Box::new(pending_clone)))
}

/// Handles the first stop of a new task.
pub(super) fn on_first_stop(bodies: &mut Bodies, tid: HomePid, task: Stopped) -> ThreadState {
    let Some(thread) = bodies.threads.get_mut(&tid) else { return ThreadState::Lost };
    if let Some((rdi, rsi)) = thread.first_registers.take() {
        let set =
            task.registers().and_then(|registers| task.set_registers(&Registers { rdi, rsi, ..registers }));
        if set.is_err() {
            return ThreadState::Lost;
        }
    }
    state_after_resume(task.resume(Resume::Cont, 0))
}

/// Returns the scratch range that holds the `clone_args` of clones that home has granted.
fn clone_args_area(bodies: &Bodies) -> Range<u64> {
    let start = bodies.reserved_region.scratch() + CLONE_ARGS_OFFSET;
    start..start + AREAS * AREA_BYTES
}

/// Offset of the clone arguments in the scratch memory, after the part that is used to build a body.
const CLONE_ARGS_OFFSET: u64 = 0x8000;
const AREA_BYTES: u64 = 128;
const AREAS: u64 = 128;
const CLONE_ARGS_BYTES: u64 = 88;
