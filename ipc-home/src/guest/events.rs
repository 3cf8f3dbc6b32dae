//! Handles the ptrace events of body threads and the resulting state transitions.

use bytes::Bytes;
use migration::process::tracee::Stopped;
use migration::sys::ptrace::Resume;
use migration::sys::wait::Event;

use super::effect::Effect;
use super::homeward::wait_for_home;
use super::state::Standing;
use super::{Guest, low_i32, running};
use crate::protocol::FromBody;
use crate::syscall::row;
use crate::syscall::vocabulary::{Class, Special};

impl Guest {
    /// Handles a wait event of a task that the warden traces.
    pub fn event(&mut self, outer: u32, event: Event) {
        if event.is_end() {
            self.ended(outer, event);
            return;
        }
        let Some(&tid) = self.by_outer.get(&outer) else {
            self.early.insert(outer);
            return;
        };
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        let standing = std::mem::replace(&mut thread.standing, Standing::Lost);
        let next = match standing {
            Standing::Running(task) => self.stopped_anywhere(tid, task.stopped(), event),
            Standing::Stepping(task, on) => self.stepped(tid, task.stopped(), event, *on),
            // The stop that was requested together with a response arrives while that response is still in flight.
            Standing::Waiting(task, _) => self.stopped(tid, task.stopped(), event),
            Standing::Mapping(task, args) => self.mapped_here(tid, task.stopped(), args, event),
            Standing::Counting(task) => self.counted(tid, task.stopped(), event),
            Standing::Entering(task, mask) => self.entered(task.stopped(), mask, event),
            Standing::Arriving(task) => self.arrived(tid, task.stopped()),
            other => other,
        };
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.standing = next;
        }
    }

    pub(super) fn stopped(&mut self, tid: u32, task: Stopped, event: Event) -> Standing {
        self.correct_former_trap(tid, &task);
        if matches!(event, Event::Signal(_) | Event::Stop(_)) && self.reissue_unread(tid, &task).is_err() {
            return Standing::Lost;
        }
        if self.freezing {
            return self.hold(tid, task, event);
        }
        match event {
            Event::Seccomp => self.trapped(tid, task),
            Event::Signal(number) => self.deliver(tid, task, number),
            Event::Stop(number) if number != libc::SIGTRAP => running(task.resume(Resume::Listen, 0)),
            Event::Stop(_) => self.after_interrupt(tid, task),
            Event::Clone | Event::Fork | Event::Vfork => self.born(tid, task),
            Event::Syscall => self.unborn(tid, task),
            _ => running(task.resume(Resume::Cont, 0)),
        }
    }

    /// Handles a seccomp stop before a call that changes processes or mappings.
    fn trapped(&mut self, tid: u32, task: Stopped) -> Standing {
        let Ok(registers) = task.registers() else { return Standing::Lost };
        if self.has_crashed(tid) {
            return wait_for_home(task, &registers);
        }
        let row = u32::try_from(registers.orig_rax).ok().and_then(row);
        let special = match row.map(|row| (row.name, row.class)) {
            Some((_, Class::Special(special))) => special,
            Some((name, Class::ComesHome(errno))) => {
                return self.trap_at_home(tid, task, &registers, (name, errno));
            }
            Some(("mprotect", _)) => return self.make_writable(tid, task, &registers),
            _ => return running(task.resume(Resume::Cont, 0)),
        };
        match special {
            Special::Mmap => self.map_file(tid, task, &registers),
            Special::Munmap => self.unmap(tid, task, &registers),
            Special::Clone(flags) => self.give_birth(tid, task, &registers, flags),
            Special::Exec => self.execute(tid, task, &registers),
            Special::Usage => task.resume(Resume::Syscall, 0).map_or(Standing::Lost, Standing::Counting),
            Special::SigReturn => self.returns(tid, task, &registers),
            // An exited leader keeps the process's PID and /proc entries, but a process without its leader cannot be
            // rebuilt elsewhere.
            Special::Exit
                if self.leaves_others(tid) && self.comes_home(tid, "the end of its first thread") =>
            {
                wait_for_home(task, &registers)
            }
            Special::Exit => {
                self.send(tid, FromBody::ThreadExit(low_i32(registers.rdi)), Bytes::new());
                running(task.resume(Resume::Cont, 0))
            }
            Special::ExitGroup => {
                if let Some(pid) = self.threads.get(&tid).map(|thread| thread.pid) {
                    self.close_account(pid);
                    self.processes.entry(pid).and_modify(|process| process.ending = true);
                    self.limits.remove(&pid);
                }
                self.send(tid, FromBody::ProcessExit(low_i32(registers.rdi)), Bytes::new());
                running(task.resume(Resume::Cont, 0))
            }
            _ => running(task.resume(Resume::Cont, 0)),
        }
    }

    /// Returns whether this is the leader of a process that has other threads.
    fn leaves_others(&self, tid: u32) -> bool {
        self.threads.get(&tid).is_some_and(|thread| thread.pid == tid && self.thread_count(tid) > 1)
    }

    fn ended(&mut self, outer: u32, event: Event) {
        self.early.remove(&outer);
        self.cpu_time.close(outer);
        let Some(tid) = self.by_outer.remove(&outer) else { return };
        tracing::debug!(tid, ?event, "a body thread exited");
        let Some(thread) = self.threads.get(&tid) else { return };
        let pid = thread.pid;
        let Some(process) = self.processes.get(&pid) else { return };
        if process.outer != outer {
            self.threads.remove(&tid);
            self.effects.push_back(Effect::Silent { tid });
            return;
        }
        if let Event::Killed(number) = event
            && !process.ending
        {
            self.send(tid, FromBody::ProcessKilled(number), Bytes::new());
            self.limits.remove(&pid);
        }
        self.processes.remove(&pid);
        self.crashes.remove(&pid);
        let gone = self.threads.iter().filter(|(_, thread)| thread.pid == pid);
        self.effects.extend(gone.map(|(tid, _)| Effect::Silent { tid: *tid }));
        self.threads.retain(|_, thread| thread.pid != pid);
        for lender in self.threads.values_mut().filter(|thread| thread.lends_memory_to == Some(pid)) {
            lender.lends_memory_to = None;
        }
        self.by_outer.retain(|_, tid| self.threads.contains_key(tid));
        self.effects.push_back(Effect::Gone { pid });
    }
}
