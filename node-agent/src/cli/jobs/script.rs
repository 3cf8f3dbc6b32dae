//! Scripts as jobs: finds a script in the job's working directory, and applies the flags in its header.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use machine::exit::Failure;

use super::args::SubmitArgs;
use super::preflight::{find_in_path, has_slash, is_executable};
use crate::cli::text_file::invalid_file;
use header::Header;

mod encoding;
mod flags;
mod header;
mod hints;
mod sbatch;
#[cfg(test)]
mod tests;

/// Why a line of a script's header is invalid.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}")]
struct DirectiveError {
    line: usize,
    message: String,
}

/// If the command names a script, makes the command run it and adds the script's flags to those that `args` lacks.
/// Returns warnings for the user.
pub(super) fn apply(args: &mut SubmitArgs, current_dir: &Path) -> Result<Vec<String>, Failure> {
    let Some(name) = args.command.first().cloned() else { return Ok(Vec::new()) };
    let (name, workdir) = (Path::new(&name), args.workdir.clone());
    let dir = workdir.as_ref().map_or_else(|| current_dir.to_owned(), |dir| current_dir.join(dir));
    let (file, mut warnings) = (dir.join(name), Vec::new());
    let mut text = read_start(&file).filter(|text| is_script(&file, text));
    if text.is_some()
        && !has_slash(name)
        && let Some(program) = find_in_path(name, search_path(args).as_deref(), &dir)
        && program.canonicalize().ok() != file.canonicalize().ok()
    {
        let (name, program) = (name.display(), program.display());
        warnings.push(format!("{name} is {program}; for the file in this directory, submit ./{name}"));
        text = None;
    }
    let header = text.as_deref().map(Header::parse).unwrap_or_default();
    let invalid = |error: DirectiveError| invalid_file(name, &error);
    if let Some(text) = &text {
        let warning = encoding::check(text, &header.interpreter, is_executable(&file)).map_err(invalid)?;
        warnings.extend(warning.map(|warning| format!("{}: {warning}", name.display())));
        warnings.extend(hints::for_misplaced_wait(args, name));
    }
    warnings.extend(hints::for_interpreted_script(args, &dir));
    flags::apply(args, &header.homing).map_err(invalid)?;
    if args.sbatch {
        warnings.extend(sbatch::apply(args, &header.sbatch, name, current_dir).map_err(invalid)?);
    }
    warnings.extend(header.warnings(args.sbatch).iter().map(|text| format!("{}: {text}", name.display())));
    if text.is_none() {
        if args.sbatch {
            let why = "is not a script in the working directory";
            warnings.push(format!("no #SBATCH lines were read, because {} {why}", name.display()));
        }
        return Ok(warnings);
    }
    args.command[0] = if args.workdir != workdir {
        // The header has chosen another working directory.
        file.clone().into_os_string()
    } else if has_slash(name) && !name.as_os_str().as_bytes().starts_with(b"-") {
        name.into()
    } else {
        Path::new(".").join(name).into_os_string()
    };
    if !is_executable(&file) {
        let mut command: Vec<OsString> = header.interpreter.into_iter().map(OsString::from_vec).collect();
        if command.is_empty() {
            command.push("/bin/sh".into());
        }
        command.append(&mut args.command);
        args.command = command;
    }
    Ok(warnings)
}

/// Returns whether a file is meant to be run. A data file is not handed to the shell.
fn is_script(file: &Path, text: &[u8]) -> bool {
    encoding::shows_interpreter_line(text)
        || is_executable(file)
        || file.extension().is_some_and(|ending| ending == "sh")
}

/// Reads the start of a regular file. Opening a FIFO could block, and reading it would consume its data.
fn read_start(file: &Path) -> Option<Vec<u8>> {
    let mut text = Vec::new();
    let opened = file.is_file().then(|| File::open(file))?.ok()?;
    opened.take(SCRIPT_BYTES_READ_MAX).read_to_end(&mut text).ok()?;
    Some(text)
}

/// Returns the `PATH` that the job gets from the command line or from this process.
fn search_path(args: &SubmitArgs) -> Option<OsString> {
    let given = args.env.iter().rev().find_map(|flag| flag.as_bytes().strip_prefix(b"PATH="));
    given.map(|value| OsStr::from_bytes(value).to_owned()).or_else(|| std::env::var_os("PATH"))
}

const SCRIPT_BYTES_READ_MAX: u64 = 256 << 10;
