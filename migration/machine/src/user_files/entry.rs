//! Resolves a path without letting another user choose where it leads.
//!
//! | a symbolic link of | is followed by root | is followed by another user |
//! |---|---|---|
//! | the caller, or root | unless another user could have moved it there | yes |
//! | another user | no | if it leads to a file of that user, who could as well have moved the file there, or to a directory of root, and is not in a directory like `/tmp` |

use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, PROC_SUPER_MAGIC, ResolveFlags, fstatfs, openat};
use rustix::io::Errno;
use rustix::process::{geteuid, getuid};

use super::credentials::is_unmapped;
use super::{Credentials, PathFd};
use crate::procfs;

/// A name in a directory that is held open, and the file that had the name.
#[derive(Debug)]
pub struct Entry {
    directory: PathFd,
    name: OsString,
    file: Option<PathFd>,
}

/// The links of other users that are followed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Links {
    Never,
    ToTheirOwner,
    Always,
}

impl Links {
    fn for_caller() -> Links {
        if geteuid().is_root() { Links::Never } else { Links::ToTheirOwner }
    }
}

/// The rules and the progress of one lookup.
struct Walk {
    links: Links,
    check: fn(&Entry) -> io::Result<()>,
    followed_links: usize,
}

impl Entry {
    /// Finds the entry to which a path leads, with the calling thread's permissions. Only its directory must exist.
    ///
    /// # Errors
    /// `PermissionDenied`, with the name of the link, if one is not followed, and the errors of open(2).
    pub fn locate(path: &Path) -> io::Result<Entry> {
        Entry::locate_by(path, Links::for_caller(), |_| Ok(()))
    }

    /// Like [`Entry::locate`], for a server that acts for `user`. Links in `/proc` would lead to the server's own files.
    ///
    /// # Errors
    /// Also ELOOP for such a link, and the errors of [`Credentials::run_as`].
    pub fn locate_as(user: &Credentials, path: &Path) -> io::Result<Entry> {
        let refuse_proc_link = |entry: &Entry| match entry.file().filter(|file| file.metadata.is_symlink()) {
            Some(link) if fstatfs(link)?.f_type == PROC_SUPER_MAGIC => Err(Errno::LOOP.into()),
            _ => Ok(()),
        };
        user.run_as(|| Entry::locate_by(path, Links::for_caller(), refuse_proc_link))
    }

    /// Like [`Entry::locate`], for something that other users publish by links. Root follows those as any user does.
    ///
    /// # Errors
    /// As for that function.
    pub fn locate_published(path: &Path) -> io::Result<Entry> {
        Entry::locate_by(path, Links::ToTheirOwner, |_| Ok(()))
    }

    /// Finds an entry, and calls `check` for each one on the way.
    pub(super) fn locate_by(
        path: &Path,
        links: Links,
        check: fn(&Entry) -> io::Result<()>,
    ) -> io::Result<Entry> {
        let start = if path.is_absolute() { "/" } else { "." };
        Entry::walk(
            PathFd::open_trusted(start.as_ref())?,
            path,
            &mut Walk { links, check, followed_links: 0 },
        )
    }

    /// Looks up one name in a directory. If it is a link, the entry's file is the link itself.
    ///
    /// # Errors
    /// Returns the errors of openat2(2) other than ENOENT.
    pub fn in_directory(directory: PathFd, name: &OsStr) -> io::Result<Entry> {
        let open = |flags| {
            PathFd::open(
                directory.as_fd(),
                name.as_ref(),
                flags | OFlags::NOFOLLOW,
                ResolveFlags::NO_SYMLINKS,
            )
        };
        // Only `O_DIRECTORY` triggers an automount.
        let opened = open(OFlags::DIRECTORY).or_else(|error| match error.kind() {
            io::ErrorKind::NotADirectory => open(OFlags::empty()),
            _ => Err(error),
        });
        let file = match opened {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            opened => Some(opened?),
        };
        Ok(Entry { directory, name: name.to_owned(), file })
    }

    /// Returns the directory that contains the entry.
    #[must_use]
    pub fn directory(&self) -> &PathFd {
        &self.directory
    }

    /// Returns the file that had the name when it was looked up.
    #[must_use]
    pub fn file(&self) -> Option<&PathFd> {
        self.file.as_ref()
    }

    /// Like [`Entry::file`], for a file that must exist.
    ///
    /// # Errors
    /// ENOENT if there was none.
    pub fn into_file(self) -> io::Result<PathFd> {
        self.file.ok_or_else(|| Errno::NOENT.into())
    }

    /// Like [`Entry::into_file`], for a file that receives the caller's output.
    ///
    /// # Errors
    /// Also `PermissionDenied` if another user has put it into a directory like `/tmp`, or may have linked it here.
    pub fn into_output(self) -> io::Result<PathFd> {
        self.check_hard_link()?;
        if let Some(owner) = self.planter() {
            return Err(
                self.refusal(&format!("belongs to UID {owner}, who could read the output; use another name"))
            );
        }
        self.into_file()
    }

    /// Opens the file that has the name now, which may be a link.
    ///
    /// # Errors
    /// Returns the errors of openat2(2).
    pub fn look_up_again(&self) -> io::Result<PathFd> {
        self.directory.open_beneath(self.name.as_ref())
    }

    /// Returns a path through the open directory, for calls that do not follow the last component, such as mkdir(2),
    /// rename(2) and unlink(2). It is valid for the lifetime of the entry.
    #[must_use]
    pub fn proc_fd_path(&self) -> PathBuf {
        self.directory.proc_fd_path().join(&self.name)
    }

    fn walk(start: PathFd, path: &Path, walk: &mut Walk) -> io::Result<Entry> {
        if path.as_os_str().is_empty() {
            return Err(Errno::NOENT.into());
        }
        let mut directory = if path.is_absolute() { PathFd::open_trusted("/".as_ref())? } else { start };
        let parts = path.components().filter(|part| *part != Component::RootDir);
        let mut names: Vec<&OsStr> = parts.map(Component::as_os_str).collect();
        // These endings require a directory.
        if [&b"/"[..], b"/."].iter().any(|end| path.as_os_str().as_encoded_bytes().ends_with(end)) {
            names.push(".".as_ref());
        }
        let last = names.pop().ok_or(Errno::NOENT)?;
        for name in names {
            directory = Entry::in_directory(directory, name)?.follow(walk)?.into_file()?;
        }
        Entry::in_directory(directory, last)?.follow(walk)
    }

    fn follow(self, walk: &mut Walk) -> io::Result<Entry> {
        (walk.check)(&self)?;
        let Some(link) = self.file.as_ref().filter(|file| file.metadata.is_symlink()) else {
            return Ok(self);
        };
        walk.followed_links += 1;
        if walk.followed_links > LINKS_MAX {
            return Err(Errno::LOOP.into());
        }
        let (owner, text) = (link.metadata.uid(), link.link_target()?);
        // In a rootless container, root's links look like anyone's.
        let may_be_roots = is_unmapped(owner) && self.directory.metadata.mode() & libc::S_IWOTH == 0;
        let is_foreign = walk.links != Links::Always && is_foreign(&link.metadata) && !may_be_roots;
        let why = match is_foreign {
            true => format!("is a symbolic link that belongs to UID {owner}"),
            false => "is a symbolic link in a directory that other users can change".into(),
        };
        let refusal = self.refusal(&format!("{why}; if you trust it, name its target instead"));
        let is_refused = match walk.links {
            Links::Never => is_foreign || self.is_name_foreign() || self.may_be_foreign_hard_link(),
            Links::ToTheirOwner => self.planter().is_some(),
            Links::Always => false,
        };
        if is_refused {
            return Err(refusal);
        }
        let target = match fstatfs(link)?.f_type == PROC_SUPER_MAGIC {
            true => self.follow_in_proc(&text, walk)?,
            false => Entry::walk(self.directory, &text, walk)?,
        };
        // Labs link to scratch space that root has set up. The rest of the path is the caller's choice.
        let is_harmless = |file: &PathFd| {
            file.metadata.uid() == owner
                || file.metadata.uid() == 0 && file.metadata.is_dir() && !geteuid().is_root()
        };
        if is_foreign && !target.file().is_some_and(is_harmless) {
            return Err(refusal);
        }
        Ok(target)
    }

    /// Lets the kernel follow a link such as `/proc/self/fd/1`, whose text need not be a path.
    fn follow_in_proc(self, text: &Path, walk: &mut Walk) -> io::Result<Entry> {
        // A process that only acts as a user must not reach its own descriptors.
        let resolve = if getuid() == geteuid() { ResolveFlags::empty() } else { ResolveFlags::NO_MAGICLINKS };
        let file = PathFd::open(self.directory.as_fd(), self.name.as_ref(), OFlags::empty(), resolve)?;
        let is_named = file.metadata.is_file() && text.is_absolute();
        let named = is_named.then(|| Entry::walk(PathFd::open_trusted("/".as_ref())?, text, walk));
        let named =
            named.and_then(Result::ok).filter(|named| named.file().is_some_and(|it| it.is_same_file(&file)));
        Ok(named.unwrap_or(Entry { file: Some(file), ..self }))
    }

    /// Returns whether another user can move the caller's files to this name.
    fn is_name_foreign(&self) -> bool {
        let directory = &self.directory.metadata;
        is_foreign(directory) || is_shared(directory) && !is_sticky(directory)
    }

    /// Returns whether another user may have linked a file here that they cannot use themselves.
    fn may_be_foreign_hard_link(&self) -> bool {
        let directory = &self.directory.metadata;
        let is_linked = |file: &PathFd| {
            !file.metadata.is_dir()
                && file.metadata.nlink() > 1
                && (is_shared(directory) || is_foreign(directory) && file.metadata.uid() != directory.uid())
        };
        self.file().is_some_and(is_linked)
            && procfs::read_small_file("/proc/sys/fs/protected_hardlinks").is_none_or(|on| on.trim() == "0")
    }

    /// Returns the other user who has put the file into a directory like `/tmp`, where its name was free for all.
    pub(super) fn planter(&self) -> Option<u32> {
        let directory = &self.directory.metadata;
        let is_public = is_shared(directory) && is_sticky(directory);
        let foreign = self.file().filter(|file| is_public && is_foreign(&file.metadata));
        foreign.map(|file| file.metadata.uid()).filter(|owner| *owner != directory.uid())
    }

    pub(super) fn check_hard_link(&self) -> io::Result<()> {
        match self.may_be_foreign_hard_link() {
            true => Err(self.refusal("is a hard link that another user may have made; use another name")),
            false => Ok(()),
        }
    }

    pub(super) fn refusal(&self, predicate: &str) -> io::Error {
        let path = self.directory.real_path().unwrap_or_default().join(&self.name);
        io::Error::new(io::ErrorKind::PermissionDenied, format!("{} {predicate}", path.display()))
    }
}

/// Opens a file for reading. For root it is [located](Entry::locate). Other users follow every link, as their shell
/// does, because shared data is often reached through a colleague's links.
///
/// # Errors
/// As for [`Entry::locate`].
pub fn open_input(path: &Path, flags: OFlags) -> io::Result<File> {
    if !geteuid().is_root() {
        return Ok(openat(CWD, path, flags | OFlags::NOCTTY | OFlags::CLOEXEC, Mode::empty())?.into());
    }
    let entry = Entry::locate(path)?;
    entry.check_hard_link()?;
    entry.into_file()?.reopen(flags)
}

/// Opens a file with these flags for writing, or creates it with `mode`. It is [located](Entry::locate), and refused if
/// another user has put it into a directory like `/tmp`, as with the sysctl `fs.protected_regular`.
///
/// # Errors
/// As for [`Entry::locate`].
pub fn open_output(path: &Path, flags: OFlags, mode: Mode) -> io::Result<File> {
    let mut entry = Entry::locate(path)?;
    if entry.file.is_none() {
        let creating = flags | OFlags::CREATE | OFlags::EXCL | OFlags::NOCTTY | OFlags::CLOEXEC;
        match openat(&entry.directory, &entry.name, creating, mode) {
            // The tasks of an array often share one file.
            Err(Errno::EXIST) => entry = Entry::locate(path)?,
            created => return Ok(created?.into()),
        }
    }
    entry.into_output()?.reopen(flags)
}

pub(super) fn is_foreign(file: &Metadata) -> bool {
    ![0, geteuid().as_raw()].contains(&file.uid())
}

/// Returns whether users other than a directory's owner can create entries in it. The group `root` does not count.
fn is_shared(directory: &Metadata) -> bool {
    directory.mode() & libc::S_IWOTH != 0 || directory.mode() & libc::S_IWGRP != 0 && directory.gid() != 0
}

pub(super) fn is_sticky(directory: &Metadata) -> bool {
    directory.mode() & libc::S_ISVTX != 0
}

/// The kernel's limit on the links in one lookup.
const LINKS_MAX: usize = 40;

#[cfg(test)]
mod tests;
