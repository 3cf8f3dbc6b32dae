//! Handles the ptrace events of body threads and the resulting state transitions.

use bytes::Bytes;
use machine::pid::{HomePid, LocalPid};
use machine::sys::ptrace::Resume;
use machine::sys::wait::Event;
use migration::process::tracee::Stopped;

use super::bodies::Bodies;
use super::calls::reissue_unread;
use super::come_home::{come_home_for_trap, try_come_home, wait_for_home};
use super::handlers::FamilyEvent;
use super::ignored_trap::correct_former_trap;
use super::mapping::{map_file, on_local_mmap_exit};
use super::outbox::Effect;
use super::read_only::make_writable;
use super::signals::{after_interrupt, on_handler_entry, on_sigreturn};
use super::spawn::on_first_stop;
use super::state::ThreadState;
use super::unmapping::unmap;
use super::{Guest, low_i32, state_after_resume};
use crate::protocol::FromBody;
use crate::syscall::row;
use crate::syscall::vocabulary::{Class, Special};

impl Guest {
    /// Handles a wait event of a task that the warden traces.
    pub fn wait_event(&mut self, outer_tid: LocalPid, event: Event) {
        if event.is_terminated() {
            self.on_task_exit(outer_tid, event);
            return;
        }
        let Some(&tid) = self.bodies.tid_by_outer_tid.get(&outer_tid) else {
            self.clones.early_stops.insert(outer_tid);
            return;
        };
        let Some(thread) = self.bodies.threads.get_mut(&tid) else { return };
        let state = std::mem::replace(&mut thread.state, ThreadState::Lost);
        let next = match state {
            ThreadState::Running(task) => self.on_stop_while_running(tid, task.stopped(), event),
            ThreadState::Stepping(task, stepping) => {
                self.on_step_event(tid, task.stopped(), event, *stepping)
            }
            // The stop that was requested together with a response arrives while that response is still in flight.
            ThreadState::Waiting(task, _) => self.on_stop(tid, task.stopped(), event),
            ThreadState::Mapping(task, args) => {
                on_local_mmap_exit(&mut self.bodies, tid, task.stopped(), args, event)
            }
            ThreadState::InGetrusage(task) => self.on_getrusage_exit(tid, task.stopped(), event),
            ThreadState::EnteringHandler(task, mask) => on_handler_entry(task.stopped(), mask),
            ThreadState::New(task) => on_first_stop(&mut self.bodies, tid, task.stopped()),
            other => other,
        };
        if let Some(thread) = self.bodies.threads.get_mut(&tid) {
            thread.state = next;
        }
    }

    pub(super) fn on_stop(&mut self, tid: HomePid, task: Stopped, event: Event) -> ThreadState {
        correct_former_trap(&mut self.bodies, tid, &task);
        if matches!(event, Event::Signal(_) | Event::Stop(_))
            && reissue_unread(&mut self.bodies, tid, &task).is_err()
        {
            return ThreadState::Lost;
        }
        if self.freeze.is_active {
            return self.hold_for_freeze(tid, task, event);
        }
        match event {
            Event::Seccomp => self.on_seccomp_stop(tid, task),
            Event::Signal(number) => self.deliver(tid, task, number),
            Event::Stop(number) if number != libc::SIGTRAP => {
                state_after_resume(task.resume(Resume::Listen, 0))
            }
            Event::Stop(_) => after_interrupt(&mut self.bodies, tid, task),
            Event::Clone | Event::Fork | Event::Vfork => self.on_cloned(tid, task),
            Event::Syscall => self.on_clone_failed(tid, task),
            _ => state_after_resume(task.resume(Resume::Cont, 0)),
        }
    }

    /// Handles a seccomp stop before a call that changes processes or mappings.
    fn on_seccomp_stop(&mut self, tid: HomePid, task: Stopped) -> ThreadState {
        let Ok(registers) = task.registers() else { return ThreadState::Lost };
        if self.crashes.has_crashed(&self.bodies, tid) {
            return wait_for_home(task, &registers);
        }
        let row = u32::try_from(registers.orig_rax).ok().and_then(row);
        let special = match row.map(|row| (row.name, row.class)) {
            Some((_, Class::Special(special))) => special,
            Some((name, Class::ComesHome(errno))) => {
                return come_home_for_trap(&mut self.bodies, tid, task, &registers, (name, errno));
            }
            Some(("mprotect", _)) => return make_writable(&mut self.bodies, tid, task, &registers),
            _ => return state_after_resume(task.resume(Resume::Cont, 0)),
        };
        match special {
            Special::Mmap => map_file(&mut self.bodies, tid, task, &registers),
            Special::Munmap => unmap(&mut self.bodies, tid, task, &registers),
            Special::Clone(flags) => self.start_clone(tid, task, &registers, flags),
            Special::Exec => self.forward_exec(tid, task, &registers),
            Special::Rusage => {
                task.resume(Resume::Syscall, 0).map_or(ThreadState::Lost, ThreadState::InGetrusage)
            }
            Special::SigReturn => on_sigreturn(&mut self.bodies, tid, task, &registers),
            // An exited leader keeps the process's PID and /proc entries, but a process without its leader cannot be
            // rebuilt elsewhere.
            Special::Exit
                if is_leader_with_other_threads(&self.bodies, tid)
                    && try_come_home(&mut self.bodies, tid, "the end of its first thread") =>
            {
                wait_for_home(task, &registers)
            }
            Special::Exit => {
                self.send_task_change(tid, FromBody::ThreadExit(low_i32(registers.rdi)), Bytes::new());
                state_after_resume(task.resume(Resume::Cont, 0))
            }
            Special::ExitGroup => {
                if let Some(pid) = self.bodies.threads.get(&tid).map(|thread| thread.pid) {
                    self.accounts.close_account(&self.bodies, pid);
                    self.bodies.processes.entry(pid).and_modify(|process| process.is_exiting = true);
                }
                self.send_task_change(tid, FromBody::ProcessExit(low_i32(registers.rdi)), Bytes::new());
                state_after_resume(task.resume(Resume::Cont, 0))
            }
            _ => state_after_resume(task.resume(Resume::Cont, 0)),
        }
    }

    fn on_task_exit(&mut self, outer_tid: LocalPid, event: Event) {
        self.clones.early_stops.remove(&outer_tid);
        self.accounts.add_exited(outer_tid);
        let Some(tid) = self.bodies.tid_by_outer_tid.remove(&outer_tid) else { return };
        tracing::debug!(?tid, ?event, "a body thread exited");
        let Some(thread) = self.bodies.threads.get(&tid) else { return };
        let pid = thread.pid;
        let Some(process) = self.bodies.processes.get(&pid) else { return };
        if process.outer_pid != outer_tid {
            return self.remove_thread(tid);
        }
        if let Event::Killed(number) = event
            && !process.is_exiting
        {
            self.send_task_change(tid, FromBody::ProcessKilled(number), Bytes::new());
        }
        self.bodies.processes.remove(&pid);
        self.crashes.by_pid.remove(&pid);
        let exited = self.bodies.threads.iter().filter(|(_, thread)| thread.pid == pid);
        for tid in exited.map(|(tid, _)| *tid).collect::<Vec<_>>() {
            self.remove_thread(tid);
        }
        for vfork_parent in self.bodies.threads.values_mut().filter(|thread| thread.vfork_child == Some(pid))
        {
            vfork_parent.vfork_child = None;
        }
        self.bodies.tid_by_outer_tid.retain(|_, tid| self.bodies.threads.contains_key(tid));
        self.bodies.outbox.push(Effect::ProcessExited { pid });
    }

    fn remove_thread(&mut self, tid: HomePid) {
        self.bodies.threads.remove(&tid);
        self.handlers.observe(&mut self.bodies, tid, FamilyEvent::ThreadExited);
        self.bodies.outbox.push(Effect::ThreadExited { tid });
    }
}

/// Returns whether this is the leader of a process that has other threads.
fn is_leader_with_other_threads(bodies: &Bodies, tid: HomePid) -> bool {
    bodies.threads.get(&tid).is_some_and(|thread| thread.pid == tid && bodies.thread_count(tid) > 1)
}
