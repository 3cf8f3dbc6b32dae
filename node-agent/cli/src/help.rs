//! The text of `--help`, in which the verbs are grouped, and the shell completions and man pages. All of them come from
//! the definitions in [`args`](super::args).

use std::path::{Path, PathBuf};
use std::{fs, io};

use clap::{Command, CommandFactory};
use clap_complete::Shell;
use clap_mangen::Man;
use machine::exit::Failure;
use machine::user_files::{Entry, open_output};
use rustix::fs::{Mode, OFlags};

use super::args::{CliArgs, define_all_verbs};
use super::output::print_bytes;
use machine::exit::OrFail;

/// The headings of `homing --help` with their verbs. Each visible verb must be in one group.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    (
        "Jobs",
        &[
            "submit", "jobs", "show", "logs", "attach", "wait", "cancel", "kill", "hold", "suspend",
            "resume", "update", "requeue", "rerun", "queue", "slurm",
        ],
    ),
    (
        "Running programs",
        &["run", "nproc", "ps", "move", "why", "pin", "unpin", "best", "checkpoint", "restore", "port"],
    ),
    ("Monitoring", &["top", "nodes", "flows", "events", "report", "metrics"]),
    ("Freeing a machine", &["drain", "undrain", "reclaim", "block", "unblock", "bring"]),
    (
        "Setup and administration",
        &[
            "init",
            "join",
            "leave",
            "agent",
            "config",
            "doctor",
            "token",
            "node",
            "ca",
            "raft",
            "backup",
            "completions",
        ],
    ),
    ("Trying it out", &["dev", "testload"]),
];

/// Returns the command line with its full help and version texts. Grouping renders the help, which is too slow for
/// every start of `homing`.
pub(super) fn documented_command(version: &'static str) -> Command {
    let command = CliArgs::command().version(version);
    let groups: String =
        GROUPS.iter().map(|(heading, verbs)| render_group(&command, heading, verbs) + "\n").collect();
    let options = render_heading(&command, "Options");
    define_all_verbs(command.help_template(format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{groups}{options}{{options}}\n\n\
         `homing VERB --help` describes the arguments of a verb."
    )))
}

/// clap has only one heading for subcommands, so each group is rendered as the help of a command of its own.
fn render_group(command: &Command, heading: &str, verbs: &[&str]) -> String {
    let verbs = verbs.iter().filter_map(|verb| command.find_subcommand(verb));
    let mut group = Command::new("homing")
        .disable_help_subcommand(true)
        .subcommands(verbs.enumerate().map(|(position, verb)| verb.clone().display_order(position)))
        .help_template(render_heading(command, heading) + "{subcommands}");
    group.render_help().ansi().to_string()
}

fn render_heading(command: &Command, heading: &str) -> String {
    let style = command.get_styles().get_header();
    format!("{style}{heading}:{style:#}\n")
}

pub(super) fn print_completions(shell: Shell) -> Result<(), Failure> {
    print_bytes(&completions(shell))
}

fn completions(shell: Shell) -> Vec<u8> {
    let command = CliArgs::command();
    // clap_complete would also offer the hidden verbs.
    let visible = Command::new("homing")
        .version(env!("CARGO_PKG_VERSION"))
        .args(command.get_arguments().cloned())
        .subcommands(visible_verbs(&command).cloned());
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut define_all_verbs(visible), "homing", &mut script);
    script
}

/// Writes `homing.1`, and a page such as `homing-token-create.1` for each visible verb.
pub(super) fn write_man_pages(directory: &Path) -> Result<(), Failure> {
    let command = define_all_verbs(CliArgs::command().disable_help_subcommand(true));
    let written = create_directory(directory).and_then(|()| write_pages(&command, directory));
    written.or_fail(format!("cannot write the man pages to {}", directory.display()))
}

fn create_directory(directory: &Path) -> io::Result<()> {
    let mut path = PathBuf::new();
    directory.components().try_for_each(|component| {
        path.push(component);
        let entry = Entry::locate(&path)?;
        if entry.file().is_none() { fs::create_dir(entry.proc_fd_path()) } else { Ok(()) }
    })
}

fn write_pages(command: &Command, directory: &Path) -> io::Result<()> {
    visible_verbs(command).try_for_each(|verb| write_pages(verb, directory))?;
    let (page, flags) = (Man::new(command.clone()), OFlags::WRONLY | OFlags::TRUNC);
    page.render(&mut open_output(&directory.join(page.get_filename()), flags, Mode::from_raw_mode(0o666))?)
}

fn visible_verbs(command: &Command) -> impl Iterator<Item = &Command> {
    command.get_subcommands().filter(|verb| !verb.is_hide_set())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_visible_verb_is_listed_in_one_group() {
        let help = documented_command("1").render_help().to_string();
        let command = CliArgs::command();
        for verb in visible_verbs(&command).map(Command::get_name) {
            let groups = GROUPS.iter().filter(|(_, verbs)| verbs.contains(&verb)).count();
            assert_eq!(groups, 1, "add `{verb}` to one group of GROUPS in cli/help.rs");
            assert!(help.contains(&format!("\n  {verb} ")), "{verb}: {help}");
        }
        assert!(help.contains("\nJobs:\n  submit ") && help.contains("--state-dir"), "{help}");
        assert!(!help.contains("job-parent"), "{help}");
    }

    #[test]
    fn completions_offer_only_visible_verbs() {
        for shell in [Shell::Bash, Shell::Zsh, Shell::Fish] {
            let script = String::from_utf8(completions(shell)).unwrap();
            assert!(script.contains("undrain") && script.contains("state-dir"), "{shell}");
            assert!(!script.contains("job-parent"), "{shell}");
        }
    }

    #[test]
    fn each_visible_verb_has_a_man_page() {
        let directory = tempfile::tempdir().unwrap();
        write_man_pages(directory.path()).unwrap();
        let exists = |name: &str| directory.path().join(format!("{name}.1")).exists();
        assert!(exists("homing") && exists("homing-token-create") && !exists("homing-job-parent"));
        let command = CliArgs::command();
        assert!(visible_verbs(&command).all(|verb| exists(&format!("homing-{}", verb.get_name()))));
    }
}
