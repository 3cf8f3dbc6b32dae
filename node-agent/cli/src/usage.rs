//! Reports a command line that cannot be parsed.

use std::ffi::OsString;
use std::io::Write;

use clap::CommandFactory;
use clap::builder::Styles;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use machine::exit::ExitCode;
use transport::escape;

use super::args::CliArgs;

/// Prints a command-line error, or the help or version text, which clap also returns as errors. Returns the exit code.
pub(super) fn report_parse_error(error: &clap::Error, args: &[OsString]) -> ExitCode {
    let is_safe = args.iter().map(|arg| arg.to_string_lossy()).all(|arg| escape::line(&arg) == arg);
    // If standard error is closed, the error cannot be reported.
    let _ = if let Some(hint) = hint_for_slurm_user(error).filter(|_| is_safe) {
        writeln!(std::io::stderr(), "error: {hint}")
    } else if is_safe || !error.use_stderr() {
        error.print()
    } else {
        std::io::stderr().write_all(escaped_error(args).as_bytes())
    };
    match find_verb(args) {
        _ if !error.use_stderr() => ExitCode::Done,
        // With `run`, exit code 2 is reserved for the program.
        Some(verb) if verb == "run" => ExitCode::NotStarted,
        _ => ExitCode::Usage,
    }
}

/// Translates a verb or flag of Slurm, for which clap would suggest one that is merely spelt alike.
fn hint_for_slurm_user(error: &clap::Error) -> Option<String> {
    let unknown = match error.kind() {
        ErrorKind::InvalidSubcommand => error.get(ContextKind::InvalidSubcommand),
        ErrorKind::UnknownArgument => error.get(ContextKind::InvalidArg),
        _ => None,
    };
    let word = unknown?.to_string();
    let (_, own) = SLURM_WORDS.iter().find(|(slurm, _)| *slurm == word)?;
    let command = slurm::COMMANDS
        .contains(&word.as_str())
        .then(|| format!(", or Slurm's own with `homing slurm {word}`"));
    Some(format!("unexpected argument '{word}'; use `{own}`{}", command.unwrap_or_default()))
}

/// Slurm's words, and what homing has instead.
const SLURM_WORDS: [(&str, &str); 20] = [
    ("sbatch", "homing submit"),
    ("srun", "homing submit --interactive"),
    ("salloc", "homing submit --interactive"),
    ("squeue", "homing jobs"),
    ("sacct", "homing jobs --all"),
    ("scancel", "homing cancel"),
    ("sinfo", "homing nodes"),
    ("scontrol", "homing show"),
    ("release", "homing resume"),
    ("--gres", "submit --gpus N"),
    ("--cpus-per-task", "submit --cpus N"),
    ("--ntasks", "submit --cpus N"),
    ("--partition", "submit --label LABEL"),
    ("--output", "submit --stdout FILE"),
    ("--error", "submit --stderr FILE"),
    ("--dependency", "submit --after JOB"),
    ("--chdir", "submit --workdir DIR"),
    ("--nodelist", "submit --node NODE"),
    ("--wrap", "submit -- sh -c COMMAND"),
    ("--pty", "submit --interactive"),
];

/// Returns the escaped error for these arguments. They are parsed without styles, so that every escape sequence in the
/// text comes from an argument.
fn escaped_error(args: &[OsString]) -> String {
    let Err(error) = CliArgs::command().styles(Styles::plain()).try_get_matches_from(args) else {
        return String::new();
    };
    let mut text = error.render().ansi().to_string();
    // The message has several lines, but a newline in a quoted value must not start another.
    for (_, value) in error.context() {
        let ContextValue::String(value) = value else { continue };
        for quote in ['\'', '`'] {
            text = text.replace(&format!("{value}{quote}"), &format!("{}{quote}", escape::line(value)));
        }
    }
    escape::sanitize_lines(&text)
}

/// Returns the first argument that is neither a flag nor the value of a global flag.
fn find_verb(args: &[OsString]) -> Option<&OsString> {
    let command = CliArgs::command();
    let with_value = command.get_arguments().filter(|flag| flag.get_action().takes_values());
    let with_value: Vec<String> =
        with_value.filter_map(|flag| Some(format!("--{}", flag.get_long()?))).collect();
    let mut args = args.iter().skip(1);
    loop {
        let arg = args.next()?;
        if with_value.iter().any(|flag| arg == flag.as_str()) {
            args.next();
        } else if !arg.as_encoded_bytes().starts_with(b"-") {
            return Some(arg);
        }
    }
}
