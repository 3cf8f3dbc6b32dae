//! Finds out whether a file that a replay uses has changed since the family's first append.
//!
//! Such a change may be a reaction to the append, like the next task after a result. A family that wrote the same bytes
//! after reading it would have skipped the earlier content.

use std::ffi::OsStr;
use std::fs::Metadata;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::UNIX_EPOCH;

use machine::pid::LocalPid;
use machine::procfs;
use machine::user_files::{Credentials, PathFd};
use migration::process::memory::open_memory;
use migration::travel::shared;
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};

use crate::deputy::coverage::undo_log::{Descriptor, FileTime};

/// The files of a replay.
#[derive(Debug)]
pub(super) struct Inputs {
    /// When the first append began.
    pub(super) since: FileTime,
}

impl Inputs {
    /// Returns whether the file of a descriptor has changed, or `None` unless it is a regular file or a directory.
    pub(super) fn has_changed(&self, descriptor: Descriptor) -> Option<bool> {
        self.has_target_changed(&descriptor.link())
    }

    /// Returns whether a process maps a file that has changed. It reads such a file without any call.
    pub(super) fn maps_changed_file(&self, pid: LocalPid) -> bool {
        // The recovery itself has written the shared memory.
        let maps = procfs::maps(pid).unwrap_or_default().into_iter();
        maps.filter(|map| map.inode != 0 && shared::id_of_mapping(pid, map).is_none()).any(|map| {
            self.has_target_changed(&format!("/proc/{pid}/map_files/{:x}-{:x}", map.start, map.end))
                == Some(true)
        })
    }

    /// Returns whether a lookup of the path at this address may have had another outcome before the first append.
    pub(super) fn has_path_changed(&self, directory: Descriptor, address: u64) -> bool {
        let mut text = [0; libc::PATH_MAX as usize];
        // The call has ignored or refused a path that cannot be read.
        let _ = open_memory(directory.pid).and_then(|memory| memory.read_at(&mut text, address));
        let path = text.split(|byte| *byte == 0).next().unwrap_or_default();
        if path.is_empty() && directory.fd != libc::AT_FDCWD {
            return self.has_changed(directory) == Some(true);
        }
        self.look_up(directory, Path::new(OsStr::from_bytes(path))).unwrap_or(true)
    }

    /// Checks the file at a path, or else the directory that lacks it, and the links and directories that lead there.
    fn look_up(&self, directory: Descriptor, path: &Path) -> io::Result<bool> {
        let (tid, user) = (directory.pid, Credentials::of_process(directory.pid)?);
        let start = match directory.fd {
            _ if path.is_absolute() => format!("/proc/{tid}/root"),
            libc::AT_FDCWD => format!("/proc/{tid}/cwd"),
            _ => directory.link(),
        };
        let start = PathFd::open_trusted(start.as_ref())?;
        let open = |part: &Path| match path.is_absolute() {
            true => start.open_in_root(part),
            false => start.resolve_as(&user, &Path::new(".").join(part)),
        };
        user.run_as(|| {
            let (mut is_found, mut child) = (false, None::<&OsStr>);
            for part in path.ancestors() {
                let name = std::mem::replace(&mut child, part.file_name());
                let Ok(file) = open(part) else { continue };
                let entry = name.and_then(|name| file.open_beneath(name.as_ref()).ok());
                // Every new entry changes a directory, so one on the way counts only if it is new itself.
                if !is_found && self.is_newer(file.metadata())
                    || self.is_created_later(file.metadata())
                    || entry
                        .is_some_and(|entry| entry.metadata().is_symlink() && self.is_newer(entry.metadata()))
                {
                    return Ok(true);
                }
                is_found = true;
            }
            Ok(!is_found)
        })
    }

    fn has_target_changed(&self, link: &str) -> Option<bool> {
        let stat = statx(CWD, link, AtFlags::STATX_DONT_SYNC, StatxFlags::TYPE | StatxFlags::CTIME).ok()?;
        let kind = FileType::from_raw_mode(stat.stx_mode.into());
        matches!(kind, FileType::RegularFile | FileType::Directory)
            .then(|| (stat.stx_ctime.tv_sec, i64::from(stat.stx_ctime.tv_nsec)) >= self.since)
    }

    fn is_newer(&self, file: &Metadata) -> bool {
        (file.ctime(), file.ctime_nsec()) >= self.since
    }

    fn is_created_later(&self, file: &Metadata) -> bool {
        let created = file.created().ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        created
            .is_some_and(|time| (time.as_secs().cast_signed(), i64::from(time.subsec_nanos())) >= self.since)
    }
}
