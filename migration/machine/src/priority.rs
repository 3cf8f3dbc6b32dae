//! Raises the scheduling priority of homing's own processes above that of user programs.
//!
//! If forty programs compete for one CPU, an agent with an equal share is too slow to migrate any of them. So agents
//! always run at raised priority, and wardens do while they start and while their family migrates. Processes started
//! for users are reset to normal priority. Where raising it is not permitted, as in a container without `SYS_NICE`,
//! everything runs at normal priority.

use rustix::process::setpriority_process;

/// Guard that keeps the creating thread at raised priority until it is dropped.
#[derive(Debug)]
pub struct PriorityBoost(());

impl PriorityBoost {
    /// Raises the calling thread's priority.
    #[must_use]
    pub fn start() -> PriorityBoost {
        raise();
        PriorityBoost(())
    }
}

impl Drop for PriorityBoost {
    fn drop(&mut self) {
        reset();
    }
}

/// Raises the priority of this thread and of the threads and processes that it starts afterwards.
pub fn raise() {
    set_nice(NICE_RAISED);
}

/// Restores nice 0 for this thread and for the threads and processes that it starts afterwards.
pub fn reset() {
    set_nice(NICE_NORMAL);
}

fn set_nice(priority: i32) {
    // On Linux this affects only the calling thread.
    let _ = setpriority_process(None, priority);
}

/// The raised nice value, which gives nine times the CPU share of a normal program.
const NICE_RAISED: i32 = -10;

const NICE_NORMAL: i32 = 0;
