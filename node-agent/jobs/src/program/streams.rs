//! Sets up the standard streams of a job's program, with the permissions of its owner.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Seek, SeekFrom};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::{Duration, UNIX_EPOCH};

use machine::exit::{ExitCode, Failure};
use machine::user_files;
use rustix::fs::{Mode, OFlags, Stat, Timespec, Timestamps, UTIME_NOW, fstat, futimens, stat};
use rustix::io::Errno;
use rustix::stdio::{dup2_stderr, dup2_stdin, dup2_stdout};

use crate::launch::Launch;

/// Replaces descriptors 0 to 2. `out` and `err` are the pipes for output that is not redirected to a file.
pub(super) fn redirect_standard_streams(launch: &Launch, out: OwnedFd, err: OwnedFd) -> Result<(), Failure> {
    let setting = &launch.setting;
    let failed = |errno: Errno| super::setup_failure("cannot set up the job's standard streams")(errno);
    // As in a shell, `/dev/stdout` and `/dev/stderr` name the streams as they are set up so far. The originals are
    // closed at once, so that a link to `/dev/fd/N` cannot name them.
    dup2_stdout(out).and(dup2_stderr(err)).map_err(failed)?;
    let stdin = as_path(setting.stdin.as_deref().unwrap_or(b"/dev/null"));
    let input =
        user_files::open_input(stdin, OFlags::RDONLY).map_err(|error| file_failure("read", stdin, error));
    dup2_stdin(input?).map_err(failed)?;
    let (stdout, stderr) = (setting.stdout.as_deref().map(as_path), setting.stderr.as_deref().map(as_path));
    // The pipe of a stream that is redirected to a file has no reader, so a path that names standard error must resolve
    // to that file.
    let stdout = stdout.map(|path| stderr.filter(|_| is_same_file(path, io::stderr())).unwrap_or(path));
    let stdout = stdout.map(|path| open_output(path, launch, io::stdout())).transpose()?;
    let is_redirected = stdout.map(dup2_stdout).transpose().map_err(failed)?.is_some();
    let Some(path) = stderr else { return Ok(()) };
    // Share the descriptor: two opens of one file would have separate offsets and overwrite each other.
    if is_redirected && is_same_file(path, io::stdout()) {
        return dup2_stderr(io::stdout()).map_err(failed);
    }
    dup2_stderr(open_output(path, launch, io::stderr())?).map_err(failed)
}

/// Opens the file that replaces `stream`. The first attempt that gets this far truncates it, and later attempts
/// continue at its end.
fn open_output(path: &Path, launch: &Launch, stream: impl AsFd) -> Result<File, Failure> {
    if is_same_file(path, stream) {
        let why = "it is a link to the stream that it replaces; omit the option instead";
        return Err(file_failure("write", path, why));
    }
    // `O_APPEND` keeps a program from seeking back to rewrite a header. Slurm uses it, so its scripts may count on it.
    let mut flags = OFlags::WRONLY;
    flags.set(OFlags::APPEND, launch.options.appends_output || launch.options.follows_slurm);
    let submitted = UNIX_EPOCH + Duration::from_millis(launch.submitted_unix_ms);
    let open = || -> io::Result<File> {
        let mut file = user_files::open_output(path, flags, Mode::from_raw_mode(0o666))?;
        let found = file.metadata()?;
        if !found.is_file() {
            return Ok(file);
        }
        if identity(fstat(&file)) == identity(fstat(io::stdin())) {
            return Err(io::Error::other("it is also the job's standard input, which would be lost"));
        }
        let continues = launch.attempt > 0 && found.modified().is_ok_and(|at| at >= submitted);
        if continues {
            file.seek(SeekFrom::End(0))?;
        } else if found.len() > 0 && !launch.options.appends_output {
            // A new file is left alone, because ext4 writes out a truncated file when it is closed.
            file.set_len(0)?;
        } else if !launch.options.appends_output {
            // A truncation would set the time too. The output does not depend on it.
            let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
            let _ = futimens(&file, &Timestamps { last_access: now, last_modification: now });
        }
        Ok(file)
    };
    open().map_err(|error| file_failure("write", path, error))
}

fn is_same_file(path: &Path, file: impl AsFd) -> bool {
    identity(stat(path)).is_some_and(|named| Some(named) == identity(fstat(file)))
}

fn identity(status: rustix::io::Result<Stat>) -> Option<(u64, u64)> {
    status.ok().map(|found| (found.st_dev, found.st_ino))
}

fn file_failure(verb: &str, path: &Path, why: impl std::fmt::Display) -> Failure {
    Failure::new(ExitCode::NotStarted, format!("cannot {verb} {}", path.display()), why)
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}
