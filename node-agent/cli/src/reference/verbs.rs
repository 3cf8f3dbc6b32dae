//! Renders the verbs and flags that clap knows as Markdown.

use clap::builder::{PossibleValue, StyledStr};
use clap::{Arg, Command};
use itertools::Itertools;
use job_options::OPTIONS;
use job_options::slurm::getopt::entries;

use super::{GENERATED_NOTE, GROUPS, verbs_of_group};

pub(super) fn render(command: &Command) -> String {
    let mut blocks = vec![
        "# Verbs and flags".to_owned(),
        GENERATED_NOTE.to_owned(),
        "`homing --version` prints the version and the commit.".to_owned(),
        "See also the [exit codes](commands.md#exit-codes) and the [fields of `--json`](json.md).".to_owned(),
        "## Global flags".to_owned(),
        command.get_arguments().filter(|arg| arg.is_global_set()).map(render_argument).join("\n"),
    ];
    for (heading, names) in GROUPS {
        blocks.push(format!("## {heading}"));
        blocks.extend(verbs_of_group(command, names).iter().map(|(name, verb)| render_verb(name, verb)));
    }
    blocks.push(render_job_options());
    blocks.join("\n\n") + "\n"
}

fn render_job_options() -> String {
    let rows = OPTIONS.iter().map(|option| {
        let flag = if option.is_flag() { format!("`--{}`", option.name) } else { String::new() };
        let mut spellings =
            option.spellings.iter().flat_map(|spelling| entries(spelling.entries)).map(|entry| {
                format!(
                    "`{}--{}`",
                    entry.letter.map(|letter| format!("-{letter}, ")).unwrap_or_default(),
                    entry.name
                )
            });
        let variables = option.spellings.iter().filter_map(|spelling| spelling.input_variable);
        let variables = variables.map(|name| format!("`{name}`")).join(", ");
        let can_change =
            OPTIONS.iter().any(|other| other.name == option.canonical_name() && other.update.is_some());
        format!(
            "| {flag} | {} | {} | {variables} |",
            if can_change { "yes" } else { "" },
            spellings.join(", ")
        )
    });
    format!("{JOB_OPTIONS_HEAD}\n{}", rows.format("\n"))
}

const JOB_OPTIONS_HEAD: &str = "## Job options

Each of these flags of `submit` is also a key of a [job file](job-files.md), and can be in a [`#HOMING` line](scripts.md#homing-lines).
[`sbatch`](slurm.md#sbatch) and `submit --sbatch` read Slurm's options and variables, whose values have Slurm's syntax.

| flag | in `update` | Slurm's options | Slurm's variables |
|---|---|---|---|";

fn render_verb(name: &str, verb: &Command) -> String {
    let is_own = |arg: &&Arg| {
        !arg.is_global_set() && !arg.is_hide_set() && !matches!(arg.get_id().as_str(), "help" | "version")
    };
    let about = one_line(verb.get_long_about().or(verb.get_about()));
    let aliases = verb.get_all_aliases().map(|alias| format!(" Alias: `{alias}`.")).join("");
    let arguments = verb.get_arguments().filter(is_own).map(render_argument).join("\n");
    format!("### homing {name}\n\n{about}.{aliases}\n\n{arguments}").trim_end().to_owned()
}

fn render_argument(arg: &Arg) -> String {
    let short = arg.get_long().and(arg.get_short()).map(|short| format!("-{short}, ")).unwrap_or_default();
    let mut line = format!("- `{short}{arg}`: {}", one_line(arg.get_long_help().or(arg.get_help())));
    let values = arg.get_possible_values();
    if !values.is_empty() {
        line += &format!(" [values: {}]", values.iter().map(PossibleValue::get_name).join(", "));
    }
    let defaults = arg.get_default_values();
    if arg.get_action().takes_values() && !defaults.is_empty() {
        line += &format!(" [default: {}]", defaults.iter().map(|value| value.to_string_lossy()).join(","));
    }
    if let Some(variable) = arg.get_env() {
        line += &format!(" [variable: `{}`]", variable.display());
    }
    line
}

fn one_line(help: Option<&StyledStr>) -> String {
    let text = help.map(ToString::to_string).unwrap_or_default();
    text.trim_end_matches('.').split_whitespace().join(" ")
}
