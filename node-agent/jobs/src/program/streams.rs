//! Sets up the standard streams of a job's program, with the rights of its owner.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use cluster::queue::Setting;
use machine::exit::{ExitCode, Failure};
use rustix::stdio::{dup2_stderr, dup2_stdin, dup2_stdout};

/// Replaces descriptors 0 to 2. `out` and `err` are the pipes for the output that goes to no file.
pub(super) fn redirect(setting: &Setting, attempt: u32, out: &OwnedFd, err: &OwnedFd) -> Result<(), Failure> {
    let failed = |error: rustix::io::Errno| {
        Failure::new(ExitCode::NotStarted, "cannot set its standard streams", io::Error::from(error))
    };
    // As in a shell, `/dev/stdout` and `/dev/stderr` name the streams as they are set up so far.
    dup2_stdout(out).and_then(|()| dup2_stderr(err)).map_err(failed)?;
    let stdin = as_path(setting.stdin.as_deref().unwrap_or(b"/dev/null"));
    let input = File::open(stdin).map_err(|error| cannot("read", stdin, &error))?;
    dup2_stdin(&input).map_err(failed)?;
    let stdout =
        setting.stdout.as_deref().map(|path| open_output(as_path(path), attempt, &input)).transpose()?;
    stdout.iter().try_for_each(dup2_stdout).map_err(failed)?;
    let Some(path) = setting.stderr.as_deref().map(as_path) else { return Ok(()) };
    // Two opens of one file would have an offset each, and overwrite each other.
    let stderr = match stdout.filter(|stdout| leads_to(path, stdout)) {
        Some(stdout) => stdout,
        None => open_output(path, attempt, &input)?,
    };
    dup2_stderr(stderr).map_err(failed)
}

/// Opens an output file. The first attempt truncates it, and later attempts append to it.
fn open_output(path: &Path, attempt: u32, input: &File) -> Result<File, Failure> {
    if leads_to(path, input) && path.is_file() {
        return Err(cannot("write", path, &"it is also the job's standard input, which would be lost"));
    }
    let opened =
        File::options().write(true).create(true).truncate(attempt == 0).append(attempt > 0).open(path);
    opened.map_err(|error| cannot("write", path, &error))
}

fn leads_to(path: &Path, file: &File) -> bool {
    let identity = |metadata: io::Result<fs::Metadata>| metadata.ok().map(|found| (found.dev(), found.ino()));
    identity(fs::metadata(path)).is_some_and(|named| Some(named) == identity(file.metadata()))
}

fn cannot(verb: &str, path: &Path, why: &impl std::fmt::Display) -> Failure {
    Failure::new(ExitCode::NotStarted, format!("cannot {verb} {}", path.display()), why)
}

fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}
