//! Accesses the files to which a job's output is redirected, with the permissions of its owner.
//!
//! A file server can block an access for ever. So each has a thread of its own, and a user has only a few of them.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use cluster::queue::JobOwner;
use machine::accounts::fetch_allowed_groups;
use machine::shares::Quotas;
use machine::user_files::{Credentials, Entry, PathFd};
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::{CHUNK_BYTES_MAX, OutputChunk};
use crate::launch::Launch;
use crate::owner;

/// A file that a job at this node has named for one of its streams.
#[derive(Debug)]
pub struct RedirectedOutput {
    /// The job's owner.
    pub owner: JobOwner,
    /// Whether the job was submitted at this node.
    pub is_origin: bool,
    /// Whether the job must not gain root or foreign groups here.
    pub is_restricted: bool,
    /// The absolute path of the file.
    pub path: PathBuf,
    /// For standard error, the file of standard output. If both are one file, only standard output shows it.
    pub shown_as_stdout: Option<PathBuf>,
}

impl RedirectedOutput {
    /// Reads a chunk, as [`super::read`] does. Anything but a regular file counts as empty.
    ///
    /// # Errors
    /// Fails if the job's program could not read the file, or its file system does not answer.
    pub async fn read(self, offset: u64) -> io::Result<OutputChunk> {
        let RedirectedOutput { mut owner, is_origin, is_restricted, path, shown_as_stdout } = self;
        if let Some(refusal) =
            owner::check(&owner, is_origin, is_restricted).await.map_err(io::Error::other)?
        {
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, refusal));
        }
        // A finished job must not preserve the groups that its owner has left since.
        owner.groups.push(owner.gid);
        owner.groups = fetch_allowed_groups(owner.uid, &owner.groups).await.map_err(io::Error::other)?;
        if !owner.groups.contains(&owner.gid) {
            owner.gid = NO_GROUP;
        }
        access_as(&owner, move |user| {
            if shown_as_stdout.as_ref() == Some(&path) {
                return Ok(OutputChunk::default());
            }
            let Some(found) = find_regular_file(user, &path)? else { return Ok(OutputChunk::default()) };
            let stdout = shown_as_stdout.and_then(|stdout| find_regular_file(user, &stdout).ok()?);
            if stdout.is_some_and(|stdout| stdout.is_same_file(&found)) {
                return Ok(OutputChunk::default());
            }
            user.run_as(|| {
                // On NFS, only `open` refreshes the size.
                let mut file = File::open(found.proc_fd_path())?;
                let (offset, mut bytes) = (offset.min(file.metadata()?.len()), Vec::new());
                file.seek(SeekFrom::Start(offset))?;
                file.take(CHUNK_BYTES_MAX).read_to_end(&mut bytes)?;
                Ok(OutputChunk { offset, bytes, turns: Vec::new() })
            })
        })
        .await
    }
}

/// Appends the line for which users of Slurm search the error file of a script that has exceeded its time limit.
pub(crate) async fn report_time_limit(launch: &Launch) {
    let Some(path) = launch.setting.stderr.as_deref().map(|name| absolute_path(&launch.setting.dir, name))
    else {
        return;
    };
    let line = format!("homing: error: *** JOB {} CANCELLED DUE TO TIME LIMIT ***\n", launch.task.job);
    let appended = access_as(&launch.owner, move |user| {
        let Some(found) = find_regular_file(user, &path)? else { return Ok(()) };
        user.run_as(|| File::options().append(true).open(found.proc_fd_path())?.write_all(line.as_bytes()))
    });
    if let Err(error) = appended.await {
        tracing::warn!(%error, "cannot report the time limit in the job's error file");
    }
}

/// Returns the path of a file that a job in the directory `dir` names.
#[must_use]
pub fn absolute_path(dir: &[u8], name: &[u8]) -> PathBuf {
    Path::new(OsStr::from_bytes(dir)).join(OsStr::from_bytes(name))
}

/// Returns `None` for a device, a FIFO, a descriptor of the job, and a file in which the kernel would describe this process.
fn find_regular_file(user: &Credentials, path: &Path) -> io::Result<Option<PathFd>> {
    let found = match Entry::locate_as(user, path).and_then(|entry| user.run_as(|| entry.into_output())) {
        Err(error) if error.raw_os_error() == Some(libc::ELOOP) => return Ok(None),
        found => found?,
    };
    let is_proc = user.run_as(|| Ok(rustix::fs::fstatfs(&found)?.f_type == libc::PROC_SUPER_MAGIC))?;
    Ok((found.metadata().is_file() && !is_proc).then_some(found))
}

async fn access_as<T: Send + 'static>(
    owner: &JobOwner,
    access: impl FnOnce(&Credentials) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    static THREADS: LazyLock<Quotas> = LazyLock::new(|| Quotas::new(THREADS_MAX, THREADS_PER_USER_MAX));
    let is_silent = || io::Error::new(io::ErrorKind::TimedOut, "its file system does not answer");
    let claim = THREADS
        .claim(owner.uid, 1)
        .map_err(|_| io::Error::other("too many of its owner's files are being read"))?;
    let user = Credentials { uid: owner.uid, gid: owner.gid, groups: owner.groups.clone() };
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new().spawn(move || {
        let result = access(&user);
        drop(claim);
        // The caller may have timed out.
        let _ = sender.send(result);
    })?;
    timeout(ACCESS_TIMEOUT, receiver).await.map_err(|_| is_silent())?.map_err(io::Error::other)?
}

/// The kernel's overflow GID, `nogroup`.
const NO_GROUP: u32 = 65_534;

const THREADS_MAX: u64 = 256;
const THREADS_PER_USER_MAX: u64 = 32;

const ACCESS_TIMEOUT: Duration = Duration::from_secs(4);
