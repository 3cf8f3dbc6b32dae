//! Captures the text of a script, so that the job does not depend on what happens to its file.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::Duration;

use cluster::queue::{JobSpec, ProgramSpec, SCRIPT_BYTES_MAX, StoredScript};
use machine::exit::{ExitCode, Failure};

use super::header::Header;
use super::{is_executable, read_start};

/// Returns how `file`, which starts with `text`, is run. Returns `None` for a compiled program.
pub(super) fn capture(file: &Path, text: &[u8], header: &Header) -> Option<Box<StoredScript>> {
    let is_executable = is_executable(file);
    let interpreter = match header.interpreter.as_slice() {
        [] if is_executable && text.contains(&0) => return None,
        [] => vec![b"/bin/sh".to_vec()],
        words => words.to_vec(),
    };
    let path_index = if is_executable { 0 } else { interpreter.len() };
    Some(Box::new(StoredScript {
        text: text.to_vec(),
        interpreter,
        path_index,
        may_be_temporary: false,
        has_no_file: false,
    }))
}

/// Returns whether a file was written so recently that a program may have generated it for this submission.
pub(super) fn is_new(file: &Path) -> bool {
    let modified = file.metadata().and_then(|status| status.modified());
    modified.is_ok_and(|at| at.elapsed().unwrap_or_default() < NEW_FILE_AGE_MAX)
}

/// Removes a script that is too long to be stored, and returns the warning.
pub(super) fn drop_if_too_long(script: &mut Option<Box<StoredScript>>) -> Option<String> {
    script.take_if(|script| script.text.len() > SCRIPT_BYTES_MAX)?;
    Some(not_stored_warning(&format!("it is longer than {} KiB", SCRIPT_BYTES_MAX >> 10)))
}

pub(in crate::jobs) fn not_stored_warning(why: &str) -> String {
    format!("the script is not stored, so do not change its file until the job has finished: {why}")
}

/// Chooses the text that a rerun gets if its script has changed: the current or the stored one. Returns a warning.
pub(in crate::jobs) fn prepare_rerun(
    spec: &mut JobSpec,
    uses_current: bool,
) -> Result<Option<String>, Failure> {
    let (Some(old), Some(name)) = (&spec.options.script, spec.script_path()) else { return Ok(None) };
    let file = Path::new(OsStr::from_bytes(&spec.setting.dir)).join(OsStr::from_bytes(name));
    if old.has_no_file && !uses_current || jobs::script::is_unchanged(old, &file) {
        return Ok(None);
    }
    if !uses_current {
        return Ok(Some(format!(
            "{} has changed, but the job runs the text that was submitted; to run the file, add --current-script",
            file.display()
        )));
    }
    let new =
        read_start(&file).and_then(|text| capture(&file, &text, &Header::parse(&text))).ok_or_else(|| {
            let why = format!("{} is not a readable script on this machine", file.display());
            Failure::new(ExitCode::NotFound, "cannot rerun", why).with_advice("omit --current-script")
        })?;
    if let ProgramSpec::Command(words) = &mut spec.program {
        *words = [&new.interpreter[..new.path_index], &words[old.path_index..]].concat();
    }
    spec.options.script = Some(new);
    Ok(drop_if_too_long(&mut spec.options.script))
}

const NEW_FILE_AGE_MAX: Duration = Duration::from_secs(5);
