//! Kills a process that is left half built.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use machine::sys::pidfd;

/// A pidfd that kills its process when it is dropped, unless it is [released](KillGuard::release).
#[derive(Debug)]
pub(crate) struct KillGuard {
    pidfd: OwnedFd,
    is_armed: bool,
}

impl KillGuard {
    pub(crate) fn new(pidfd: OwnedFd) -> KillGuard {
        KillGuard { pidfd, is_armed: true }
    }

    /// Lets the process live, and returns a pidfd for it. An error kills it.
    pub(crate) fn release(mut self) -> io::Result<OwnedFd> {
        let pidfd = self.pidfd.try_clone()?;
        self.is_armed = false;
        Ok(pidfd)
    }
}

impl AsFd for KillGuard {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.pidfd.as_fd()
    }
}

impl Drop for KillGuard {
    fn drop(&mut self) {
        if self.is_armed {
            // This fails only if the process has already exited.
            let _ = pidfd::send_signal(self.pidfd.as_fd(), libc::SIGKILL);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::{Command, Stdio};

    use machine::pid::LocalPid;

    use super::*;

    #[test]
    fn a_guard_kills_its_process_unless_it_is_released() {
        for is_released in [false, true] {
            let mut child = Command::new("cat").stdin(Stdio::piped()).spawn().expect("cat");
            let guard = KillGuard::new(pidfd::open(LocalPid::new(child.id())).expect("cannot open a pidfd"));
            if is_released {
                guard.release().expect("cannot release the guard");
            } else {
                drop(guard);
            }
            // Waiting closes the pipe, which ends a `cat` that is still alive.
            let signal = child.wait().expect("cannot reap the child").signal();
            assert_eq!(signal, (!is_released).then_some(libc::SIGKILL));
        }
    }
}
