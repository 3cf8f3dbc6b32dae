//! Terminates deputies with the same status as their bodies, so that their parents see the right wait status.

use machine::pid::LocalPid;
use machine::sys::ptrace::ResumeMode;
use machine::sys::signal;
use machine::sys::wait::Event;
use migration::arrive::restorer::ProcessRestorer;
use migration::process::tracee::TraceError;
use migration::travel::image::SignalAction;

use super::{Shadow, ShadowState};
use crate::deputy::effects::Effect;
use crate::deputy::process::Process;
use crate::deputy::threads::Thread;
use crate::deputy::{Deputy, TraceResult};
use crate::protocol::ToBody;

impl Shadow {
    /// Makes a parked thread exit with the same call and status as the body's thread or process.
    pub(crate) fn exit(&mut self, nr: i64, status: i32) -> TraceResult {
        let task = self.take_parked()?;
        self.tracer.prepare_syscall(&task, nr, [i64::from(status).cast_unsigned(), 0, 0, 0, 0, 0])?;
        task.resume(ResumeMode::Cont, 0)?;
        self.state = ShadowState::Exiting;
        Ok(())
    }

    /// Kills the deputy with the signal that killed the body, without a core dump of the deputy.
    pub(crate) fn kill_with_signal(&mut self, process: &mut Process, number: i32) -> TraceResult {
        let (tid, task) = (self.tid, self.take_parked()?);
        self.is_dying = true;
        let memory = process.memory.proc_mem.try_clone().map_err(|_| TraceError::Died(tid))?;
        let remote = self.tracer.syscall_injector(task)?;
        let mut restorer = ProcessRestorer { remote, memory, reserved_region: self.tracer.reserved_region };
        let _ = restorer.set_sigaction(number, SignalAction::default());
        let no_core = [libc::PR_SET_DUMPABLE as u64, 0, 0, 0, 0, 0];
        let _ = restorer.remote.call(libc::SYS_prctl, no_core)?;
        let task = restorer.remote.into_thread()?;
        // Another signal may be pending, and must not kill the process first.
        self.signal_mask = !signal::bit(number);
        task.set_signal_mask(self.signal_mask)?;
        self.tracer.prepare_syscall(&task, libc::SYS_pause, [0; 6])?;
        let running = task.resume(ResumeMode::Cont, 0)?;
        // Forget the handler, so that the signal-delivery-stop is treated as a default action and home's kernel kills
        // the process.
        process.actions.set(number, SignalAction::default());
        let _ = signal::tgkill(process.pid, tid, number);
        self.state = ShadowState::Idle(running);
        Ok(())
    }
}

impl Deputy {
    /// Handles the exit of a shadow thread.
    pub(super) fn on_task_exit(&mut self, tid: LocalPid, event: Event) {
        tracing::debug!(%tid, ?event, "a shadow thread exited");
        self.threads.stopped_before_clone_event.remove(&tid);
        self.threads.executed.remove(&tid);
        // The kernel reports the leader's exit last, so that event marks the exit of the process.
        let is_process = self.processes.remove(tid).is_some();
        if !is_process && !self.threads.contains(tid) {
            self.effects.push_back(Effect::OtherTraceeExited { tid });
        }
        let has_exited = |thread: &Thread| thread.shadow.tid == tid || is_process && thread.pid == tid;
        for (tid, thread) in self.threads.take_where(has_exited) {
            self.coverage.on_thread_gone(tid);
            if let Some(process) = self.processes.get_mut(thread.pid) {
                process.memory.slots.release(thread.shadow.slot);
            }
            if !is_process && !thread.robust_list.head.is_unused() {
                self.effects.push_back(Effect::message(tid, ToBody::LocksReleased));
            }
            self.effects.push_back(Effect::ThreadExited { tid });
        }
        if is_process {
            self.effects.push_back(Effect::ProcessExited { pid: tid });
        }
    }

    /// Makes every process of the family exit with `status`, when the bodies are lost without reporting an exit. Those to
    /// which `signal` is in flight die of it instead.
    pub fn exit_all(&mut self, status: i32, signal: Option<i32>) {
        // After any failure here, the process is killed when the warden exits.
        let _ = self.stop_all_threads();
        if let Some(signal) = signal {
            for pid in self.threads.awaiting_signal(signal) {
                if let Some(process) = self.processes.get_mut(pid)
                    && let Some(mut leader) = self.threads.take(pid)
                {
                    let _ = leader.shadow.kill_with_signal(process, signal);
                    self.reinsert_thread(leader);
                }
            }
        }
        for pid in self.processes.pids() {
            if let Some(Thread { shadow, .. }) = self.threads.get_mut(pid)
                && (!shadow.is_dying || shadow.is_parked())
            {
                // A thread that is not parked or has died is left as lost.
                let _ = shadow.exit(libc::SYS_exit_group, status);
            }
        }
    }
}
