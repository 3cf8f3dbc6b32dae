//! Handles the ptrace events of shadow threads, following the state machine in [`turn`](super::turn).

use migration::process::landing::TRAP_BYTES;
use migration::process::tracee::{Running, Stopped};
use migration::sys::ptrace::{Registers, Resume};
use migration::sys::wait::Event;

use super::Deputy;
use super::doze::dozing_on;
use super::signals::Delivery;
use super::state::{Effect, Shadow, Thread};
use super::turn::{Next, Place, Seen, next};
use super::work::Call;

impl Deputy {
    /// Handles a wait event of a task that the warden traces.
    pub fn event(&mut self, tid: u32, event: Event) {
        if event.is_end() {
            self.ended(tid, event);
            return;
        }
        let Some(mut thread) = self.threads.remove(&tid) else {
            if matches!(event, Event::Stop(_)) {
                self.early.insert(tid);
            }
            return;
        };
        let state = std::mem::replace(&mut thread.state, Shadow::Lost);
        thread.state = match state {
            Shadow::Dozing(task) => self.stopped(&mut thread, task.stopped(), None, event),
            Shadow::Calling(task, call) => self.stopped(&mut thread, task.stopped(), Some(call), event),
            Shadow::Parked(task) => match next(Place::Parked, Seen::of(event)) {
                Next::Renew => self.renewed(&thread, tid),
                _ => Shadow::Parked(task),
            },
            Shadow::Ending(task) => match next(Place::Ending, Seen::of(event)) {
                Next::Renew => self.renewed(&thread, tid),
                _ => task.stopped().resume(Resume::Cont, 0).map_or(Shadow::Lost, Shadow::Ending),
            },
            Shadow::Lost => match next(Place::Lost, Seen::of(event)) {
                Next::Renew => self.renewed(&thread, tid),
                _ => {
                    // An earlier operation on this thread timed out. That work was never started and will be requested
                    // again.
                    tracing::warn!(tid, ?event, "an unresponsive shadow thread reported an event again");
                    thread.park(Running::attached(tid).stopped())
                }
            },
        };
        if self.has_unused(thread.pid)
            && let Shadow::Parked(_) = thread.state
            && let Shadow::Parked(task) = std::mem::replace(&mut thread.state, Shadow::Lost)
        {
            thread.state = self.free_between_calls(thread.pid, task);
        }
        self.threads.insert(tid, thread);
        self.proceed(tid);
    }

    /// Wakes a thread that has work queued.
    pub(super) fn rouse(&mut self, tid: u32) {
        let Some(thread) = self.threads.get_mut(&tid) else { return };
        if let Shadow::Dozing(task) = &thread.state {
            if !thread.roused {
                thread.roused = task.interrupt().is_ok();
            }
        } else {
            self.proceed(tid);
        }
    }

    /// Starts the next queued work item of a parked thread.
    pub(super) fn proceed(&mut self, tid: u32) {
        loop {
            let Some(thread) = self.threads.get_mut(&tid) else { return };
            if !matches!(thread.state, Shadow::Parked(_)) {
                return;
            }
            let Some(work) = thread.queue.pop_front() else { return };
            if self.recalled && work.is_call() {
                continue;
            }
            let Shadow::Parked(task) = std::mem::replace(&mut thread.state, Shadow::Lost) else { return };
            let Some(mut thread) = self.threads.remove(&tid) else { return };
            thread.state = self.start(&mut thread, task, work).unwrap_or(Shadow::Lost);
            self.threads.insert(tid, thread);
        }
    }

    /// Handles a stop of a thread that was idle or, if `call` is given, executing that call.
    pub(super) fn stopped(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        call: Option<Call>,
        event: Event,
    ) -> Shadow {
        // Do not interrupt a call that has just completed: its pending trap would hit the next call.
        thread.settling = thread.settling && !self.has_trap_pending(&task, event);
        let place = match &call {
            None => Place::Dozing { has_work: !thread.queue.is_empty() },
            Some(_) => Place::Calling { is_settling: thread.settling },
        };
        // Read the registers only once. If the call has completed, they contain its result.
        let end = match event {
            Event::Signal(libc::SIGTRAP) if call.is_some() => {
                task.registers().ok().filter(|registers| self.is_behind(registers))
            }
            _ => None,
        };
        let (seen, signal) = match event {
            _ if end.is_some() => (Seen::CallEnd, 0),
            Event::Signal(signal) => match self.on_signal(thread, &task, signal) {
                Delivery::Forwarded => (Seen::Signal { is_caught: true }, 0),
                Delivery::Kernel(signal) => (Seen::Signal { is_caught: false }, signal),
            },
            event => (Seen::of(event), 0),
        };
        let next = next(place, seen);
        if seen == Seen::Stop {
            thread.continued(&mut self.effects, task.tid());
        }
        match (next, call) {
            (Next::Renew, _) => self.renewed(thread, task.tid()),
            (Next::Listen, call) => self.listen(thread, task, call),
            (Next::EndCall, Some(call)) => match end {
                Some(registers) => self.concluded(thread, task, call, &registers),
                None => self.interrupted(thread, task, call),
            },
            (_, Some(call)) => self.call_goes_on(thread, task, call, (event, signal)),
            // Any stop consumes a pending PTRACE_INTERRUPT, so a thread that resumes with work queued is interrupted
            // again.
            (Next::GoOn, None) => dozing_on(thread, task, signal),
            (Next::Doze, None) => {
                thread.roused = false;
                self.dozing(thread, task)
            }
            (_, None) => thread.park(task),
        }
    }

    fn call_goes_on(
        &mut self,
        thread: &mut Thread,
        task: Stopped,
        mut call: Call,
        (event, signal): (Event, i32),
    ) -> Shadow {
        call.keep_deadline(thread.pid);
        match event {
            Event::Signal(number) => self.hide_from(&task, number, &call, thread.pid),
            Event::Clone | Event::Fork | Event::Vfork => self.born(thread, &task, call.first),
            _ => {}
        }
        match task.resume(Resume::Cont, signal) {
            // The stop consumed the pending interrupt, so issue it again.
            Ok(task) if thread.settling && task.interrupt().is_err() => Shadow::Lost,
            Ok(task) => Shadow::Calling(task, call),
            Err(_) => Shadow::Lost,
        }
    }

    /// Handles an exec. Whichever thread called it, the surviving thread has the leader's ID, and the leader's work is
    /// abandoned.
    pub(super) fn renewed(&mut self, thread: &Thread, tid: u32) -> Shadow {
        let task = Running::attached(tid).stopped();
        self.effects.push_back(Effect::Exec { pid: thread.pid, task });
        Shadow::Lost
    }

    pub(super) fn is_behind_call(&self, task: &Stopped) -> bool {
        task.registers().is_ok_and(|registers| self.is_behind(&registers))
    }

    fn is_behind(&self, registers: &Registers) -> bool {
        registers.rip == self.foothold.code() + TRAP_BYTES
    }
}
