//! Raises the scheduling priority of homing's own processes above that of user programs.
//!
//! If forty programs compete for one CPU, an agent with an equal share is too slow to migrate any of them. So agents
//! always run at raised priority, and wardens do while they start and while their family migrates. Processes started
//! for users are reset to normal priority. Where raising it is not permitted, as in a container without `SYS_NICE`,
//! everything runs at normal priority.

use rustix::process::setpriority_process;

/// Guard that keeps the creating thread at raised priority until it is dropped.
#[derive(Debug)]
pub struct Hurry(());

impl Hurry {
    /// Raises the calling thread's priority.
    #[must_use]
    pub fn begin() -> Hurry {
        go_first();
        Hurry(())
    }
}

impl Drop for Hurry {
    fn drop(&mut self) {
        go_as_usual();
    }
}

/// Raises the priority of this thread and of the threads and processes that it starts afterwards.
pub fn go_first() {
    set(FIRST);
}

/// Restores nice 0 for this thread and for the threads and processes that it starts afterwards.
pub fn go_as_usual() {
    set(USUAL);
}

fn set(priority: i32) {
    // On Linux this affects only the calling thread.
    let _ = setpriority_process(None, priority);
}

/// The raised nice value, which gives nine times the CPU share of a normal program.
const FIRST: i32 = -10;

const USUAL: i32 = 0;
