//! Handles the ptrace events of body threads and the resulting state transitions.

use bytes::Bytes;
use machine::sys::ptrace::Resume;
use machine::sys::wait::Event;
use migration::process::tracee::Stopped;

use super::come_home::wait_for_home;
use super::effect::Effect;
use super::state::ThreadState;
use super::{Guest, low_i32, state_after_resume};
use crate::protocol::FromBody;
use crate::syscall::row;
use crate::syscall::vocabulary::{Class, Special};

impl Guest {
    /// Handles a wait event of a task that the warden traces.
    pub fn wait_event(&mut self, outer_tid: u32, event: Event) {
        if event.is_terminated() {
            self.on_task_exit(outer_tid, event);
            return;
        }
        let Some(&tid) = self.tid_by_outer_tid.get(&outer_tid) else {
            self.early_stops.insert(outer_tid);
            return;
        };
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        let state = std::mem::replace(&mut thread.state, ThreadState::Lost);
        let next = match state {
            ThreadState::Running(task) => self.on_stop_while_running(tid, task.stopped(), event),
            ThreadState::Stepping(task, stepping) => {
                self.on_step_event(tid, task.stopped(), event, *stepping)
            }
            // The stop that was requested together with a response arrives while that response is still in flight.
            ThreadState::Waiting(task, _) => self.on_stop(tid, task.stopped(), event),
            ThreadState::Mapping(task, args) => self.on_local_mmap_exit(tid, task.stopped(), args, event),
            ThreadState::InGetrusage(task) => self.on_getrusage_exit(tid, task.stopped(), event),
            ThreadState::EnteringHandler(task, mask) => self.on_handler_entry(task.stopped(), mask, event),
            ThreadState::New(task) => self.on_first_stop(tid, task.stopped()),
            other => other,
        };
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.state = next;
        }
    }

    pub(super) fn on_stop(&mut self, tid: u32, task: Stopped, event: Event) -> ThreadState {
        self.correct_former_trap(tid, &task);
        if matches!(event, Event::Signal(_) | Event::Stop(_)) && self.reissue_unread(tid, &task).is_err() {
            return ThreadState::Lost;
        }
        if self.freezing {
            return self.hold_for_freeze(tid, task, event);
        }
        match event {
            Event::Seccomp => self.on_seccomp_stop(tid, task),
            Event::Signal(number) => self.deliver(tid, task, number),
            Event::Stop(number) if number != libc::SIGTRAP => {
                state_after_resume(task.resume(Resume::Listen, 0))
            }
            Event::Stop(_) => self.after_interrupt(tid, task),
            Event::Clone | Event::Fork | Event::Vfork => self.on_cloned(tid, task),
            Event::Syscall => self.on_clone_failed(tid, task),
            _ => state_after_resume(task.resume(Resume::Cont, 0)),
        }
    }

    /// Handles a seccomp stop before a call that changes processes or mappings.
    fn on_seccomp_stop(&mut self, tid: u32, task: Stopped) -> ThreadState {
        let Ok(registers) = task.registers() else { return ThreadState::Lost };
        if self.has_crashed(tid) {
            return wait_for_home(task, &registers);
        }
        let row = u32::try_from(registers.orig_rax).ok().and_then(row);
        let special = match row.map(|row| (row.name, row.class)) {
            Some((_, Class::Special(special))) => special,
            Some((name, Class::ComesHome(errno))) => {
                return self.come_home_for_trap(tid, task, &registers, (name, errno));
            }
            Some(("mprotect", _)) => return self.make_writable(tid, task, &registers),
            _ => return state_after_resume(task.resume(Resume::Cont, 0)),
        };
        match special {
            Special::Mmap => self.map_file(tid, task, &registers),
            Special::Munmap => self.unmap(tid, task, &registers),
            Special::Clone(flags) => self.start_clone(tid, task, &registers, flags),
            Special::Exec => self.forward_exec(tid, task, &registers),
            Special::Rusage => {
                task.resume(Resume::Syscall, 0).map_or(ThreadState::Lost, ThreadState::InGetrusage)
            }
            Special::SigReturn => self.on_sigreturn(tid, task, &registers),
            // An exited leader keeps the process's PID and /proc entries, but a process without its leader cannot be
            // rebuilt elsewhere.
            Special::Exit
                if self.is_leader_with_other_threads(tid)
                    && self.try_come_home(tid, "the end of its first thread") =>
            {
                wait_for_home(task, &registers)
            }
            Special::Exit => {
                self.send(tid, FromBody::ThreadExit(low_i32(registers.rdi)), Bytes::new());
                state_after_resume(task.resume(Resume::Cont, 0))
            }
            Special::ExitGroup => {
                if let Some(pid) = self.threads.get(&tid).map(|thread| thread.pid) {
                    self.close_account(pid);
                    self.processes.entry(pid).and_modify(|process| process.is_exiting = true);
                    self.limits.remove(&pid);
                }
                self.send(tid, FromBody::ProcessExit(low_i32(registers.rdi)), Bytes::new());
                state_after_resume(task.resume(Resume::Cont, 0))
            }
            _ => state_after_resume(task.resume(Resume::Cont, 0)),
        }
    }

    /// Returns whether this is the leader of a process that has other threads.
    fn is_leader_with_other_threads(&self, tid: u32) -> bool {
        self.threads.get(&tid).is_some_and(|thread| thread.pid == tid && self.thread_count(tid) > 1)
    }

    fn on_task_exit(&mut self, outer_tid: u32, event: Event) {
        self.early_stops.remove(&outer_tid);
        self.cpu_time.close(outer_tid);
        let Some(tid) = self.tid_by_outer_tid.remove(&outer_tid) else { return };
        tracing::debug!(tid, ?event, "a body thread exited");
        let Some(thread) = self.threads.get(&tid) else { return };
        let pid = thread.pid;
        let Some(process) = self.processes.get(&pid) else { return };
        if process.outer_pid != outer_tid {
            self.threads.remove(&tid);
            self.effects.push_back(Effect::ThreadExited { tid });
            return;
        }
        if let Event::Killed(number) = event
            && !process.is_exiting
        {
            self.send(tid, FromBody::ProcessKilled(number), Bytes::new());
            self.limits.remove(&pid);
        }
        self.processes.remove(&pid);
        self.crashes.remove(&pid);
        let exited = self.threads.iter().filter(|(_, thread)| thread.pid == pid);
        self.effects.extend(exited.map(|(tid, _)| Effect::ThreadExited { tid: *tid }));
        self.threads.retain(|_, thread| thread.pid != pid);
        for vfork_parent in self.threads.values_mut().filter(|thread| thread.vfork_child == Some(pid)) {
            vfork_parent.vfork_child = None;
        }
        self.tid_by_outer_tid.retain(|_, tid| self.threads.contains_key(tid));
        self.effects.push_back(Effect::ProcessExited { pid });
    }
}
