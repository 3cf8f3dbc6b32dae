//! Checks whether a program may and can leave home. The check is made when a migration is requested, but is only final
//! once the program is frozen. Until then it can sandbox itself, or execute a file that grants more privileges than its
//! user has.

use machine::pid::LocalPid;
use machine::procfs::{self, Process, StoppedProcess};
use migration::leave::freeze::FrozenProcess;
use migration::leave::obstacles;

use super::Family;
use crate::home::error::MoveError;
use crate::privileges::extra_privileges;

impl Family {
    /// Checks that a frozen process may leave home. The result is final, because the process can no longer change its
    /// privileges or other state.
    ///
    /// # Errors
    /// Returns the reason why the process must stay at home.
    pub(in crate::home) fn check_frozen_can_leave(&self, frozen: &FrozenProcess) -> Result<(), MoveError> {
        self.check_privileges(frozen)?;
        let mut reasons = obstacles::find_while_frozen(frozen.pid)?;
        if let Some(policy) = self.context.confinement()? {
            reasons.extend(policy.obstacles(frozen.pid)?);
        }
        reasons.into_iter().next().map_or(Ok(()), |reason| Err(MoveError::Obstacle(reason)))
    }

    /// Like [`Family::check_frozen_can_leave`], for a deputy that has just executed a new program. Confined
    /// families cannot call `execve`, so there is no profile to check.
    pub(in crate::home) fn check_new_program_can_leave(
        &self,
        pid: LocalPid,
        state: &StoppedProcess,
    ) -> Result<(), MoveError> {
        self.check_thread_privileges(pid, &state.process)?;
        let reasons = obstacles::find_after_exec(pid, state)?;
        reasons.into_iter().next().map_or(Ok(()), |reason| Err(MoveError::Obstacle(reason)))
    }

    /// Returns whether the privileges of a process that has just called `execve` allow it to leave home.
    pub(super) fn has_movable_privileges(&self, pid: LocalPid) -> bool {
        procfs::process(pid).is_some_and(|process| self.check_thread_privileges(pid, &process).is_ok())
    }

    fn check_privileges(&self, frozen: &FrozenProcess) -> Result<(), MoveError> {
        let pid = frozen.pid;
        let stat = procfs::stat(pid).ok_or(MoveError::ProcessExited)?;
        // Credentials are per thread, while the other fields are per process.
        for thread in &frozen.threads {
            let info = procfs::process_from_stat(thread.task.tid(), &stat).ok_or(MoveError::ProcessExited)?;
            self.check_thread_privileges(pid, &info)?;
        }
        Ok(())
    }

    fn check_thread_privileges(&self, pid: LocalPid, info: &Process) -> Result<(), MoveError> {
        if pid == self.context.pid && info.start_ticks != self.context.first_process.start_ticks {
            return Err(MoveError::PidReused(pid));
        }
        if !self.context.settings.allow_root
            && let Some(privileges) = extra_privileges(self.program_uid, info)
        {
            return Err(MoveError::ExtraPrivileges(privileges));
        }
        Ok(())
    }

    /// Returns the UID that must be allowed to read the memory sent during pre-copy, or `None` if root processes may
    /// migrate.
    pub(in crate::home) fn reader_uid(&self) -> Option<u32> {
        self.program_uid.filter(|_| !self.context.settings.allow_root)
    }
}
