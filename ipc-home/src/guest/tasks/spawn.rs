//! Creates threads and processes. Home first creates the shadow task and so assigns the ID; the guest then creates the
//! body task with the same ID.

use std::collections::HashSet;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::rc::Rc;
use std::sync::Arc;

use machine::pid::{HomePid, LocalPid};
use machine::sys::ptrace::{Registers, ResumeMode};
use migration::process::memory::open_memory;
use migration::process::tracee::{Running, Stopped};
use migration::travel::uffd_events::UffdEvents;
use migration::travel::usage::PastUsage;
use syscalls::abi::low_u32;

use super::bodies::Bodies;
use super::clone::{CLONE_PARENT, CLONE_VFORK, CLONE_VM, decode_clone, is_thread};
use super::process::{BodyProcess, MemoryFiles};
use super::state::{NO_CHILD, NextState, PendingClone, StopWait, ThreadLost, ThreadState};
use super::thread::Thread;
use crate::guest::GuestFamily;
use crate::guest::calls::come_home::come_home_for_trap;
use crate::guest::calls::replies::is_restart;
use crate::guest::calls::trap::{Trap, resume};
use crate::guest::handlers::FamilyEvent;
use crate::guest::home_shared::calls::{self as home_shared_calls, clone_uses_home_shared};
use crate::guest::uplink::Effect;
use crate::protocol::{CallAttempt, FromBody};
use crate::syscall::marshal::{Memory, Request};
use crate::syscall::vocabulary::CloneFlags;

/// The state that clones in progress need beyond that of their threads.
#[derive(Debug, Default)]
pub(crate) struct CloneTracker {
    /// New tasks whose first stop was reported before their parent's clone event.
    pub(crate) stopped_before_event: HashSet<LocalPid>,
    /// The number of clones on this guest so far, which selects where in scratch memory the next one's `clone_args` go.
    count: u64,
}

impl CloneTracker {
    /// Handles home's reply to a clone, which is the ID of the new task or its pidfd, and then starts the local clone.
    pub(crate) fn on_clone_reply(
        &mut self,
        bodies: &mut Bodies,
        trap: Trap,
        mut clone: PendingClone,
        result: i64,
    ) -> NextState {
        let tid = trap.tid;
        if clone.tid == NO_CHILD {
            let Ok(child) = u32::try_from(result) else {
                return Trap { registers: clone.registers, ..trap }.skip_call(result);
            };
            clone.tid = HomePid::new(child);
            if clone.pidfd.is_some() {
                return request_pidfd(bodies, trap, clone);
            }
        } else if is_restart(result) {
            // A signal interrupted the request.
            return request_pidfd(bodies, trap, clone);
        } else {
            let view = bodies.memory_of(tid).ok_or(ThreadLost)?;
            let number = i32::try_from(result.max(-1)).unwrap_or(-1).to_le_bytes();
            if clone.pidfd.is_some_and(|at| view.write(at, &number).is_err()) {
                tracing::warn!(child = ?clone.tid, "cannot write the child's pidfd to the program's memory");
            }
        }
        self.count += 1;
        let at = clone_args_area(bodies).start + self.count % CLONE_ARGS_SLOTS * CLONE_ARGS_STRIDE;
        let PendingClone { child_tid, parent_tid, stack, stack_size, tls, .. } = clone;
        let flags = clone.flags | if is_thread(clone.flags) { 0 } else { CLONE_PARENT };
        // `struct clone_args`, followed by its `set_tid` array of one ID.
        let set_tid = at + CLONE_ARGS_BYTES;
        let words = [flags, 0, child_tid, parent_tid, 0, stack, stack_size, tls, set_tid, 1, 0];
        let mut area = words.map(u64::to_le_bytes).concat();
        area.extend_from_slice(&clone.tid.get().to_le_bytes());
        let process = bodies.process_of(tid).ok_or(ThreadLost)?;
        process.files.memory.write_all_at(&area, at).map_err(|_| ThreadLost)?;
        let nr = libc::SYS_clone3.cast_unsigned();
        let entered = Registers { orig_rax: nr, rax: nr, rdi: at, rsi: CLONE_ARGS_BYTES, ..clone.registers };
        trap.task.set_registers(&entered)?;
        bodies.thread_mut(tid)?.pending_clone = Some(clone);
        // Run to the syscall-exit-stop, which comes without a clone event if the local clone fails.
        Ok(ThreadState::Running(trap.task.resume(ResumeMode::Syscall, 0)?))
    }
}

impl GuestFamily {
    /// Handles the ptrace event of a successful local clone.
    pub(crate) fn on_cloned(&mut self, tid: HomePid, task: Stopped) -> NextState {
        let thread = self.bodies.thread_mut(tid)?;
        let Some(clone) = thread.pending_clone.take() else { return resume(task, 0) };
        let (outer_tid, registers) = (LocalPid::new(low_u32(task.event_message()?)), task.registers()?);
        let pid = thread.pid;
        thread.vfork_child = (clone.flags & CLONE_VFORK != 0).then_some(clone.tid);
        let Registers { rdi, rsi, .. } = clone.registers;
        task.set_registers(&Registers { rdi, rsi, ..registers })?;
        let child_pid = if is_thread(clone.flags) { pid } else { clone.tid };
        if child_pid != pid {
            // Drop the account of an earlier process with this PID that was never waited for.
            self.bodies.cpu_accounts.unreaped.remove(&child_pid);
            self.handlers.observe(&mut self.bodies, tid, FamilyEvent::Forked { child: child_pid });
            // The kernel queued the userfaultfd fork event before it completed the fork.
            self.pager.handle_uffd_events(&mut self.bodies, pid);
            add_child_process(&mut self.bodies, pid, child_pid, outer_tid, clone.flags);
        }
        if !self.bodies.is_forking(tid)
            && let Some(process) = self.bodies.processes.get_mut(&pid)
        {
            process.home_mappings.home_shared_removed_in_fork.clear();
        }
        let mut child = Thread::new(child_pid, outer_tid, ThreadState::New(Running::attached(outer_tid)));
        child.saved_clone_args = Some((rdi, rsi));
        self.bodies.threads.insert(clone.tid, child);
        self.bodies.home_tids.insert(outer_tid, clone.tid);
        self.bodies.uplink.open_stream(child_pid, clone.tid);
        if self.clones.stopped_before_event.remove(&outer_tid) {
            let next = on_first_stop(&mut self.bodies, clone.tid, Running::attached(outer_tid).stopped());
            self.bodies.set_state(clone.tid, next);
        }
        resume(task, 0)
    }
}

/// Handles a thread that is stopped before `clone`, `clone3`, `fork` or `vfork`.
pub(crate) fn start_clone(bodies: &mut Bodies, trap: Trap, flags: CloneFlags) -> NextState {
    let tid = trap.tid;
    let is_granted = bodies.thread_mut(tid)?.pending_clone.is_some();
    if is_granted && clone_args_area(bodies).contains(&trap.registers.rdi) {
        // A signal arrived between home's clone and the local one, so the kernel restarted the call. Home's part is
        // already done.
        return Ok(ThreadState::Running(trap.task.resume(ResumeMode::Syscall, 0)?));
    }
    let view = bodies.memory_of(tid).ok_or(ThreadLost)?;
    let (clone, exit_signal) = match decode_clone(&trap.registers, flags, &view) {
        Ok(decoded) => decoded,
        Err(libc::ENOSYS) => {
            return come_home_for_trap(bodies, trap, ("clone with new namespaces", libc::ENOSYS));
        }
        Err(errno) => return trap.skip_call(-i64::from(errno)),
    };
    if bodies.process_of(tid).is_some_and(|process| clone_uses_home_shared(process, &clone)) {
        return home_shared_calls::come_home(bodies, trap);
    }
    // The two processes would have to share an address space at home too, which deputies cannot do.
    let shares_memory = clone.flags & (CLONE_VM | CLONE_VFORK) == CLONE_VM && !is_thread(clone.flags);
    if bodies.permissions.allows_coming_home && shares_memory {
        return come_home_for_trap(bodies, trap, ("clone with CLONE_VM", libc::ENOSYS));
    }
    let seq = bodies.next_seq(tid)?;
    if !bodies.has_clone_in_progress() {
        // No clone is in progress, so these entries are stale, and their PIDs may have been reused.
        bodies.exited_before_reply.clear();
    }
    let message = FromBody::CloneTask { seq, flags: clone.flags, exit_signal };
    bodies.uplink.send(tid, message);
    trap.wait_for(StopWait::Clone(Box::new(clone)))
}

/// Handles a failed local clone: the family has reached its thread limit, or memory is short. The program gets the
/// error once home's task has been removed again.
pub(crate) fn on_clone_failed(bodies: &mut Bodies, trap: Trap) -> NextState {
    let (thread, result) = (bodies.thread_mut(trap.tid)?, trap.registers.rax.cast_signed());
    // With a restart code, a signal is delivered first and the kernel then restarts the call.
    let Some(clone) = thread.pending_clone.take_if(|_| !is_restart(result)) else { return trap.resume() };
    let Registers { rdi, rsi, .. } = clone.registers;
    trap.task.set_registers(&Registers { rdi, rsi, ..trap.registers })?;
    let (child, pid) = (clone.tid, thread.pid);
    tracing::warn!(
        ?child,
        result,
        "cannot create a thread or process on this guest: task limit reached or out of memory"
    );
    if is_thread(clone.flags) {
        end_shadow_thread(bodies, pid, child, FromBody::ThreadExit(0));
        return trap.resume();
    }
    end_shadow_thread(bodies, child, child, FromBody::ProcessExit(0));
    // Reap the child, so that the program never sees it. A SIGCHLD handler may be faster and find an unknown child.
    let args = [child.get().into(), 0, libc::__WALL.unsigned_abs().into(), 0, 0, 0];
    let request = Request::without_pointers(libc::SYS_wait4, args);
    call_at_home(bodies, trap, request, StopWait::FailedClone)
}

/// Ends a thread or process that exists at home but not on this guest. The exit `message` is the only one on its
/// stream.
fn end_shadow_thread(bodies: &mut Bodies, pid: HomePid, tid: HomePid, message: FromBody) {
    bodies.uplink.open_stream(pid, tid);
    bodies.uplink.send(tid, message);
    bodies.uplink.close_stream(tid);
}

fn add_child_process(bodies: &mut Bodies, parent: HomePid, pid: HomePid, outer_pid: LocalPid, flags: u64) {
    let Some(process) = bodies.processes.get_mut(&parent) else { return };
    let own_memory = flags & CLONE_VM == 0;
    let uffd_events = match process.child_uffd.take().filter(|_| own_memory).map(UffdEvents::new) {
        Some(Ok(uffd_events)) => Arc::new(uffd_events),
        Some(Err(error)) => {
            return tracing::error!(?pid, %error, "cannot handle the page faults of a new process");
        }
        None => Arc::clone(&process.uffd_events),
    };
    let memory = open_memory(outer_pid);
    let pidfd = machine::sys::pidfd::open(outer_pid);
    let (Ok(memory), Ok(pidfd)) = (memory, pidfd) else { return };
    let history = &process.write_history;
    let child = BodyProcess {
        outer_pid,
        pidfd: Rc::new(pidfd),
        files: MemoryFiles::new(memory),
        home_mappings: process.home_mappings.for_child(parent, outer_pid),
        uffd_events: Arc::clone(&uffd_events),
        vdso: process.vdso.clone(),
        special_vmas: process.special_vmas.clone(),
        shared: process.shared.clone(),
        listener: Rc::clone(&process.listener),
        ignored_sigtrap: process.ignored_sigtrap,
        shares_parent_memory: !own_memory,
        cpu_account: PastUsage::default(),
        write_history: if own_memory { history.fork() } else { history.clone() },
        child_uffd: None,
        is_exiting: false,
        is_reported_killed: false,
    };
    if own_memory {
        bodies.uplink.request(Effect::WatchUffd { pid, uffd_events });
    }
    bodies.processes.insert(pid, child);
    if bodies.exited_before_reply.remove(&pid) {
        bodies.kill_process(pid);
    }
}

/// Requests a pidfd for the child that home has created.
fn request_pidfd(bodies: &mut Bodies, trap: Trap, clone: PendingClone) -> NextState {
    let request = Request::without_pointers(libc::SYS_pidfd_open, [clone.tid.get().into(), 0, 0, 0, 0, 0]);
    call_at_home(bodies, trap, request, StopWait::Clone(Box::new(clone)))
}

/// Makes the shadow thread execute a system call that a clone needs, and keeps the thread stopped until the reply.
fn call_at_home(bodies: &mut Bodies, trap: Trap, request: Request, awaited: StopWait) -> NextState {
    let seq = bodies.next_seq(trap.tid)?;
    bodies.uplink.send(trap.tid, FromBody::Call { seq, request, attempt: CallAttempt::First, wants: None });
    trap.wait_for(awaited)
}

/// Handles the first ptrace stop of a new thread or process, by restoring the registers that the local clone changed.
pub(crate) fn on_first_stop(bodies: &mut Bodies, tid: HomePid, task: Stopped) -> NextState {
    if let Some((rdi, rsi)) = bodies.thread_mut(tid)?.saved_clone_args.take() {
        task.set_registers(&Registers { rdi, rsi, ..task.registers()? })?;
    }
    resume(task, 0)
}

/// Returns the range of the reserved region where the warden writes the `clone_args` for clones that home has already
/// performed.
fn clone_args_area(bodies: &Bodies) -> Range<u64> {
    let start = bodies.reserved_region.scratch_address() + CLONE_ARGS_OFFSET;
    start..start + CLONE_ARGS_SLOTS * CLONE_ARGS_STRIDE
}

/// Offset of the clone arguments in the scratch memory, after the part that is used to build a body.
const CLONE_ARGS_OFFSET: u64 = 0x8000;
const CLONE_ARGS_STRIDE: u64 = 128;
const CLONE_ARGS_SLOTS: u64 = 128;
const CLONE_ARGS_BYTES: u64 = 88;
