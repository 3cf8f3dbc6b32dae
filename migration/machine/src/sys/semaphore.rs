//! System V semaphores (semctl(2)).

use super::{Errno, check};
use crate::pid::LocalPid;

/// Returns the process that has last changed a semaphore of a set, if the caller's PID namespace has had one.
///
/// # Errors
/// EINVAL if there is no such semaphore, and EACCES if the caller may not read it.
pub fn last_user(set: i32, number: u16) -> Result<Option<LocalPid>, Errno> {
    // SAFETY: the command takes no further argument.
    let pid = check(unsafe { libc::semctl(set, number.into(), libc::GETPID) })?;
    Ok(u32::try_from(pid).ok().filter(|pid| *pid != 0).map(LocalPid::new))
}
