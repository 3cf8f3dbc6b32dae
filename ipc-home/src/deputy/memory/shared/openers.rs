//! Protects shared memory from processes at home that open it while its content is at a guest. They can reach it by its
//! name, or through `/proc/PID/fd` of a process that has it open.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, PipeWriter, Write, pipe};
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use machine::away_task::AwayMark;
use machine::pid::LocalPid;
use machine::procfs::real_uid;
use machine::sys::fanotify::BlockedOpen;
use migration::leave::sharers;
use migration::pinned::PinnedFile;
use rustix::io::ioctl_fionbio;

use super::{MemoryObject, SharedMemory};
use crate::deputy::FileLeases;
use crate::deputy::memory::guard::{BlockOpenRule, FileOpenGuard};
use crate::deputy::memory::leases::may_lease;

/// The reason why shared memory cannot migrate to a guest.
#[derive(Debug, thiserror::Error)]
pub enum ProtectError {
    /// A confined family never comes home, so processes that open the object would never get its content.
    #[error(
        "it is confined and can write shared memory that has a name, whose content other processes \
         could then not get"
    )]
    Confined,
    /// The shared memory is another user's file that is open for writing. The family may only read it, so it must not
    /// block the writers.
    #[error("its shared memory is another user's file, which is open for writing")]
    WrittenByOthers,
    /// The shared memory is another user's file, whose owner could not open it while the family is away.
    #[error("it can write shared memory that is another user's file")]
    OwnedByOthers,
    /// Setting up fanotify failed.
    #[error("processes that open its shared memory cannot be blocked while it is away: {0}")]
    Fanotify(#[from] io::Error),
}

/// Blocks processes that open a family's shared memory.
#[derive(Debug)]
pub(super) struct OpenBlocker {
    /// The fanotify group that blocks the opens; `None` while no memory needs it. The pipe stays open, because the
    /// warden polls it.
    guard: Option<FileOpenGuard>,
    /// Read end of a pipe that becomes readable when a process is blocked in opening the shared memory.
    wake_reader: OwnedFd,
    wake_writer: PipeWriter,
}

impl SharedMemory {
    /// Keeps processes at home from seeing stale content in the shared memory of `family`, on behalf of the user of
    /// process `pid`.
    ///
    /// # Errors
    /// Fails if an object cannot be protected. The family must not migrate then.
    pub fn protect_openable_objects(
        &mut self,
        pid: LocalPid,
        family: &[LocalPid],
        leases: &mut FileLeases,
        is_confined: bool,
    ) -> Result<(), ProtectError> {
        let searched = if self.has_openable_objects() { family } else { &[] };
        let open: HashSet<u64> = searched.iter().flat_map(|pid| sharers::open_memory_ids(*pid)).collect();
        let openable = self.objects.iter().filter(|(id, memory)| memory.has_name() || open.contains(id));
        let ids: Vec<u64> = openable.map(|(id, _)| *id).collect();
        ids.into_iter().try_for_each(|id| self.protect_object(id, pid, leases, is_confined))
    }

    /// Keeps processes at home from seeing stale content in one object. If it has a name and no process can write it,
    /// it is monitored like any mapped file and readers are not blocked. Otherwise every open is blocked.
    pub(super) fn protect_object(
        &mut self,
        id: u64,
        pid: LocalPid,
        leases: &mut FileLeases,
        is_confined: bool,
    ) -> Result<(), ProtectError> {
        let Some(memory) = self.objects.get_mut(&id).filter(|memory| memory.is_file) else {
            return Ok(());
        };
        let pin_file =
            || PinnedFile::from_descriptor(LocalPid::own(), memory.file.as_raw_fd().unsigned_abs().into());
        // A file lease does not reveal all writers of a memfd.
        let has_name = memory.has_name();
        if memory.blocks_opens || has_name && !memory.is_writable && leases.try_monitor_file(pid, pin_file())
        {
            return Ok(());
        }
        let user = real_uid(pid)?;
        if is_confined {
            // Memory without a name is the only kind that a confined family can share.
            return if has_name { Err(ProtectError::Confined) } else { Ok(()) };
        }
        if !may_lease(user, &memory.file.metadata()?) {
            if !memory.is_writable {
                let is_monitored = !has_name && leases.try_monitor_file(pid, pin_file());
                return if is_monitored { Ok(()) } else { Err(ProtectError::WrittenByOthers) };
            } else if has_name {
                return Err(ProtectError::OwnedByOthers);
            }
        }
        let blocker = self.open_blocker.take().map_or_else(OpenBlocker::new, Ok)?;
        self.open_blocker.insert(blocker).block_opens(user, &memory.file, self.away_mark.as_ref())?;
        memory.blocks_opens = true;
        Ok(())
    }

    /// Returns whether a process may be blocked in opening this object. It has no descriptor for it yet.
    pub(super) fn may_have_blocked_opener(&self, memory: &MemoryObject) -> bool {
        memory.blocks_opens && self.open_guard().is_some_and(FileOpenGuard::has_waiters)
    }

    fn open_guard(&self) -> Option<&FileOpenGuard> {
        self.open_blocker.as_ref()?.guard.as_ref()
    }

    /// Releases the fanotify group if it no longer blocks the opening of any shared memory object.
    pub(super) fn release_unused_fanotify(&mut self) {
        if let Some(blocker) = &mut self.open_blocker
            && !self.objects.values().any(|memory| memory.blocks_opens)
        {
            blocker.guard = None;
        }
    }

    /// Returns a descriptor that becomes readable when a process is blocked in opening the family's shared memory, or
    /// `None` if opens were never blocked.
    #[must_use]
    pub fn blocked_open_notifier(&self) -> Option<&OwnedFd> {
        self.open_blocker.as_ref().map(|blocker| &blocker.wake_reader)
    }

    /// Unblocks the family's own processes, and returns whether another process is waiting for the family to come home.
    /// The opens of the members in `refused` fail.
    #[must_use]
    pub fn has_outside_opener(&self, family: &[LocalPid], refused: &[LocalPid]) -> bool {
        self.open_guard().is_some_and(|guard| {
            guard.end_blocked_opens(|open| family.contains(&open.pid), |open| refused.contains(&open.pid))
        })
    }
}

impl OpenBlocker {
    fn new() -> io::Result<OpenBlocker> {
        let (wake_reader, wake_writer) = pipe()?;
        ioctl_fionbio(&wake_reader, true)?;
        ioctl_fionbio(&wake_writer, true)?;
        Ok(OpenBlocker { guard: None, wake_reader: wake_reader.into(), wake_writer })
    }

    fn block_opens(&mut self, user: u32, file: &File, away_mark: Option<&AwayMark>) -> io::Result<()> {
        if let Some(guard) = &self.guard {
            return guard.watch(file);
        }
        let rule =
            BlockAllOpens { wake_writer: self.wake_writer.try_clone()?, away_mark: away_mark.cloned() };
        let guard = FileOpenGuard::start(user, rule)?;
        guard.watch(file)?;
        self.guard = Some(guard);
        Ok(())
    }
}

/// The fanotify policy that blocks every open of the shared memory, and wakes the warden. An open that cannot wait for the
/// family fails, because it would find stale content.
struct BlockAllOpens {
    wake_writer: PipeWriter,
    away_mark: Option<AwayMark>,
}

impl BlockOpenRule for BlockAllOpens {
    /// Opens by the user's own programs are blocked without a timeout, because they would otherwise read stale shared
    /// memory.
    const SAME_USER_BLOCK_TIMEOUT: Option<Duration> = None;

    fn should_block(&mut self, _: &BlockedOpen) -> bool {
        true
    }

    /// A recall would pause a task whose memory is reserved at its guest.
    fn may_others_recall(&self) -> bool {
        !self.away_mark.as_ref().is_some_and(AwayMark::exists)
    }

    fn notify_blocked(&mut self) {
        // A full pipe is readable already.
        let _ = self.wake_writer.write(&[0]);
    }
}
