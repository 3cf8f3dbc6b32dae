//! Persists the restrictions of confined programs, which may do less at home while they are away. Each program has a
//! small file next to the warden sockets, so the restrictions survive agent and warden restarts.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use ipc_home::confinement::{Bounds, Profile};
use migration::procfs;

/// Saves the restrictions of a process that is about to execute its program.
///
/// # Errors
/// Fails if the file cannot be written. The program must not be started in that case.
pub fn remember(wardens: &Path, pid: u32, bounds: &Bounds) -> io::Result<()> {
    let text = [bounds.profile.name().as_bytes(), b"\n", bounds.directory.as_os_str().as_bytes()].concat();
    fs::write(file(wardens, pid)?, text)
}

/// Returns the restrictions of a process at home: its own, or those of its nearest confined ancestor.
///
/// # Errors
/// Fails if restrictions exist but cannot be read, or if the process has exited.
pub fn bounds(wardens: &Path, pid: u32) -> io::Result<Option<Bounds>> {
    let mut next = pid;
    for _ in 0..ANCESTORS_MAX {
        match fs::read(file(wardens, next)?) {
            Ok(text) => return understood(&text).map(Some),
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            Err(_) => {}
        }
        next = procfs::status_value(&next.to_string(), "PPid")?.parse().unwrap_or(0);
        if next <= 1 {
            return Ok(None);
        }
    }
    Err(io::Error::other("cannot determine confinement: the process has too many ancestors"))
}

/// Returns whether any process is confined.
#[must_use]
pub fn are_there(wardens: &Path) -> bool {
    files(wardens).next().is_some()
}

/// Removes the files of processes that have exited.
pub fn forget_ended(wardens: &Path) {
    for path in files(wardens) {
        let pid =
            path.file_stem().and_then(OsStr::to_str).and_then(|name| name.split('-').next()?.parse().ok());
        let is_over = match pid.map(|pid| file(wardens, pid)) {
            None => true,
            Some(Ok(own)) => own != path,
            // Other errors, such as running out of descriptors, do not prove that the process has exited.
            Some(Err(error)) => {
                error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(libc::ESRCH)
            }
        };
        if is_over {
            // If this fails, the next cleanup retries.
            let _ = fs::remove_file(path);
        }
    }
}

fn files(wardens: &Path) -> impl Iterator<Item = PathBuf> {
    let entries = fs::read_dir(wardens).into_iter().flatten().flatten().map(|entry| entry.path());
    entries.filter(|path| path.extension().is_some_and(|extension| extension == EXTENSION))
}

/// Returns the path of a process's file. The start time in the name distinguishes a reused PID.
fn file(wardens: &Path, pid: u32) -> io::Result<PathBuf> {
    let start_ticks = procfs::stat_field(pid, START_TICKS_FIELD)?;
    Ok(wardens.join(format!("{pid}-{start_ticks}.{EXTENSION}")))
}

fn understood(text: &[u8]) -> io::Result<Bounds> {
    let mut parts = text.splitn(2, |byte| *byte == b'\n');
    let profile = parts.next().and_then(|name| std::str::from_utf8(name).ok()?.parse::<Profile>().ok());
    let directory = parts.next().filter(|directory| directory.starts_with(b"/"));
    let both = profile.zip(directory).ok_or_else(|| io::Error::other("the process's confinement file is corrupt"))?;
    Ok(Bounds { profile: both.0, directory: OsStr::from_bytes(both.1).into() })
}

const EXTENSION: &str = "confined";

/// `starttime` in proc(5)'s list for `stat`.
const START_TICKS_FIELD: usize = 22;

/// Maximum number of ancestors to search for a confined process.
const ANCESTORS_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn children_have_the_bounds_of_their_parents() {
        let wardens = tempfile::tempdir().unwrap();
        let own = std::process::id();
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        assert_eq!(bounds(wardens.path(), child.id()).unwrap(), None);
        let files = Bounds { profile: Profile::Files, directory: "/home/ana/a b\n".into() };
        remember(wardens.path(), own, &files).unwrap();
        assert_eq!(bounds(wardens.path(), child.id()).unwrap(), Some(files));
        let compute = Bounds { profile: Profile::Compute, directory: "/".into() };
        remember(wardens.path(), child.id(), &compute).unwrap();
        let of_child = bounds(wardens.path(), child.id());
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(of_child.unwrap(), Some(compute));
        forget_ended(wardens.path());
        assert_eq!(fs::read_dir(wardens.path()).unwrap().count(), 1);
        fs::write(file(wardens.path(), own).unwrap(), "levitate\n/").unwrap();
        assert!(bounds(wardens.path(), own).is_err(), "a corrupt file must be an error, not mean unconfined");
    }
}
