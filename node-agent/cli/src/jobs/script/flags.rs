//! `#HOMING` lines, which hold flags of `homing submit`.

use std::ffi::OsString;

use clap::{Args, Command, FromArgMatches};
use cluster::queue::limits;
use job_options::{Draft, Form, Setting};
use slurm::batch::{Directive, DirectiveError};

use crate::jobs::args::SubmitArgs;
use crate::tilde;

/// Returns the settings of all lines, which are one input, and whether any line has `--sbatch`.
pub(super) fn parse(directives: &[Directive]) -> Result<(Vec<Setting>, bool), DirectiveError> {
    let mut parser =
        SubmitArgs::augment_args(Command::new("submit")).no_binary_name(true).disable_help_flag(true);
    let (mut settings, mut has_sbatch, mut options, mut indices) = (Vec::new(), false, 0, 0);
    for directive in directives {
        let words = directive.words()?;
        options += words.iter().filter(|word| word.as_encoded_bytes().starts_with(b"-")).count().max(1);
        let checked = limits::OPTIONS.check(options).and(limits::OVERRIDDEN_INDICES.check(indices));
        checked.map_err(|error| directive.error(error))?;
        let line = parse_line(&mut parser, directive, words)?;
        indices += Draft::default().with(&line.options.0).spec.task_count() as usize;
        has_sbatch |= line.sbatch;
        settings.extend(line.options.0);
    }
    Ok((settings, has_sbatch))
}

fn parse_line(
    parser: &mut Command,
    directive: &Directive,
    words: Vec<OsString>,
) -> Result<SubmitArgs, DirectiveError> {
    // The parser requires a command.
    let matches =
        parser.try_get_matches_from_mut(words.into_iter().chain(["--", "script"].map(OsString::from)));
    let mut line = matches.and_then(|matches| SubmitArgs::from_arg_matches(&matches)).map_err(|error| {
        let text = error.to_string();
        directive.error(text.lines().next().unwrap_or_default().trim_start_matches("error: "))
    })?;
    if let [word, _, ..] = line.command.as_slice() {
        return Err(directive.error(format!("`{}` is not a flag of homing submit", word.display())));
    }
    if line.json || line.wait || line.interactive {
        return Err(directive.error("--interactive, --json and --wait belong on the command line"));
    }
    for setting in line.options.0.iter_mut().filter(|setting| setting.option.form == Form::Path) {
        if let Some(text) = setting.value.to_str() {
            let path = tilde::expand(text).map_err(|error| directive.error(error))?;
            *setting = setting.option.parse(path.as_ref()).map_err(|error| directive.error(error))?;
        }
    }
    Ok(line)
}
