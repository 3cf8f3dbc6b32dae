//! Checks whether a program may and can leave home. The check is made when a migration is requested, but is only final
//! once the program is frozen. Until then it can sandbox itself, or execute a file that grants more privileges than its
//! user has.

use machine::proc;
use migration::leave::freeze::Frozen;
use migration::leave::obstacles;

use super::HomeWarden;
use crate::common::describe;
use crate::rights::beyond;

impl HomeWarden {
    /// Checks a frozen process, which can no longer change its state.
    ///
    /// # Errors
    /// Returns the reason why the process must stay at home.
    pub(super) fn check_frozen(&self, frozen: &Frozen) -> Result<(), String> {
        self.check_rights(frozen)?;
        let mut reasons = obstacles::of_frozen(frozen.pid).map_err(describe)?;
        // Restrictions are looked up through the first process, which may have exited while the family is away.
        // Confined families cannot call `execve`, so they need no check then.
        if self.deputy.is_none()
            && let Some(bounds) = self.bounds_at_home().map_err(describe)?
        {
            reasons.extend(bounds.ties(frozen.pid).map_err(describe)?);
        }
        reasons.into_iter().next().map_or(Ok(()), Err)
    }

    fn check_rights(&self, frozen: &Frozen) -> Result<(), String> {
        let pid = frozen.pid;
        let stat = proc::stat(pid).ok_or("the process has exited")?;
        // Credentials are per thread, while the other fields are per process.
        for thread in &frozen.threads {
            let seen = proc::process_of(thread.task.tid(), &stat).ok_or("the process has exited")?;
            if pid == self.pid && seen.start_ticks != self.process.start_ticks {
                return Err(format!("process {pid} has ended, and its PID was reused"));
            }
            if !self.settings.allow_root
                && let Some(more) = beyond(self.user, &seen)
            {
                return Err(format!("{more}, and anyone who controls the guest node could abuse these privileges on the \
                 home node"));
            }
        }
        Ok(())
    }

    /// Returns the UID that must be allowed to read the memory sent during pre-copy, or `None` if root processes may
    /// migrate.
    pub(super) fn reader(&self) -> Option<u32> {
        self.user.filter(|_| !self.settings.allow_root)
    }
}
