//! The files that a rollback writes beside an output. Each has a name of its own until it is complete.

use std::fs::{File, Permissions};
use std::io::{self, Read, Seek, SeekFrom};
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;

use machine::procfs;
use machine::user_files::{self, PathFd};
use migration::travel::shared::data_ranges;
use rustix::fs::{Mode, OFlags, XattrFlags, fgetxattr, fsetxattr};
use tempfile::TempPath;

use crate::description::UnlinkedAttributes;
use crate::ownership::{group_of, set_group_and_mode};

/// Creates `ASIDE.new`, and lets `fill` write it. It is removed unless it gets another name.
pub(super) fn create(
    aside: &Path,
    mode: u32,
    fill: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<TempPath> {
    let (path, flags) = (aside.with_added_extension("new"), OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL);
    let file = user_files::open_output(&path, flags, Mode::RUSR | Mode::WUSR)?;
    let draft = TempPath::try_from_path(path)?;
    file.set_permissions(Permissions::from_mode(mode))?;
    fill(&file).and_then(|()| file.sync_all()).map(|()| draft)
}

/// Copies a file from `offset` on. Those who can read it can read the copy, which may have their work.
pub(super) fn of_later_content(found: &PathFd, offset: u64, aside: &Path) -> io::Result<TempPath> {
    let (original, metadata) = (found.reopen(OFlags::RDONLY | OFlags::NONBLOCK)?, found.metadata());
    create(aside, PRIVATE_MODE, |copy| {
        copy_part(&original, offset..metadata.len(), copy)?;
        set_group_and_mode(&pin(copy)?, group_of(found), metadata.mode() & 0o777)
    })
}

/// Makes `part` of `original` the content of an empty file, and keeps its holes.
pub(super) fn copy_part(mut original: &File, part: Range<u64>, mut copy: &File) -> io::Result<()> {
    copy.set_len(part.end.saturating_sub(part.start))?;
    for data in data_ranges(original, part.clone())? {
        original.seek(SeekFrom::Start(data.start))?;
        copy.seek(SeekFrom::Start(data.start - part.start))?;
        io::copy(&mut original.take(data.end - data.start), &mut copy)?;
    }
    Ok(())
}

/// Gives a file the permissions and the extended attributes of `original`, as far as its user may. Returns it, pinned.
pub(super) fn copy_attributes(original: &File, path: &Path, copy: &File) -> io::Result<PathFd> {
    UnlinkedAttributes::of(original, path, &original.metadata()?)?.apply(copy, false)?;
    copy_nfs_acl(original, copy)?;
    pin(copy)
}

fn pin(file: &File) -> io::Result<PathFd> {
    PathFd::open_trusted(&procfs::fd_path(file))
}

/// A new file inherits the ACL of its directory, which may admit other users.
fn copy_nfs_acl(original: &File, copy: &File) -> io::Result<()> {
    let read = |file| {
        let mut acl = vec![0; NFS_ACL_BYTES_MAX];
        let length = fgetxattr(file, NFS_ACL_ATTRIBUTE, &mut acl[..]).ok()?;
        Some(acl[..length].to_vec())
    };
    match read(original) {
        Some(acl) if read(copy).as_ref() != Some(&acl) => {
            Ok(fsetxattr(copy, NFS_ACL_ATTRIBUTE, &acl, XattrFlags::empty())?)
        }
        _ => Ok(()),
    }
}

pub(super) const PRIVATE_MODE: u32 = 0o600;

const NFS_ACL_ATTRIBUTE: &str = "system.nfs4_acl";
const NFS_ACL_BYTES_MAX: usize = 64 << 10;

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    #[test]
    fn a_copy_keeps_the_holes() {
        let [original, copy] = [(); 2].map(|()| tempfile::tempfile().unwrap());
        original.write_all_at(b"before, middle", 1 << 20).and_then(|()| original.set_len(1 << 30)).unwrap();
        copy_part(&original, (1 << 20) + 8..1 << 30, &copy).unwrap();
        let (mut start, copied) = ([1; 7], copy.metadata().unwrap());
        copy.read_exact_at(&mut start, 0).unwrap();
        assert_eq!((&start, copied.len()), (b"middle\0", (1 << 30) - (1 << 20) - 8));
        assert!(copied.blocks() * 512 < 8 << 20, "{} blocks", copied.blocks());
    }
}
