//! Reads a script whose text runs instead of its file.

use std::io::Read;
use std::os::unix::fs::PermissionsExt;

use cluster::queue::{OsBytes, SCRIPT_BYTES_MAX, StoredScript};
use machine::exit::{ExitCode, Failure, OrFail};

/// Reads a whole script.
///
/// # Errors
/// Fails if it cannot be read, is empty or is too long to be stored.
pub fn read(source: impl Read, name: &str) -> Result<Vec<u8>, Failure> {
    let (mut text, what) = (Vec::new(), format!("cannot read {name}"));
    source.take(SCRIPT_BYTES_MAX as u64 + 1).read_to_end(&mut text).or_fail(&what)?;
    if text.len() > SCRIPT_BYTES_MAX {
        let why = format!("a script can have at most {} KiB", SCRIPT_BYTES_MAX >> 10);
        return Err(
            Failure::new(ExitCode::Failed, what, why).with_advice("submit a short script that runs it")
        );
    }
    if text.trim_ascii().is_empty() {
        return Err(Failure::new(ExitCode::Failed, what, "the script is empty"));
    }
    Ok(text)
}

/// Returns how the queue stores such a script. Without a `#!` line, `/bin/sh` runs it.
#[must_use]
pub fn without_file(text: Vec<u8>) -> Box<StoredScript> {
    let interpreter = Some(interpreter(&text)).filter(|words| !words.is_empty());
    let interpreter = interpreter.unwrap_or_else(|| vec![b"/bin/sh".to_vec()]);
    Box::new(StoredScript { text, interpreter, path_index: 0, may_be_temporary: false, has_no_file: true })
}

/// Splits the `#!` line of a script as the kernel does: everything after the program is one argument.
#[must_use]
pub fn interpreter(text: &[u8]) -> Vec<OsBytes> {
    let line = text.strip_prefix(b"#!").and_then(|rest| rest.split(|byte| *byte == b'\n').next());
    let words =
        line.unwrap_or_default().trim_ascii().splitn(2, u8::is_ascii_whitespace).map(<[u8]>::trim_ascii);
    words.filter(|word| !word.is_empty()).map(<[u8]>::to_vec).collect()
}

/// Returns whether a line of the script starts with `srun`, and this process finds no such program. The shell would skip
/// that line and go on.
#[must_use]
pub fn lacks_srun(text: &[u8]) -> bool {
    let is_program = |dir: std::path::PathBuf| {
        dir.join("srun").metadata().is_ok_and(|file| file.permissions().mode() & 0o111 != 0)
    };
    text.split(|byte| *byte == b'\n').any(|line| line.trim_ascii().starts_with(b"srun "))
        && !std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()).any(is_program)
}

/// The advice for a script that [lacks `srun`](lacks_srun).
pub const SRUN_ADVICE: &str =
    "it calls srun, which is not in PATH; install homing-slurm, or link srun to homing";
