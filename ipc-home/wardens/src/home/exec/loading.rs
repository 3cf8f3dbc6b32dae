//! The programs whose dynamic linker [runs at home](migration::leave::loading) before they are sent to the guest.
//!
//! The linker may block, so its stop arrives as an event. Until then the guest sees an `execve` that has not ended.

use std::collections::HashMap;
use std::time::Duration;

use machine::pid::LocalPid;
use machine::sys::wait::Event;
use migration::leave::loading::{LoadedProgram, LoadingProgram};
use migration::process::tracee::{Running, Stopped};
use tokio::task::JoinSet;

/// The processes that are loading libraries, each with the task that interrupts it after [`LOADING_TIME_MAX`].
#[derive(Default)]
pub(in crate::home) struct LoadingPrograms(HashMap<LocalPid, (LoadingProgram, JoinSet<()>)>);

impl LoadingPrograms {
    /// Starts the dynamic linker of a process that is stopped in `execve`, or returns the task if that is not possible.
    pub(crate) fn start(&mut self, task: Stopped) -> Result<(), Stopped> {
        let pid = task.tid();
        let program = LoadingProgram::start(task)?;
        let mut timer = JoinSet::new();
        timer.spawn_local(async move {
            // Any other stop, such as that for a signal, consumes an interrupt.
            loop {
                tokio::time::sleep(LOADING_TIME_MAX).await;
                // This fails only if the process has died.
                let _ = Running::attached(pid).interrupt();
            }
        });
        self.0.insert(pid, (program, timer));
        Ok(())
    }

    /// Handles a stop of a process, and returns its program if that ends the loading.
    pub(crate) fn on_stop(&mut self, pid: LocalPid, event: Event) -> Option<LoadedProgram> {
        // After an error, the exit of the process removes it.
        let loaded = self.0.get(&pid)?.0.on_stop(event).ok()??;
        self.remove(pid);
        Some(loaded)
    }

    pub(crate) fn remove(&mut self, pid: LocalPid) {
        self.0.remove(&pid);
    }

    pub(crate) fn contains(&self, pid: LocalPid) -> bool {
        self.0.contains_key(&pid)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Time after which the rest of the loading is left to the guest, because the family cannot migrate meanwhile.
const LOADING_TIME_MAX: Duration = Duration::from_millis(200);
