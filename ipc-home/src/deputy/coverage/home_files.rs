//! Inspects the files of deputies for the [undo log](super::undo_log). It opens none of them, and waits for no
//! file server.

use machine::file_system::{Capability, FileSystem};
use machine::pid::LocalPid;
use machine::procfs::{self, FdInfo};
use machine::sys::kcmp;
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, makedev, statx};
use rustix::time::{ClockId, clock_gettime};

use super::streams::StreamKind;
use super::undo_log::{Descriptor, FileState, FileTime, Files};
use crate::deputy::memory::mounts::Mounts;

/// The files of one family.
#[derive(Debug, Default)]
pub struct HomeFiles {
    mounts: Mounts,
}

impl Descriptor {
    pub(super) fn link(self) -> String {
        format!("/proc/{}/fd/{}", self.pid, self.fd)
    }
}

impl Files for HomeFiles {
    fn inspect(&mut self, descriptor: Descriptor) -> Option<FileState> {
        let wanted = StatxFlags::BASIC_STATS | StatxFlags::MNT_ID;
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
            modified_at: (stat.stx_mtime.tv_sec, stat.stx_mtime.tv_nsec.into()),
            changed_at: (stat.stx_ctime.tv_sec, stat.stx_ctime.tv_nsec.into()),
            attributes: [stat.stx_mode.into(), stat.stx_uid, stat.stx_gid, stat.stx_nlink],
            always_appends: flags & libc::O_APPEND != 0,
            // A replay does not emulate reads of an output, and opens it, which would break a lease.
            is_replayable: file_system.has(Capability::WatchedFiles)
                && flags & libc::O_ACCMODE == libc::O_WRONLY
                && !info.lines("lock").any(|lock| lock.contains(" LEASE ")),
        })
    }

    fn stream_kind(&mut self, descriptor: Descriptor) -> Option<StreamKind> {
        let flags = FdInfo::read(descriptor.pid, descriptor.fd).ok()?.flags()?;
        let stat = statx(CWD, descriptor.link(), AtFlags::STATX_DONT_SYNC, StatxFlags::BASIC_STATS).ok()?;
        let pipe = StreamKind::Pipe(makedev(stat.stx_dev_major, stat.stx_dev_minor), stat.stx_ino);
        match FileType::from_raw_mode(stat.stx_mode.into()) {
            _ if flags & libc::O_ACCMODE != libc::O_WRONLY => None,
            FileType::Fifo => Some(pipe),
            FileType::CharacterDevice if (stat.stx_rdev_major, stat.stx_rdev_minor) == NULL_DEVICE => {
                Some(pipe)
            }
            FileType::RegularFile => self.inspect(descriptor).map(|_| StreamKind::File),
            _ => None,
        }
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

    fn now(&mut self) -> FileTime {
        let now = clock_gettime(ClockId::RealtimeCoarse);
        (now.tv_sec, now.tv_nsec)
    }

    fn mount_table(&mut self, pid: LocalPid) -> Option<Vec<u8>> {
        procfs::mount_table(pid).ok()
    }
}

/// A process with more descriptors is taken to have a lock, because the search would hold up its family.
const SEARCHED_DESCRIPTORS_MAX: usize = 1024;

const NULL_DEVICE: (u32, u32) = (1, 3);
