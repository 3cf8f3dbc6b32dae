//! Terminates deputies with the same status as their bodies, so that their parents see the right wait status.

use migration::arrive::work::Work as Hands;
use migration::process::remote::Remote;
use migration::process::tracee::{Stopped, TraceError};
use migration::sys::ptrace::Resume;
use migration::sys::signal;
use migration::sys::wait::Event;
use migration::travel::image::SignalAction;

use super::Deputy;
use super::state::{Effect, Shadow, Thread};

impl Deputy {
    /// Handles the exit of a shadow thread.
    pub(super) fn ended(&mut self, tid: u32, event: Event) {
        tracing::debug!(tid, ?event, "a shadow thread exited");
        self.early.remove(&tid);
        // The kernel reports the leader's exit last, so that event marks the exit of the process.
        let is_process = self.processes.remove(&tid).is_some();
        let is_gone = |(number, thread): (&u32, &Thread)| *number == tid || is_process && thread.pid == tid;
        let gone: Vec<u32> =
            self.threads.iter().filter(|entry| is_gone(*entry)).map(|(tid, _)| *tid).collect();
        for tid in gone {
            if let Some(thread) = self.threads.remove(&tid)
                && let Some(home) = self.processes.get_mut(&thread.pid)
            {
                home.slots.give_back(thread.slot);
            }
            self.effects.push_back(Effect::Silent { tid });
        }
        if is_process {
            self.effects.push_back(Effect::Gone { pid: tid });
        }
    }

    /// Makes the shadow thread exit with the same call and status as the body's thread or process.
    pub(super) fn exit(&mut self, task: Stopped, nr: i64, status: i32) -> Result<Shadow, TraceError> {
        self.launch(&task, nr, [i64::from(status).cast_unsigned(), 0, 0, 0, 0, 0])?;
        Ok(Shadow::Ending(task.resume(Resume::Cont, 0)?))
    }

    /// Makes every process of the family exit with `status`. Used when the bodies are lost without reporting an exit.
    pub fn end_all(&mut self, status: i32) {
        // A thread that fails to stop is killed when the warden exits.
        let _ = self.recall();
        let leaders: Vec<u32> = self.processes.keys().copied().collect();
        for tid in leaders {
            let Some(mut thread) = self.threads.remove(&tid) else { continue };
            if let Shadow::Parked(task) = std::mem::replace(&mut thread.state, Shadow::Lost) {
                thread.state = self.exit(task, libc::SYS_exit_group, status).unwrap_or(Shadow::Lost);
            }
            self.threads.insert(tid, thread);
        }
    }

    /// Kills the deputy with the signal that killed the body, without a core dump of the deputy.
    pub(super) fn die_by(
        &mut self,
        tid: u32,
        thread: &mut Thread,
        task: Stopped,
        number: i32,
    ) -> Result<Shadow, TraceError> {
        thread.is_dying = true;
        let memory = self.processes.get(&thread.pid).and_then(|home| home.memory.try_clone().ok());
        let memory = memory.ok_or(TraceError::Died(tid))?;
        let remote = Remote::trapping(&self.waiter, task, self.foothold.code())?;
        let mut hands = Hands { remote, memory, foothold: self.foothold };
        let _ = hands.set_action(number, SignalAction::default());
        let no_core = [libc::PR_SET_DUMPABLE as u64, 0, 0, 0, 0, 0];
        let _ = hands.remote.call(libc::SYS_prctl, no_core)?;
        let task = hands.remote.release()?;
        task.set_mask(0)?;
        self.launch(&task, libc::SYS_pause, [0; 6])?;
        let running = task.resume(Resume::Cont, 0)?;
        // Forget the handler, so that the signal-delivery-stop is treated as a default action and home's kernel kills
        // the process.
        if let Some(home) = self.processes.get_mut(&thread.pid) {
            home.actions.remove(&number);
        }
        let _ = signal::tgkill(thread.pid, tid, number);
        Ok(Shadow::Dozing(running))
    }
}
