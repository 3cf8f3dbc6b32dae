//! Reads `/proc/PID/mountinfo`; see proc_pid_mountinfo(5).

use std::fmt::Display;
use std::fs::File;
use std::io::{self, Read};

use crate::file_system::{Capability, FileSystem};

/// Returns the mounts that a task sees. `task` may be `"self"`.
///
/// # Errors
/// Fails if the task has exited, or if the table exceeds 1 MiB, which any user with a mount namespace can arrange.
pub fn mount_table(task: impl Display) -> io::Result<Vec<u8>> {
    let mut table = Vec::new();
    File::open(format!("/proc/{task}/mountinfo"))?.take(TABLE_BYTES_MAX as u64).read_to_end(&mut table)?;
    if table.len() == TABLE_BYTES_MAX {
        return Err(io::Error::other("the mount table is too large"));
    }
    Ok(table)
}

/// One line of a mount table. Its paths have the kernel's octal escapes.
#[derive(Clone, Copy, Debug)]
pub struct MountLine<'a> {
    /// The mount's ID, which the kernel reuses.
    pub id: u64,
    /// The device number, as `MAJOR:MINOR`.
    pub device: &'a [u8],
    /// The directory of the file system that is mounted.
    pub root: &'a [u8],
    /// The path of the mount.
    pub mount_point: &'a [u8],
    /// The kind of file system.
    pub file_system: FileSystem,
    /// The device or server that is mounted.
    pub source: &'a [u8],
    options: &'a [u8],
    /// The name of the kind of file system.
    pub(crate) type_name: &'a [u8],
    pub(crate) superblock_options: &'a [u8],
}

impl MountLine<'_> {
    /// Iterates over a [`mount_table`].
    pub fn all(table: &[u8]) -> impl Iterator<Item = MountLine<'_>> {
        table.split(|byte| *byte == b'\n').filter_map(MountLine::parse)
    }

    pub(crate) fn parse(line: &[u8]) -> Option<MountLine<'_>> {
        let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        let [id, _, device, root, mount_point, options, ref rest @ ..] = fields[..] else { return None };
        let mut rest = rest.iter().skip_while(|field| **field != b"-").skip(1);
        let (type_name, source) = (*rest.next()?, rest.next()?);
        let (file_system, superblock_options) =
            (FileSystem::from_name(type_name), rest.next().copied().unwrap_or_default());
        let id = str::from_utf8(id).ok()?.parse().ok()?;
        Some(MountLine {
            id,
            device,
            root,
            mount_point,
            file_system,
            source,
            options,
            type_name,
            superblock_options,
        })
    }

    /// Returns the path of the mount without escapes.
    #[must_use]
    pub fn unescaped_mount_point(&self) -> Vec<u8> {
        let (mut text, mut path) = (self.mount_point, Vec::new());
        while let Some((&first, rest)) = text.split_first() {
            let digits = rest.get(..3).filter(|_| first == b'\\');
            let escaped = digits.and_then(|digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 8).ok());
            path.push(escaped.unwrap_or(first));
            text = if escaped.is_some() { &rest[3..] } else { rest };
        }
        path
    }

    /// Returns whether a crash of this machine can lose data that was written here.
    #[must_use]
    pub fn is_writable_disk(&self) -> bool {
        !self.has_option("ro") && FileSystem::is_local_disk(self.type_name)
    }

    /// Returns whether a read can change a file's access time.
    #[must_use]
    pub fn updates_atime(&self) -> bool {
        !self.has_option("noatime") && !self.has_option("ro")
    }

    /// Returns why the file cache cannot answer for the names on this mount.
    #[must_use]
    pub fn why_uncached(&self) -> Option<&'static str> {
        self.file_system.why_not(Capability::WatchedNames).or(match () {
            () if self.updates_atime() && !self.has_option("relatime") => Some("the mount has strictatime"),
            () if self.has_option("nosymfollow") => Some("the mount has nosymfollow"),
            () => self.has_option("idmapped").then_some("the mount has an ID mapping"),
        })
    }

    /// Returns whether this is a FUSE mount of that user.
    #[must_use]
    pub fn is_fuse_of(&self, uid: u32) -> bool {
        self.superblock_options
            .split(|byte| *byte == b',')
            .any(|option| option == format!("user_id={uid}").as_bytes())
    }

    /// Returns whether the mount has an option such as `noatime`.
    fn has_option(&self, wanted: &str) -> bool {
        self.options.split(|byte| *byte == b',').any(|option| option == wanted.as_bytes())
    }
}

const TABLE_BYTES_MAX: usize = 1 << 20;
