//! Processes whose memory is the very same, as `clone` with `CLONE_VM` makes it. Neither can move.

use std::io;
use std::time::{Duration, Instant};

use super::sharers::pids;
use crate::procfs;
use crate::sys::kcmp;

/// One among all processes.
///
/// # Errors
/// When they cannot be listed.
pub(super) fn any(pid: u32) -> io::Result<Option<u32>> {
    Ok(lasting(pid, pids()?))
}

/// One among the children of a process, which is quick enough for one that stands still.
pub(super) fn among_children(pid: u32) -> Option<u32> {
    lasting(pid, procfs::children(pid))
}

/// The child of a `vfork` is waited for: it may have been made just now, and lets its parent go on before it gives up the memory.
fn lasting(pid: u32, others: impl IntoIterator<Item = u32>) -> Option<u32> {
    let began = Instant::now();
    others.into_iter().filter(|other| *other != pid).find(|other| {
        while kcmp::have_same_memory(pid, *other) {
            if began.elapsed() > VFORK_ENDS_WITHIN {
                return true;
            }
            std::thread::sleep(VFORK_LOOK);
        }
        false
    })
}

/// Microseconds, where the child has a processor.
const VFORK_ENDS_WITHIN: Duration = Duration::from_secs(1);
const VFORK_LOOK: Duration = Duration::from_micros(100);
