//! Inspects and watches the files of deputies for the [undo log](super::undo_log). It opens none of them, and waits for no
//! file server.

use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;

use machine::file_system::{Capability, FileSystem};
use machine::pid::LocalPid;
use machine::procfs::{self, FdInfo};
use machine::sys::kcmp;
use rustix::fs::inotify::{self, ReadFlags, WatchFlags};
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use rustix::io::Errno;

use super::undo_log::{Descriptor, FileState, Files};
use crate::deputy::memory::mounts::Mounts;

/// The files of one family.
#[derive(Debug, Default)]
pub struct HomeFiles {
    mounts: Mounts,
    /// The inotify instance stays open after its first use, because closing it takes milliseconds.
    inotify: Option<OwnedFd>,
    watches: Vec<i32>,
}

impl HomeFiles {
    /// Ends all watches, and forgets what they have seen.
    pub(super) fn unwatch_all(&mut self) {
        let Some(inotify) = &self.inotify else { return };
        // The watch of a deleted file is gone already.
        self.watches.drain(..).for_each(|watch| _ = inotify::remove_watch(inotify, watch));
        while self.has_seen_use() {}
    }

    fn try_watch(&mut self, descriptor: Descriptor) -> Option<i32> {
        if self.inotify.is_none() {
            self.inotify = file_cache::open_inotify(procfs::real_uid(descriptor.pid).ok()?).ok();
        }
        // Any other open file description is closed during the watch, or still exists when the file is truncated.
        let events = WatchFlags::OPEN | WatchFlags::ACCESS | WatchFlags::CLOSE | WatchFlags::ONESHOT;
        inotify::add_watch(self.inotify.as_ref()?, descriptor.link(), events).ok()
    }
}

impl Descriptor {
    fn link(self) -> String {
        format!("/proc/{}/fd/{}", self.pid, self.fd)
    }
}

impl Files for HomeFiles {
    fn inspect(&mut self, descriptor: Descriptor) -> Option<FileState> {
        let wanted = StatxFlags::TYPE | StatxFlags::SIZE | StatxFlags::MNT_ID;
        let stat = statx(CWD, descriptor.link(), AtFlags::STATX_DONT_SYNC, wanted).ok()?;
        let is_directory = match FileType::from_raw_mode(stat.stx_mode.into()) {
            FileType::RegularFile => false,
            FileType::Directory => true,
            _ => return None,
        };
        // A read of a file in /proc, /sys or FUSE can do anything.
        let file_system =
            self.mounts.file_system_of(descriptor.pid, &stat).filter(|kind| *kind != FileSystem::Other)?;
        let info = FdInfo::read(descriptor.pid, descriptor.fd).ok()?;
        let flags = info.flags()?;
        Some(FileState {
            is_directory,
            offset: info.offset()?,
            size: stat.stx_size,
            always_appends: flags & libc::O_APPEND != 0,
            // A process that shares a readable descriptor can map it. The undo needs the file's lease for itself.
            reveals_readers: file_system.has(Capability::WatchedFiles)
                && flags & libc::O_ACCMODE == libc::O_WRONLY
                && !info.lines("lock").any(|lock| lock.contains(" LEASE ")),
        })
    }

    fn is_same(&mut self, one: Descriptor, other: Descriptor) -> bool {
        kcmp::may_be_same_file((one.pid.get(), one.fd), (other.pid.get(), other.fd))
    }

    fn shares_table(&mut self, pid: LocalPid, tid: LocalPid) -> bool {
        pid == tid || kcmp::share_files(pid, tid)
    }

    fn may_have_posix_lock(&mut self, pid: LocalPid) -> bool {
        let Ok(descriptors) = procfs::try_descriptors(pid) else { return true };
        descriptors.enumerate().any(|(count, entry)| {
            count >= SEARCHED_DESCRIPTORS_MAX
                || entry.map_or(true, |(fd, _)| procfs::may_have_posix_lock(pid, fd))
        })
    }

    fn watch(&mut self, descriptor: Descriptor) -> bool {
        // A file that is watched already has two open file descriptions.
        let watch = self.try_watch(descriptor).filter(|watch| !self.watches.contains(watch));
        self.watches.extend(watch);
        watch.is_some()
    }

    fn has_seen_use(&mut self) -> bool {
        let Some(inotify) = &self.inotify else { return false };
        let mut buffer = [MaybeUninit::uninit(); 1024];
        let mut reader = inotify::Reader::new(inotify, &mut buffer);
        loop {
            match reader.next() {
                Ok(event) if event.events() == ReadFlags::IGNORED => {}
                Ok(_) => return true,
                Err(errno) => return errno != Errno::AGAIN && !self.watches.is_empty(),
            }
        }
    }
}

/// A process with more descriptors is taken to have a lock, because the search would hold up its family.
const SEARCHED_DESCRIPTORS_MAX: usize = 1024;
