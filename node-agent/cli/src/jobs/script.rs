//! Scripts as jobs: finds a script in the job's working directory, and applies the flags in its header.

use std::ffi::{OsStr, OsString};
use std::io::{self, Read};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use job_options::Draft;
use machine::exit::Failure;
use machine::user_files::{PathFd, check_program, open_input};
use rustix::fs::OFlags;
use slurm::batch::{DirectiveError, Request, script, skim};

use super::args::SubmitArgs;
use super::new_job::{SlurmUse, Submission};
use super::preflight::{find_in_path, has_slash, is_executable};
use crate::text_file::invalid_file;
use header::Header;
use variables::NamedVariables;

mod encoding;
mod flags;
mod header;
mod hints;
mod sbatch;
pub(super) mod stored;
#[cfg(test)]
mod tests;
pub(super) mod variables;

/// Reads the options of the command line and, if the command names a script, of its header. Makes the command run it.
pub(super) fn read(args: &mut SubmitArgs, current_dir: &Path) -> Result<Submission, Failure> {
    let name = PathBuf::from(args.command.first().cloned().unwrap_or_default());
    let (name, of_flags) = (name.as_path(), Draft::default().with(&args.options.0));
    let dir = current_dir.join(of_flags.workdir());
    let (file, mut warnings) = (dir.join(name), Vec::new());
    let is_stdin = name == Path::new("-");
    let mut text = match is_stdin {
        true => Some(script::read(std::io::stdin(), "standard input")?),
        false => read_start(&file).filter(|text| is_script(&file, text)),
    };
    if text.is_some()
        && !is_stdin
        && !has_slash(name)
        && let Some(program) = find_in_path(name, search_path(&of_flags).as_deref(), &dir)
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
    let argument = hints::find_interpreted_script(args, &dir);
    let argument = argument.as_ref().map(|(name, text)| (name.as_path(), text, Header::parse(text)));
    if let Some((script, _, header)) = &argument {
        warnings.extend(hints::for_interpreted_script(args, name, script, header));
    }
    let (directives, has_sbatch) = flags::parse(&header.homing.lines).map_err(invalid)?;
    args.sbatch |= has_sbatch;
    let complete = |job: Draft| job.with(&directives).with(&args.options.0);
    let mut job = complete(Draft::default());
    if args.sbatch {
        let request = Request::read(text.as_deref().unwrap_or_default(), &[]);
        let mut request = request.map_err(|failure| {
            invalid_file(name, &failure.what).with_advice("fix that line of the file, or that variable")
        })?;
        sbatch::adapt(&mut request, &job.spec, name);
        warnings.extend(request.warnings().iter().map(|text| format!("{}: {text}", name.display())));
        job = complete(request.job);
        args.wait |= request.waits;
    }
    warnings.extend(header.warnings(args.sbatch).iter().map(|text| format!("{}: {text}", name.display())));
    let mut stored = match is_stdin {
        true => text.clone().map(script::without_file),
        false => text.as_ref().and_then(|text| stored::capture(&file, text, &header)),
    };
    let (script_name, source, header) = match (&stored, argument) {
        (Some(stored), _) => (name, stored.text.as_slice(), header),
        (None, Some((name, text, header))) => (name, text.as_slice(), header),
        (None, None) => (name, &[][..], header),
    };
    let slurm = SlurmUse { is_requested: args.sbatch, named_variables: NamedVariables::find(source) };
    job.spec.setting.has_slurm_variables = args.sbatch || header.is_for_slurm();
    let requested = job.spec.setting.has_slurm_variables.then(|| {
        let mut requested = if args.sbatch { job.clone() } else { skim(&header.sbatch.lines) };
        let file_name = script_name.file_name().unwrap_or_default().to_string_lossy();
        requested.spec.name =
            Some(job.spec.any_name().or(requested.spec.any_name()).unwrap_or(&file_name).into());
        requested
    });
    if is_stdin {
        args.command[0] = "stdin".into();
    } else if text.is_some() {
        args.command[0] = path_in_command(name, &file, job.workdir() != of_flags.workdir());
    } else if args.sbatch {
        let why = "is not a script in the working directory";
        warnings.push(format!("no #SBATCH lines were read, because {} {why}", name.display()));
    }
    if let Some(stored) = stored.as_mut().filter(|_| !is_stdin) {
        stored.may_be_temporary = !args.wait && stored::is_new(&file);
        let interpreter = stored.interpreter[..stored.path_index].iter().cloned().map(OsString::from_vec);
        args.command = interpreter.chain(std::mem::take(&mut args.command)).collect();
    }
    warnings.extend(stored::drop_if_too_long(&mut stored));
    if !is_stdin {
        warnings.extend(other_users_warning(name, &file, stored.is_some()));
    }
    job.spec.options.script = stored;
    Ok(Submission { job, warnings, slurm, requested })
}

/// Returns the path by which a job finds `file`, which the user has called `name`.
fn path_in_command(name: &Path, file: &Path, has_other_workdir: bool) -> OsString {
    if has_other_workdir {
        file.into()
    } else if has_slash(name) && !name.as_os_str().as_bytes().starts_with(b"-") {
        name.into()
    } else {
        Path::new(".").join(name).into_os_string()
    }
}

/// Tells what follows if another user can change the program's file.
fn other_users_warning(name: &Path, file: &Path, is_stored: bool) -> Option<String> {
    let (checked, result) = match is_stored {
        true => (check_program(file), "will run from a copy, so $0 will not be its path"),
        false if rustix::process::geteuid().is_root() => {
            (PathFd::locate(file).map(drop), "is not read as a script")
        }
        false => return None,
    };
    let refusal = checked.err().filter(|error| error.kind() == io::ErrorKind::PermissionDenied)?;
    Some(format!("{} {result}: {refusal}", name.display()))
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
    let opened = file.is_file().then(|| open_input(file, OFlags::RDONLY))?.ok()?;
    opened.take(SCRIPT_BYTES_READ_MAX).read_to_end(&mut text).ok()?;
    Some(text)
}

/// Returns the `PATH` that the job gets from the command line or from this process.
fn search_path(job: &Draft) -> Option<OsString> {
    let given = job.variables.iter().rev().find_map(|variable| variable.strip_prefix(b"PATH="));
    given.map(|value| OsStr::from_bytes(value).to_owned()).or_else(|| std::env::var_os("PATH"))
}

const SCRIPT_BYTES_READ_MAX: u64 = 256 << 10;
