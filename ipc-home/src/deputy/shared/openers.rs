//! Protects shared memory that has a name from processes at home that open it while its content is at a guest.

use std::fs::File;
use std::io::{self, PipeWriter, Write, pipe};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use migration::pinned::Pinned;
use migration::procfs::user_of;
use migration::sys::openings::Opening;
use rustix::io::ioctl_fionbio;

use super::SharedMemory;
use crate::deputy::Leases;
use crate::deputy::guard::{Guard, Rule};
use crate::deputy::leases::may_lease;

/// The reason why named shared memory cannot migrate to a guest.
#[derive(Debug, thiserror::Error)]
pub enum Unprotected {
    /// A confined family never comes home, so processes that open the object would never get its content.
    #[error(
        "it is confined and can write shared memory that has a name, whose content other processes \
         could then not get"
    )]
    Confined,
    /// The family may only read the file, so it must not block the file's writers.
    #[error("its shared memory is another user's file, which is open for writing")]
    WrittenByOthers,
    /// Setting up fanotify failed.
    #[error("its shared memory has a name, and processes that open it cannot be blocked while it is away: {0}")]
    Kernel(#[from] io::Error),
}

/// Blocks processes that open a family's named shared memory.
#[derive(Debug)]
pub(super) struct Openers {
    /// Missing while no memory is guarded. The pipe stays, since the warden listens to it.
    guard: Option<Guard>,
    /// Readable when a process has been blocked.
    news: OwnedFd,
    notify: PipeWriter,
}

impl SharedMemory {
    /// Protects all opened objects, on behalf of the user of process `pid`.
    ///
    /// # Errors
    /// Fails if an object cannot be protected. The family must not migrate then.
    pub fn protect_all(
        &mut self,
        pid: u32,
        leases: &mut Leases,
        is_confined: bool,
    ) -> Result<(), Unprotected> {
        let numbers: Vec<u64> = self.memories.keys().copied().collect();
        numbers.into_iter().try_for_each(|number| self.protect(number, pid, leases, is_confined))
    }

    /// Protects one object. If no process can write it, it is monitored like any mapped file and readers are not
    /// blocked. Otherwise every open is blocked.
    pub(super) fn protect(
        &mut self,
        number: u64,
        pid: u32,
        leases: &mut Leases,
        is_confined: bool,
    ) -> Result<(), Unprotected> {
        let Some(memory) = self.memories.get_mut(&number).filter(|memory| memory.has_name()) else {
            return Ok(());
        };
        let own = || Pinned::descriptor(std::process::id(), memory.file.as_raw_fd().unsigned_abs().into());
        if memory.is_guarded || !memory.is_writable && leases.take(pid, own()) {
            return Ok(());
        }
        let user = user_of(pid)?;
        if is_confined {
            return Err(Unprotected::Confined);
        } else if !memory.is_writable && !may_lease(user, &memory.file.metadata()?) {
            return Err(Unprotected::WrittenByOthers);
        }
        let openers = match self.openers.take() {
            Some(openers) => openers,
            None => Openers::new()?,
        };
        self.openers.insert(openers).watch(user, &memory.file)?;
        memory.is_guarded = true;
        Ok(())
    }

    /// Gives the fanotify group back if no guarded memory is left.
    pub(super) fn release_unused_guard(&mut self) {
        if let Some(openers) = &mut self.openers
            && !self.memories.values().any(|memory| memory.is_guarded)
        {
            openers.guard = None;
        }
    }

    /// Readable when a process opens guarded memory; `None` if there never was any.
    #[must_use]
    pub fn news(&self) -> Option<&OwnedFd> {
        self.openers.as_ref().map(|openers| &openers.news)
    }

    /// Unblocks the family's own processes, and returns whether another process is waiting for the family to come home.
    #[must_use]
    pub fn is_wanted(&self, family: &[u32]) -> bool {
        self.openers.as_ref().and_then(|openers| openers.guard.as_ref()).is_some_and(|guard| {
            guard.release(|opening| family.contains(&opening.pid));
            guard.is_wanted()
        })
    }
}

impl Openers {
    fn new() -> io::Result<Openers> {
        let (news, notify) = pipe()?;
        ioctl_fionbio(&news, true)?;
        ioctl_fionbio(&notify, true)?;
        Ok(Openers { guard: None, news: news.into(), notify })
    }

    fn watch(&mut self, user: u32, file: &File) -> io::Result<()> {
        if let Some(guard) = &self.guard {
            return guard.watch(file);
        }
        let guard = Guard::begin(user, Everybody(self.notify.try_clone()?))?;
        guard.watch(file)?;
        self.guard = Some(guard);
        Ok(())
    }
}

struct Everybody(PipeWriter);

impl Rule for Everybody {
    /// No timeout, because the user's own programs would then read stale content.
    const OWN_WAIT: Option<Duration> = None;

    fn holds(&mut self, _: &Opening) -> bool {
        true
    }

    fn notify(&mut self) {
        // A full pipe is readable already.
        let _ = self.0.write(&[0]);
    }

    fn give_up(&mut self, _: &Opening) {}
}
