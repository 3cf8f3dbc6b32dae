//! Checks that every verb has `--json`, or is listed here with the reason why it has none.

use clap::Command;

use super::CliArgs;

/// Verbs that print nothing to standard output. Their exit code is their whole result.
const VERBS_WITHOUT_A_REPORT: &[&str] = &[
    "leave",
    "pin",
    "unpin",
    "undrain",
    "reclaim",
    "block",
    "unblock",
    "kill",
    "hold",
    "suspend",
    "resume",
    "cancel",
    "requeue",
    "update",
    "queue label",
    "queue set",
    "queue cap",
    "token revoke",
    "node revoke",
    "node promote",
    "node demote",
    "port send",
    "port rm",
];

/// Verbs that pass on the bytes of a program unchanged, or print a script.
const VERBS_WITH_RAW_OUTPUT: &[&str] = &[
    "run",
    "restore",
    "logs",
    "attach",
    "port call",
    "port recv",
    "completions",
    "config sample",
    "metrics",
    "slurm",
];

/// Verbs that run until they are stopped, and show a log or the dashboard.
const FOREGROUND_VERBS: &[&str] = &["agent", "dev", "top"];

#[test]
fn every_verb_that_reports_something_has_json() {
    let mut found = verbs_without_json(&CliArgs::definition(), "");
    let mut listed = [VERBS_WITHOUT_A_REPORT, VERBS_WITH_RAW_OUTPUT, FOREGROUND_VERBS].concat();
    found.sort_unstable();
    listed.sort_unstable();
    assert_eq!(found, listed, "give a new verb --json, or list it in this file");
}

fn verbs_without_json(command: &Command, prefix: &str) -> Vec<String> {
    let mut found = Vec::new();
    for verb in command.get_subcommands().filter(|verb| !verb.is_hide_set() && verb.get_name() != "help") {
        let name = format!("{prefix}{}", verb.get_name());
        if verb.has_subcommands() {
            found.extend(verbs_without_json(verb, &format!("{name} ")));
        } else if !verb.get_arguments().any(|flag| flag.get_long() == Some("json")) {
            found.push(name);
        }
    }
    found
}
