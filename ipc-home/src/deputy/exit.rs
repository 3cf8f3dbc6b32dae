//! Terminates deputies with the same status as their bodies, so that their parents see the right wait status.

use machine::sys::ptrace::Resume;
use machine::sys::signal;
use machine::sys::wait::Event;
use migration::arrive::restorer::Restorer as Injector;
use migration::process::remote::Remote;
use migration::process::tracee::{Stopped, TraceError};
use migration::travel::image::SignalAction;

use super::Deputy;
use super::state::{Effect, ShadowState, Thread};

impl Deputy {
    /// Handles the exit of a shadow thread.
    pub(super) fn on_task_exit(&mut self, tid: u32, event: Event) {
        tracing::debug!(tid, ?event, "a shadow thread exited");
        self.early_stops.remove(&tid);
        // The kernel reports the leader's exit last, so that event marks the exit of the process.
        let is_process = self.processes.remove(&tid).is_some();
        let has_exited =
            |(number, thread): (&u32, &Thread)| *number == tid || is_process && thread.pid == tid;
        let exited: Vec<u32> =
            self.threads.iter().filter(|entry| has_exited(*entry)).map(|(tid, _)| *tid).collect();
        for tid in exited {
            if let Some(thread) = self.threads.remove(&tid)
                && let Some(home) = self.processes.get_mut(&thread.pid)
            {
                home.slots.release(thread.slot);
            }
            self.effects.push_back(Effect::ThreadExited { tid });
        }
        if is_process {
            self.effects.push_back(Effect::ProcessExited { pid: tid });
        }
    }

    /// Makes the shadow thread exit with the same call and status as the body's thread or process.
    pub(super) fn exit(&mut self, task: Stopped, nr: i64, status: i32) -> Result<ShadowState, TraceError> {
        self.prepare_syscall(&task, nr, [i64::from(status).cast_unsigned(), 0, 0, 0, 0, 0])?;
        Ok(ShadowState::Exiting(task.resume(Resume::Cont, 0)?))
    }

    /// Makes every process of the family exit with `status`. Used when the bodies are lost without reporting an exit.
    pub fn exit_all(&mut self, status: i32) {
        // A thread that fails to stop is killed when the warden exits.
        let _ = self.recall();
        let leaders: Vec<u32> = self.processes.keys().copied().collect();
        for tid in leaders {
            let Some(mut thread) = self.threads.remove(&tid) else { continue };
            if let ShadowState::Parked(task) = std::mem::replace(&mut thread.state, ShadowState::Lost) {
                thread.state = self.exit(task, libc::SYS_exit_group, status).unwrap_or(ShadowState::Lost);
            }
            self.threads.insert(tid, thread);
        }
    }

    /// Kills the deputy with the signal that killed the body, without a core dump of the deputy.
    pub(super) fn kill_with_signal(
        &mut self,
        tid: u32,
        thread: &mut Thread,
        task: Stopped,
        number: i32,
    ) -> Result<ShadowState, TraceError> {
        thread.is_dying = true;
        let memory = self.processes.get(&thread.pid).and_then(|home| home.memory.try_clone().ok());
        let memory = memory.ok_or(TraceError::Died(tid))?;
        let remote = Remote::trapping(&self.waiter, task, self.reserved_region.code())?;
        let mut injector = Injector { remote, memory, reserved_region: self.reserved_region };
        let _ = injector.set_action(number, SignalAction::default());
        let no_core = [libc::PR_SET_DUMPABLE as u64, 0, 0, 0, 0, 0];
        let _ = injector.remote.call(libc::SYS_prctl, no_core)?;
        let task = injector.remote.release()?;
        task.set_mask(0)?;
        self.prepare_syscall(&task, libc::SYS_pause, [0; 6])?;
        let running = task.resume(Resume::Cont, 0)?;
        // Forget the handler, so that the signal-delivery-stop is treated as a default action and home's kernel kills
        // the process.
        if let Some(home) = self.processes.get_mut(&thread.pid) {
            home.actions.remove(&number);
        }
        let _ = signal::tgkill(thread.pid, tid, number);
        Ok(ShadowState::Idle(running))
    }
}
