//! Reads the attributes of a deleted file, and gives them to its copy.

use std::ffi::OsString;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use machine::procfs;
use machine::user_files::PathFd;
use rustix::fs::{
    SealFlags, Timespec, Timestamps, XattrFlags, fcntl_add_seals, fcntl_get_seals, fgetxattr, flistxattr,
    flistxattr_query, fremovexattr, fsetxattr, futimens,
};

use crate::description::{ACL_ATTRIBUTE, SavedPath, UnlinkedAttributes};
use crate::fingerprint::modified;
use crate::ownership::{is_own, set_group_and_mode};

impl UnlinkedAttributes {
    /// `path` is the one that `/proc` shows, and `metadata` precedes any read of the file.
    pub(crate) fn of(file: &File, path: &Path, metadata: &Metadata) -> io::Result<UnlinkedAttributes> {
        let is_own = is_own(metadata);
        Ok(UnlinkedAttributes {
            // The copy of another user's file is this user's, who must still be able to read it.
            mode: if is_own { metadata.mode() & 0o7777 } else { metadata.mode() & 0o777 | 0o400 },
            group: metadata.gid(),
            accessed: (metadata.atime(), metadata.atime_nsec()),
            modified: modified(metadata),
            seals: fcntl_get_seals(file).unwrap_or(SealFlags::SEAL).bits(),
            may_be_linked: is_own && path.ends_with(format!("#{}", metadata.ino())),
            extended: if is_own { read_extended(file)? } else { Vec::new() },
        })
    }

    /// Must follow every write, `open` and `mmap` of the restore, which the mode and the seals may forbid.
    pub(crate) fn apply(&self, copy: &File, is_memfd: bool) -> io::Result<()> {
        // The directory may have given it one.
        let _ = fremovexattr(copy, ACL_ATTRIBUTE);
        for (name, value) in &self.extended {
            fsetxattr(copy, name.as_path(), value, XattrFlags::empty())?;
        }
        set_group_and_mode(&PathFd::open_trusted(&procfs::fd_path(copy))?, Some(self.group), self.mode)?;
        let [last_access, last_modification] =
            [self.accessed, self.modified].map(|(tv_sec, tv_nsec)| Timespec { tv_sec, tv_nsec });
        futimens(copy, &Timestamps { last_access, last_modification })?;
        if is_memfd {
            fcntl_add_seals(copy, SealFlags::from_bits_retain(self.seals))?;
        }
        Ok(())
    }
}

fn read_extended(file: &File) -> io::Result<Vec<(SavedPath, Vec<u8>)>> {
    let mut names = vec![0; flistxattr_query(file).unwrap_or(0)];
    let length = if names.is_empty() { 0 } else { flistxattr(file, &mut names[..])? };
    let read = |name: &[u8]| {
        let (name, mut value) = (OsString::from_vec(name.into()), vec![0; ATTRIBUTE_BYTES_MAX]);
        let length = fgetxattr(file, &name, &mut value[..])?;
        Ok((PathBuf::from(name).into(), value[..length].to_vec()))
    };
    let is_users = |name: &&[u8]| name.starts_with(b"user.") || *name == ACL_ATTRIBUTE.as_bytes();
    names[..length].split(|byte| *byte == 0).filter(is_users).map(read).collect()
}

/// Iterates over the directories in which the copy of a file with this path could get the same names as the file: those
/// above it that still exist, as far as they are on one file system.
pub(crate) fn directories_for(
    path: &Path,
    open: impl Fn(&Path) -> io::Result<PathFd>,
) -> impl Iterator<Item = PathFd> {
    let mut device = None;
    let existing = path.ancestors().skip(1).filter_map(move |directory| open(directory).ok());
    existing.take_while(move |found| *device.get_or_insert(found.metadata().dev()) == found.metadata().dev())
}

const ATTRIBUTE_BYTES_MAX: usize = 64 << 10;
