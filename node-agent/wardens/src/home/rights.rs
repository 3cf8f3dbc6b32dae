//! Whether a program may leave home, and can. It is looked at when somebody asks for the move, and counts when the program
//! stands still: until then it can give itself a sandbox, or start another program, whose file may give it more rights than its
//! user has.

use machine::proc;
use migration::leave::freeze::Frozen;
use migration::leave::obstacles;

use super::HomeWarden;
use crate::common::describe;
use crate::rights::beyond;

impl HomeWarden {
    /// Looks at a process that cannot change what it is any more.
    ///
    /// # Errors
    /// Why it has to go on at home.
    pub(super) fn check_frozen(&self, frozen: &Frozen) -> Result<(), String> {
        self.check_rights(frozen)?;
        let mut reasons = obstacles::of_frozen(frozen.pid).map_err(describe)?;
        // Bounds are looked up by the first process, which a family that is away may have lost. A confined one starts no program.
        if self.deputy.is_none()
            && let Some(bounds) = self.bounds_at_home().map_err(describe)?
        {
            reasons.extend(bounds.ties(frozen.pid).map_err(describe)?);
        }
        reasons.into_iter().next().map_or(Ok(()), Err)
    }

    fn check_rights(&self, frozen: &Frozen) -> Result<(), String> {
        let pid = frozen.pid;
        let stat = proc::stat(pid).ok_or("it is gone")?;
        // The kernel gives each thread rights of its own; all the rest is the process's.
        for thread in &frozen.threads {
            let seen = proc::process_of(thread.task.tid(), &stat).ok_or("it is gone")?;
            if pid == self.pid && seen.start_ticks != self.process.start_ticks {
                return Err(format!("process {pid} has ended, and another one has its number"));
            }
            if !self.settings.allow_root
                && let Some(more) = beyond(self.user, &seen)
            {
                return Err(format!("{more}, and whoever holds its body could use them here as he likes"));
            }
        }
        Ok(())
    }

    /// The user who may see the memory that is sent while the program runs, if that matters.
    pub(super) fn reader(&self) -> Option<u32> {
        self.user.filter(|_| !self.settings.allow_root)
    }
}
