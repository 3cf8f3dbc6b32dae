//! Checks whether a program may and can leave home. The check is made when a migration is requested, but is only final
//! once the program is frozen. Until then it can sandbox itself, or execute a file that grants more privileges than its
//! user has.

use machine::procfs;
use migration::leave::freeze::FrozenProcess;
use migration::leave::obstacles;

use super::HomeWarden;
use crate::common::describe;
use crate::privileges::extra_privileges;

impl HomeWarden {
    /// Checks a frozen process, which can no longer change its state.
    ///
    /// # Errors
    /// Returns the reason why the process must stay at home.
    pub(super) fn check_frozen(&self, frozen: &FrozenProcess) -> Result<(), String> {
        self.check_privileges(frozen)?;
        let mut reasons = obstacles::find_frozen(frozen.pid).map_err(describe)?;
        // Restrictions are looked up through the first process, which may have exited while the family is away.
        // Confined families cannot call `execve`, so they need no check then.
        if self.deputy.is_none()
            && let Some(bounds) = self.bounds_at_home().map_err(describe)?
        {
            reasons.extend(bounds.migration_blockers(frozen.pid).map_err(describe)?);
        }
        reasons.into_iter().next().map_or(Ok(()), Err)
    }

    fn check_privileges(&self, frozen: &FrozenProcess) -> Result<(), String> {
        let pid = frozen.pid;
        let stat = procfs::stat(pid).ok_or("the process has exited")?;
        // Credentials are per thread, while the other fields are per process.
        for thread in &frozen.threads {
            let info = procfs::process_from_stat(thread.task.tid(), &stat).ok_or("the process has exited")?;
            if pid == self.pid && info.start_ticks != self.process.start_ticks {
                return Err(format!("process {pid} has ended, and its PID was reused"));
            }
            if !self.settings.allow_root
                && let Some(privileges) = extra_privileges(self.user, &info)
            {
                return Err(format!(
                    "{privileges}, and anyone who controls the guest node could abuse these privileges on the \
                 home node"
                ));
            }
        }
        Ok(())
    }

    /// Returns the UID that must be allowed to read the memory sent during pre-copy, or `None` if root processes may
    /// migrate.
    pub(super) fn reader_uid(&self) -> Option<u32> {
        self.user.filter(|_| !self.settings.allow_root)
    }
}
