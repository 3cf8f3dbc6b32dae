//! Finds a file that a new attempt needs, and that may only be [late](crate::boot).

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use machine::sys::namespaces::fork_child;
use machine::sys::{confine, fds, inherited, pidfd, spawn};
use tokio::time::timeout;

use super::link::Link;
use crate::boot::BootPatience;
use crate::launch::Launch;
use crate::output::redirected::absolute_path;

/// Returns the path for which the attempt should wait, if any. A child looks as the job's owner, so the caller must have no
/// other threads.
pub(super) async fn find_late_path(launch: &Launch) -> io::Result<Option<String>> {
    let Some(patience) = BootPatience::current(&launch.wardens) else { return Ok(None) };
    // A user who submits a job now would rather learn of a wrong name at once.
    let is_older = launch.submitted_unix_ms < patience.began_unix_ms;
    let (socket, childs_end) = fds::socket_pair()?;
    let look = || -> io::Result<()> {
        inherited::reset()?;
        spawn::close_fds_except(&[childs_end.as_raw_fd()])?;
        confine::become_user(launch.owner.uid, launch.owner.gid, &launch.owner.groups)?;
        confine::set_not_dumpable()?;
        let missing =
            first_missing_directory(launch).or_else(|| first_missing_file(launch).filter(|_| is_older));
        Ok(missing
            .iter()
            .try_for_each(|path| fds::send(childs_end.as_fd(), path.as_os_str().as_bytes(), None))?)
    };
    let child = pidfd::open(fork_child(|| i32::from(look().is_err())).map_err(io::Error::other)?)?;
    drop(childs_end);
    let reply = timeout(LOOKUP_TIMEOUT, Link::new(socket)?.receive_from_user()).await;
    // The parent reaps it like any other child.
    let _ = pidfd::send_signal(child.as_fd(), libc::SIGKILL);
    let path = reply.unwrap_or_else(|_| Some(launch.setting.dir.clone()));
    Ok(path.map(|path| String::from_utf8_lossy(&path).into_owned()))
}

fn first_missing_directory(launch: &Launch) -> Option<PathBuf> {
    let setting = &launch.setting;
    let program = launch.command.first().filter(|program| program.contains(&b'/'));
    let files = [&setting.stdin, &setting.stdout, &setting.stderr].into_iter().flatten().chain(program);
    let directories = files.filter_map(|name| Some(absolute_path(&setting.dir, name).parent()?.to_owned()));
    [as_path(&setting.dir).to_owned()].into_iter().chain(directories).find(|path| is_missing(path))
}

fn first_missing_file(launch: &Launch) -> Option<PathBuf> {
    let (setting, program) = (&launch.setting, launch.command.first()?);
    let search_path = setting.env.iter().rfind(|(name, _)| name == b"PATH").map(|(_, value)| value);
    let is_program_missing = match search_path {
        _ if launch.options.script.is_some() => false,
        _ if program.contains(&b'/') => is_missing(&absolute_path(&setting.dir, program)),
        Some(list) => list
            .split(|byte| *byte == b':')
            .all(|directory| is_missing(&absolute_path(&setting.dir, directory).join(as_path(program)))),
        None => false,
    };
    let input = setting.stdin.as_ref().map(|name| absolute_path(&setting.dir, name));
    input.filter(|path| is_missing(path)).or_else(|| is_program_missing.then(|| as_path(program).to_owned()))
}

fn is_missing(path: &Path) -> bool {
    matches!(path.try_exists(), Ok(false))
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// A file server that takes longer is not up yet.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);
