//! Resolves and checks the `--stdout` and `--stderr` of a job before it is submitted.

use std::collections::HashMap;
use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use cluster::queue::limits::Limit;
use cluster::queue::{SHAREABLE_OUTPUT_PATHS, TaskArray, TaskId};
use jobs::launch;
use machine::exit::{ExitCode, Failure};

/// A job's files for standard output and standard error; `None` for a stream that homing stores for `homing logs`.
type OutputPaths = [Option<PathBuf>; 2];

/// Replaces paths that name the job's own standard streams with those streams' destinations. `dir` is the job's working
/// directory.
pub(super) fn resolve_output_paths(dir: &Path, outputs: OutputPaths) -> Result<OutputPaths, Failure> {
    let [stdout, stderr] = outputs.map(|path| path.map(|path| normalize_device_path(dir, path)).transpose());
    // `logs` reads the output that homing keeps only if the job has no path for it.
    let stdout = stdout?.filter(|path| path != Path::new(STDOUT_PATH));
    let stderr = stderr?.filter(|path| path != Path::new(STDERR_PATH));
    let is = |path: &Option<PathBuf>, name: &str| path.as_deref() == Some(Path::new(name));
    Ok(match (is(&stdout, STDERR_PATH), is(&stderr, STDOUT_PATH)) {
        // As with `>/dev/stderr 2>/dev/stdout`, both go to standard error.
        (true, true) => [stdout, None],
        (true, false) if stderr.is_some() => [stderr.clone(), stderr],
        (false, true) if stdout.is_some() => [stdout.clone(), stdout],
        _ => [stdout, stderr],
    })
}

/// Returns whether a path names a device such as `/dev/null`, to which all tasks of an array may write.
pub(super) fn is_shared_device(path: &Path) -> bool {
    let path = normalize_device_path(Path::new(""), path.to_owned());
    path.is_ok_and(|path| SHAREABLE_OUTPUT_PATHS.iter().any(|device| path == Path::new(device)))
}

/// Refuses an array in which the standard output of one task is the standard error of another.
pub(super) fn check_no_output_clash(
    dir: &Path,
    array: &TaskArray,
    outputs: &OutputPaths,
) -> Result<(), Failure> {
    let [Some(stdout), Some(stderr)] = outputs else { return Ok(()) };
    let differs = |path: &Path| launch::differs_by_task(path.as_os_str().as_bytes());
    if stdout == stderr || !differs(stdout) || !differs(stderr) {
        return Ok(());
    }
    // The directory would only lengthen two names that are both relative.
    let dir = if stdout.is_relative() && stderr.is_relative() { Path::new(".") } else { dir };
    // The job has no number yet, so use one that no task index can equal.
    let file = |pattern: &Path, index| {
        let name =
            launch::expand_placeholders(pattern.as_os_str().as_bytes(), TaskId { job: u64::MAX, index });
        dir.join(OsString::from_vec(name))
    };
    let longest: usize =
        [stdout, stderr].map(|path| file(path, array.upper_bound()).as_os_str().len()).iter().sum();
    FILE_NAME_BYTES.check(longest * array.task_count() as usize).map_err(|why| {
        Failure::new(ExitCode::Usage, "cannot submit", why)
            .with_advice("set --workdir, and use short relative names")
    })?;
    let writers: HashMap<PathBuf, u32> = array.indices().map(|index| (file(stdout, index), index)).collect();
    for index in array.indices() {
        if let Some(other) = writers.get(&file(stderr, index)).filter(|other| **other != index) {
            let why =
                format!("the --stdout of task {other} and the --stderr of task {index} are the same file");
            return Err(Failure::new(ExitCode::Usage, "cannot submit", why)
                .with_advice("use names that differ in more than digits, such as out.%a and err.%a"));
        }
    }
    Ok(())
}

/// Returns the canonical name of a device or a standard stream, such as `/dev/stdout` for `/dev/fd/1`, and any other
/// path unchanged.
fn normalize_device_path(dir: &Path, path: PathBuf) -> Result<PathBuf, Failure> {
    let whole = dir.join(&path);
    if let Some(device) = SHAREABLE_OUTPUT_PATHS.iter().find(|device| whole == Path::new(device)) {
        return Ok(device.into());
    }
    let descriptor = DESCRIPTOR_DIRECTORIES.iter().find_map(|directory| whole.strip_prefix(directory).ok());
    match descriptor.map(Path::to_str) {
        None => Ok(path),
        Some(Some("1")) => Ok(STDOUT_PATH.into()),
        Some(Some("2")) => Ok(STDERR_PATH.into()),
        Some(_) => {
            let why = format!("{} names a file descriptor that the job will not have", path.display());
            Err(Failure::new(ExitCode::Usage, "cannot submit", why).with_advice("name a file or a FIFO"))
        }
    }
}

const FILE_NAME_BYTES: Limit =
    Limit { max: 48 << 20, what: "bytes in the names of the output files of all tasks together" };

const STDOUT_PATH: &str = "/dev/stdout";
const STDERR_PATH: &str = "/dev/stderr";
const DESCRIPTOR_DIRECTORIES: [&str; 3] = ["/dev/fd", "/proc/self/fd", "/proc/thread-self/fd"];
