//! Persists the restrictions of confined programs, which may do less at home while they are away. Each program has a
//! small file next to the warden sockets, so the restrictions survive agent and warden restarts.

use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use ipc_home::confinement::{ConfinementPolicy, Profile};
use machine::config::files_with_extension;
use machine::procfs;

/// Saves the restrictions of a process that is about to execute its program.
///
/// # Errors
/// Fails if the file cannot be written. The program must not be started in that case.
pub fn save_policy(wardens_dir: &Path, pid: u32, policy: &ConfinementPolicy) -> io::Result<()> {
    let text = [policy.profile.name().as_bytes(), b"\n", policy.start_dir.as_os_str().as_bytes()].concat();
    fs::write(policy_path(wardens_dir, pid)?, text)
}

/// Returns the restrictions of a process at home: its own, or those of its nearest confined ancestor.
///
/// # Errors
/// Fails if restrictions exist but cannot be read, or if the process has exited.
pub fn policy_of(wardens_dir: &Path, pid: u32) -> io::Result<Option<ConfinementPolicy>> {
    let mut next = pid;
    for _ in 0..ANCESTOR_SEARCH_MAX {
        match fs::read(policy_path(wardens_dir, next)?) {
            Ok(text) => return parse_policy(&text).map(Some),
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
pub fn any_policy_exists(wardens_dir: &Path) -> bool {
    files_with_extension(wardens_dir, POLICY_EXTENSION).next().is_some()
}

/// Removes the confinement files of processes that have exited.
pub fn remove_stale(wardens_dir: &Path) {
    for path in files_with_extension(wardens_dir, POLICY_EXTENSION) {
        let pid =
            path.file_stem().and_then(OsStr::to_str).and_then(|name| name.split('-').next()?.parse().ok());
        let is_stale = match pid.map(|pid| policy_path(wardens_dir, pid)) {
            None => true,
            Some(Ok(current_path)) => current_path != path,
            // Other errors, such as running out of descriptors, do not prove that the process has exited.
            Some(Err(error)) => {
                error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(libc::ESRCH)
            }
        };
        if is_stale {
            // If this fails, the next cleanup retries.
            let _ = fs::remove_file(path);
        }
    }
}

/// Returns the path of a process's confinement file. The start time in the name distinguishes a reused PID.
fn policy_path(wardens_dir: &Path, pid: u32) -> io::Result<PathBuf> {
    let start_ticks = procfs::start_ticks(pid)?;
    Ok(wardens_dir.join(format!("{pid}-{start_ticks}.{POLICY_EXTENSION}")))
}

fn parse_policy(text: &[u8]) -> io::Result<ConfinementPolicy> {
    let mut parts = text.splitn(2, |byte| *byte == b'\n');
    let profile = parts.next().and_then(|name| std::str::from_utf8(name).ok()?.parse::<Profile>().ok());
    let directory = parts.next().filter(|directory| directory.starts_with(b"/"));
    let (Some(profile), Some(directory)) = (profile, directory) else {
        return Err(io::Error::other("the process's confinement file is corrupt"));
    };
    Ok(ConfinementPolicy { profile, start_dir: OsStr::from_bytes(directory).into() })
}

/// Extension of the file with the restrictions of one process.
pub const POLICY_EXTENSION: &str = "confined";

/// Maximum number of ancestors to search for a confined process.
const ANCESTOR_SEARCH_MAX: usize = 1024;

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn children_inherit_the_confinement_of_their_parents() {
        let wardens_dir = tempfile::tempdir().unwrap();
        let own_pid = std::process::id();
        let mut child = Command::new("sleep").arg("60").spawn().unwrap();
        assert_eq!(policy_of(wardens_dir.path(), child.id()).unwrap(), None);
        let files = ConfinementPolicy { profile: Profile::Files, start_dir: "/home/ana/a b\n".into() };
        save_policy(wardens_dir.path(), own_pid, &files).unwrap();
        assert_eq!(policy_of(wardens_dir.path(), child.id()).unwrap(), Some(files));
        let compute = ConfinementPolicy { profile: Profile::Compute, start_dir: "/".into() };
        save_policy(wardens_dir.path(), child.id(), &compute).unwrap();
        let child_policy = policy_of(wardens_dir.path(), child.id());
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(child_policy.unwrap(), Some(compute));
        remove_stale(wardens_dir.path());
        assert_eq!(fs::read_dir(wardens_dir.path()).unwrap().count(), 1);
        fs::write(policy_path(wardens_dir.path(), own_pid).unwrap(), "levitate\n/").unwrap();
        assert!(
            policy_of(wardens_dir.path(), own_pid).is_err(),
            "a corrupt file must be an error, not mean unconfined"
        );
    }
}
