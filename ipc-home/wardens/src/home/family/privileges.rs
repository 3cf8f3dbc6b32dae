//! Checks whether a program may and can leave home. The check is made when a migration is requested, but is only final
//! once the program is frozen. Until then it can sandbox itself, or execute a file that grants more privileges than its
//! user has.

use ipc_home::deputy::changing_file_obstacle;
use machine::pid::LocalPid;
use machine::procfs::{self, Process, StoppedProcess};
use machine::reason::ReasonCode::{Confined, Cpu, Mapping};
use migration::leave::freeze::FrozenProcess;
use migration::leave::{cpu_number, obstacles};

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
        if self.is_balanced() {
            reasons.extend(changing_file_obstacle(frozen.pid).map(|text| Mapping.because(text)));
        }
        reasons.extend(
            self.cpu_number_obstacle(frozen.pid, self.has_larger_guest).map(|text| Cpu.because(text)),
        );
        // A family that adopts is not confined, and its first process may be gone.
        if self.deputy.is_none()
            && let Some(policy) = self.context.confinement()?
        {
            reasons.extend(policy.obstacles(frozen.pid)?.into_iter().map(|text| Confined.because(text)));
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
        let mut reasons = obstacles::find_after_exec(pid, state)?;
        reasons.extend(self.cpu_number_obstacle(pid, self.has_larger_guest).map(|text| Cpu.because(text)));
        reasons.into_iter().next().map_or(Ok(()), |reason| Err(MoveError::Obstacle(reason)))
    }

    /// Checks that the family may run at a guest whose CPUs have numbers below `limit`.
    pub(in crate::home) fn check_cpu_numbers(&mut self, limit: u32) -> Result<(), MoveError> {
        let is_larger = limit > cpu_number::cpu_number_limit();
        if is_larger
            && let Some(reason) = self.pids().into_iter().find_map(|pid| self.cpu_number_obstacle(pid, true))
        {
            return Err(MoveError::UnsuitableGuest(reason));
        }
        // A move between guests can still fail, so the earlier one counts too.
        self.has_larger_guest = is_larger || (self.has_larger_guest && self.deputy.is_some());
        Ok(())
    }

    fn cpu_number_obstacle(&self, pid: LocalPid, is_guest_larger: bool) -> Option<String> {
        self.is_balanced().then(|| cpu_number::obstacle(pid, is_guest_larger)).flatten()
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
        // The agent has checked the first process, but not those that leave with it because they share its memory.
        if pid != self.context.pid
            && !self.context.settings.allow_root
            && let Some(sharer) = procfs::process_from_stat(pid, &stat)
            && let Some(privileges) = sharer.hidden_privileges(|| {
                procfs::process(sharer.parent).is_some_and(|parent| parent.belongs_to(sharer.uids[0]))
            })
        {
            return Err(MoveError::ExtraPrivileges(privileges));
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

    pub(in crate::home) fn is_roots(&self) -> bool {
        self.program_uid == Some(0)
    }

    /// Returns the UID that must be allowed to read the memory sent during pre-copy, or `None` if root processes may
    /// migrate.
    pub(in crate::home) fn reader_uid(&self) -> Option<u32> {
        self.program_uid.filter(|_| !self.context.settings.allow_root)
    }
}
