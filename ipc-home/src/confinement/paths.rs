//! Resolves paths as another process would see them.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use machine::pid::LocalPid;
use machine::procfs;
use machine::user_files::{Credentials, PathFd};

/// The end of a path that requires a directory, and that [`Path`] ignores.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Name,
    Slash,
    /// The last component is `.` or `..`.
    Dot,
}

impl Ending {
    pub(super) fn of(path: &[u8]) -> Ending {
        match path.rsplit(|byte| *byte == b'/').find(|component| !component.is_empty()) {
            Some(b"." | b"..") => Ending::Dot,
            _ if path.ends_with(b"/") => Ending::Slash,
            _ => Ending::Name,
        }
    }

    /// Returns the text that gives a resolved path this ending.
    pub(super) fn as_bytes(self) -> &'static [u8] {
        match self {
            Ending::Name => b"",
            Ending::Slash => b"/",
            Ending::Dot => b"/.",
        }
    }
}

/// Returns the absolute form of a path that a process gives relative to descriptor `from` or its working directory.
pub(super) fn absolute_path(pid: LocalPid, from: i32, path: &[u8]) -> Result<PathBuf, i32> {
    let path = Path::new(OsStr::from_bytes(path));
    if path.is_absolute() {
        return Ok(rewrite_self_paths(pid, path));
    }
    let from = match from {
        libc::AT_FDCWD => fs::read_link(format!("/proc/{pid}/cwd")),
        fd => fs::read_link(format!("/proc/{pid}/fd/{fd}")),
    };
    let from = from.map_err(|_| libc::EBADF)?;
    // The link of a pipe or socket is not an absolute path.
    if from.is_absolute() { Ok(from.join(path)) } else { Err(libc::ENOTDIR) }
}

/// Rewrites self-referential paths such as `/proc/self` and `/dev/fd` so that they refer to process `pid`.
fn rewrite_self_paths(pid: LocalPid, path: &Path) -> PathBuf {
    let own = PathBuf::from(format!("/proc/{pid}"));
    let aliases = [
        ("/proc/self", own.clone()),
        ("/proc/thread-self", own.clone()),
        ("/dev/fd", own.join("fd")),
        ("/dev/stdin", own.join("fd/0")),
        ("/dev/stdout", own.join("fd/1")),
        ("/dev/stderr", own.join("fd/2")),
    ];
    let target = aliases.iter().find_map(|(name, target)| Some((target, path.strip_prefix(name).ok()?)));
    match target {
        Some((target, rest)) if rest.as_os_str().is_empty() => target.clone(),
        Some((target, rest)) => target.join(rest),
        None => path.to_owned(),
    }
}

/// The result of resolving a path.
pub(super) struct ResolvedPath {
    /// The resolved path. None of its directories is a symlink.
    pub(super) path: PathBuf,
    /// Whether a confined program may rename the file: true if it is regular or missing. A renamed symlink could
    /// mislead the user's other programs, and a directory can contain symlinks.
    pub(super) is_rename_allowed: bool,
}

/// Resolves an absolute path with the permissions of process `pid`. If `follows`, a final symlink is resolved too.
pub(super) fn resolve_as_process(
    pid: LocalPid,
    named_path: &Path,
    follows: bool,
) -> Result<ResolvedPath, i32> {
    let resolved = Credentials::of_process(pid).and_then(|user| {
        let named_path = expand_magic_link(pid, named_path, follows)?;
        resolve_as_user(&user, &named_path, follows).map_err(|error| {
            // Magic links in `/proc` are refused with the same error as a loop.
            let is_loop = |error: &io::Error| error.raw_os_error() == Some(libc::ELOOP);
            let is_refused = is_loop(&error)
                && !user.run_as(|| fs::metadata(&named_path)).is_err_and(|error| is_loop(&error));
            if is_refused { io::ErrorKind::PermissionDenied.into() } else { error }
        })
    });
    resolved.map_err(|error| error.raw_os_error().unwrap_or(libc::EACCES))
}

fn resolve_as_user(user: &Credentials, named_path: &Path, follows: bool) -> io::Result<ResolvedPath> {
    let root = PathFd::open_trusted(Path::new("/"))?;
    let describe = |file: PathFd| {
        Ok(ResolvedPath { path: file.real_path()?, is_rename_allowed: file.metadata().is_file() })
    };
    let Some((parent, name)) = named_path.parent().zip(named_path.file_name().map(Path::new)) else {
        return describe(root.resolve_as(user, named_path)?);
    };
    let directory = root.resolve_as(user, parent)?;
    let can_be_renamed = match user.run_as(|| directory.open_beneath(name)) {
        // A dangling link fails here, so no file can be created through it.
        Ok(entry) if follows && entry.metadata().is_symlink() => {
            return describe(directory.resolve_as(user, name)?);
        }
        Ok(entry) => entry.metadata().is_file(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => true,
        Err(error) => return Err(error),
    };
    Ok(ResolvedPath { path: directory.real_path()?.join(name), is_rename_allowed: can_be_renamed })
}

/// Replaces one of the process's own magic links, such as `/proc/PID/fd/1`, by its content, since [`PathFd`] follows
/// none.
fn expand_magic_link(pid: LocalPid, named_path: &Path, follows: bool) -> io::Result<PathBuf> {
    let own = PathBuf::from(format!("/proc/{pid}"));
    let is_link = |path: &&Path| {
        let Ok(name) = path.strip_prefix(&own) else { return false };
        ["cwd", "root", "exe"].map(Path::new).contains(&name)
            || name.parent() == Some(Path::new("fd")) && has_no_parent_components(name)
    };
    let Some(link) = named_path.ancestors().skip(usize::from(!follows)).find(is_link) else {
        return Ok(named_path.to_owned());
    };
    // The link target of a pipe or a socket is not a path.
    let mut target =
        Some(link.read_link()?).filter(|target| target.is_absolute()).ok_or(io::ErrorKind::NotFound)?;
    target.extend(named_path.components().skip(link.components().count()));
    Ok(target)
}

/// Returns whether the path has no `..` components, so that only symbolic links can change where it leads.
pub(super) fn has_no_parent_components(path: &Path) -> bool {
    path.components().all(|part| part != Component::ParentDir)
}

/// Returns whether a process has the same mount namespace and root directory as this one.
pub(super) fn has_same_root(pid: LocalPid) -> io::Result<bool> {
    let mount_namespace = |pid: &str| io::Result::Ok(fs::metadata(format!("/proc/{pid}/ns/mnt"))?.ino());
    Ok(mount_namespace(&pid.to_string())? == mount_namespace("self")?
        && fs::read_link(format!("/proc/{pid}/root"))? == Path::new("/"))
}

/// Returns an obstacle for each `/proc/PID/mem` that a confined process has open. Through it, the process could modify
/// homing's memory in the deputy.
pub(super) fn proc_mem_obstacles(pid: LocalPid) -> io::Result<Vec<String>> {
    let mut reasons = Vec::new();
    for entry in procfs::try_descriptors(pid)? {
        // The descriptor was closed in the meantime.
        let Ok(link) = fs::read_link(entry?.1) else { continue };
        if link.starts_with("/proc") && link.ends_with("mem") {
            reasons.push(format!("it is confined, and has {} open; close it", link.display()));
        }
    }
    Ok(reasons)
}
