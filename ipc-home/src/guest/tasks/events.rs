//! Handles the ptrace events of body threads and the resulting state transitions.

use machine::pid::{HomePid, LocalPid};
use machine::sys::ptrace::{self, ResumeMode};
use machine::sys::wait::Event;
use migration::process::tracee::Stopped;
use syscalls::abi::low_i32;

use super::spawn::{on_clone_failed, on_first_stop, start_clone};
use super::state::{NextState, StopWait, ThreadLost, ThreadState};
use crate::guest::GuestFamily;
use crate::guest::calls::come_home::{come_home_for_trap, hold_until_home, try_come_home};
use crate::guest::calls::trap::{Trap, resume};
use crate::guest::calls::{forward_exec, restart_unread_call};
use crate::guest::handlers::FamilyEvent;
use crate::guest::handlers::futex::alias::resume_with_alias;
use crate::guest::home_shared::calls::{self as home_shared_calls, HomeSharedUse};
use crate::guest::home_shared::robust_list;
use crate::guest::memory::guard_pages::on_guard_install;
use crate::guest::memory::mapping::{on_mmap, run_local_mmap};
use crate::guest::memory::read_only::on_mprotect;
use crate::guest::memory::unmapping::on_munmap;
use crate::guest::signals::ignored_sigtrap::correct_old_sigtrap_action;
use crate::guest::signals::{on_interrupt_stop, on_signal_handler_entry, on_sigreturn};
use crate::guest::uplink::Effect;
use crate::protocol::FromBody;
use crate::syscall::filter::MADV_GUARD_INSTALL;
use crate::syscall::row;
use crate::syscall::vocabulary::{Route, Special};

impl GuestFamily {
    /// Handles a wait event of a task that the warden traces.
    pub fn on_wait_event(&mut self, outer_tid: LocalPid, event: Event) {
        if event.is_terminated() {
            return self.on_task_exit(outer_tid, event);
        }
        if let Event::Signal(_) = event
            && let Ok(info) = ptrace::signal_info(outer_tid)
        {
            self.signals.check_signal_origin(&mut self.bodies, outer_tid, &info);
        }
        if self.signals.fatal_foreign_signal().is_some() {
            return;
        }
        let Some(&tid) = self.bodies.home_tids.get(&outer_tid) else {
            self.clones.stopped_before_event.insert(outer_tid);
            return;
        };
        let Some(thread) = self.bodies.threads.get_mut(&tid) else { return };
        let state = thread.take_state();
        let fault = self.pager.take_fault_at_stop(&mut self.bodies, tid);
        let next = match state {
            ThreadState::Running(task) if let (Some(fault), Event::Stop(libc::SIGTRAP)) = (fault, event) => {
                self.start_access(tid, task.stopped(), fault, None)
            }
            // Stepping overrides job control, but the requested stop is then reported as a group-stop.
            ThreadState::LeavingVdso(task, mut stepping)
                if let (Some(fault), Event::Stop(number)) = (fault, event) =>
            {
                stepping.record_stop(number);
                self.start_access(tid, task.stopped(), fault, Some(*stepping))
            }
            ThreadState::Running(task) => self.on_stop_while_running(tid, task.stopped(), event),
            ThreadState::LeavingVdso(task, stepping) => {
                self.on_step_event(tid, task.stopped(), event, *stepping)
            }
            // The stop that was requested together with a response arrives while that response is still in flight.
            ThreadState::Waiting(task, _) => self.on_stop(tid, task.stopped(), event),
            ThreadState::InMmap(task, args) if event != Event::Syscall => {
                run_local_mmap(task.stopped(), args)
            }
            ThreadState::InMmap(task, args) => {
                self.pager.on_mapping_call_exit(&mut self.bodies, tid, task.stopped(), args)
            }
            ThreadState::InGetrusage(task) => self.on_getrusage_exit(tid, task.stopped(), event),
            ThreadState::EnteringSigHandler(task, mask) => on_signal_handler_entry(task.stopped(), mask),
            ThreadState::New(task) => on_first_stop(&mut self.bodies, tid, task.stopped()),
            other => Ok(other),
        };
        self.bodies.set_state(tid, next);
    }

    /// Handles a ptrace stop of a thread that does not have to be stepped out of the vDSO first.
    pub(crate) fn on_stop(&mut self, tid: HomePid, task: Stopped, event: Event) -> NextState {
        correct_old_sigtrap_action(&mut self.bodies, tid, &task);
        if matches!(event, Event::Signal(_) | Event::Stop(_)) {
            restart_unread_call(&self.bodies, tid, &task, event == Event::Stop(libc::SIGTRAP))?;
        }
        if self.bodies.freeze.is_active {
            return self.hold_for_freeze(tid, task, event);
        }
        match event {
            Event::Seccomp => self.on_seccomp_stop(Trap::new(tid, task)?),
            Event::Signal(number) => self.signals.on_signal_stop(&mut self.bodies, tid, task, number),
            // The child exists at home already, and the family cannot migrate until it exists here.
            Event::Stop(libc::SIGSTOP) if self.bodies.thread_mut(tid)?.pending_clone.is_some() => {
                resume(task, 0)
            }
            Event::Stop(number) if number != libc::SIGTRAP => {
                Ok(ThreadState::Running(task.resume(ResumeMode::Listen, 0)?))
            }
            Event::Stop(_) if self.bodies.must_hold(tid) => Ok(ThreadState::Held(task)),
            Event::Stop(_) => on_interrupt_stop(&mut self.bodies, tid, task),
            Event::Clone | Event::Fork | Event::Vfork | Event::Syscall => {
                let next = match event {
                    Event::Syscall => on_clone_failed(&mut self.bodies, Trap::new(tid, task)?)?,
                    _ => self.on_cloned(tid, task)?,
                };
                let thread = self.bodies.thread_mut(tid)?;
                if let ThreadState::Resuming(task, _) = &next
                    && thread.signals.is_stopped_at_home
                    && thread.pending_clone.is_none()
                {
                    // Makes the kernel report the group-stop again.
                    ptrace::interrupt(task.tid()).map_err(|_| ThreadLost)?;
                }
                Ok(next)
            }
            _ => resume(task, 0),
        }
    }

    /// Handles a seccomp stop before a call that changes processes or mappings, or may use home-shared memory.
    fn on_seccomp_stop(&mut self, trap: Trap) -> NextState {
        let (bodies, tid, exit_status) = (&mut self.bodies, trap.tid, low_i32(trap.registers.rdi));
        match HomeSharedUse::of_registers(bodies, tid, &trap.registers) {
            HomeSharedUse::Futex => return resume_with_alias(trap),
            _ if self.signals.crashes.has_crashed(bodies, tid) => return hold_until_home(trap),
            HomeSharedUse::NeedsHome => return home_shared_calls::come_home(bodies, trap),
            HomeSharedUse::Unused => {}
        }
        let row = u32::try_from(trap.registers.orig_rax).ok().and_then(row);
        let special = match row.map(|row| (row.name, row.runs_at)) {
            Some((_, Route::Special(special))) => special,
            Some((name, Route::ComesHome(errno))) => return come_home_for_trap(bodies, trap, (name, errno)),
            Some(("mprotect", _)) => return on_mprotect(bodies, trap),
            Some(("madvise", _)) if low_i32(trap.registers.rdx).cast_unsigned() == MADV_GUARD_INSTALL => {
                return on_guard_install(bodies, trap);
            }
            _ => return trap.resume(),
        };
        match special {
            Special::Mmap => on_mmap(bodies, trap),
            Special::Munmap => on_munmap(bodies, trap),
            Special::Clone(flags) => start_clone(&mut self.bodies, trap, flags),
            Special::Exec => forward_exec(&mut self.bodies, trap),
            Special::Rusage => Ok(ThreadState::InGetrusage(trap.task.resume(ResumeMode::Syscall, 0)?)),
            Special::SigReturn => on_sigreturn(bodies, trap),
            Special::Exit => {
                // An exited leader keeps the process's PID and /proc entries, but a process without its leader cannot
                // be rebuilt elsewhere.
                let is_leader_of_others = bodies.pid_of(tid) == Some(tid) && bodies.thread_count(tid) > 1;
                if is_leader_of_others && try_come_home(bodies, tid, "the end of its first thread") {
                    return hold_until_home(trap);
                }
                let must_wait = match robust_list::prepare_exit(bodies, tid) {
                    Err((reason, _)) if try_come_home(bodies, tid, reason) => return hold_until_home(trap),
                    prepared => prepared == Ok(true),
                };
                self.bodies.uplink.send(tid, FromBody::ThreadExit(exit_status));
                if must_wait { trap.wait_for(StopWait::LocksReleased) } else { trap.resume() }
            }
            Special::ExitGroup => {
                if let Some(pid) = bodies.pid_of(tid) {
                    bodies.cpu_accounts.save_final_usage(&bodies.processes, pid);
                    bodies.processes.entry(pid).and_modify(|process| process.is_exiting = true);
                }
                self.handlers.observe(&mut self.bodies, tid, FamilyEvent::ProcessEnding);
                self.bodies.uplink.send(tid, FromBody::ProcessExit(exit_status));
                trap.resume()
            }
            _ => trap.resume(),
        }
    }

    fn on_task_exit(&mut self, outer_tid: LocalPid, event: Event) {
        self.clones.stopped_before_event.remove(&outer_tid);
        self.bodies.cpu_accounts.add_exited_body(outer_tid);
        let Some(tid) = self.bodies.home_tids.remove(&outer_tid) else { return };
        tracing::debug!(?tid, ?event, "a body thread exited");
        let Some(pid) = self.bodies.pid_of(tid) else { return };
        let Some(process) = self.bodies.processes.get(&pid) else { return };
        if process.outer_pid != outer_tid {
            return self.remove_thread(tid);
        }
        match event {
            _ if process.is_reported_killed => {
                self.handlers.observe(&mut self.bodies, tid, FamilyEvent::ProcessEnding)
            }
            _ if process.is_exiting => {}
            // The program's own SIGKILL goes to the deputy, whose death home then reports.
            Event::Killed(libc::SIGKILL) => self.signals.lose_family(&mut self.bodies, libc::SIGKILL),
            Event::Killed(number) => {
                self.handlers.observe(&mut self.bodies, tid, FamilyEvent::ProcessEnding);
                self.bodies.uplink.send(tid, FromBody::ProcessKilled(number))
            }
            _ => {}
        }
        self.bodies.processes.remove(&pid);
        self.signals.crashes.by_pid.remove(&pid);
        for tid in self.bodies.tids_of(pid) {
            self.remove_thread(tid);
        }
        for thread in self.bodies.threads.values_mut() {
            thread.vfork_child.take_if(|child| *child == pid);
        }
        self.bodies.home_tids.retain(|_, tid| self.bodies.threads.contains_key(tid));
        self.bodies.uplink.request(Effect::ProcessExited { pid });
    }

    fn remove_thread(&mut self, tid: HomePid) {
        self.bodies.threads.remove(&tid);
        self.pager.home_shared_faults.take(tid);
        self.handlers.observe(&mut self.bodies, tid, FamilyEvent::ThreadExited);
        self.bodies.uplink.close_stream(tid);
    }
}
