//! Requires a case in `programs/guards/verbs.txt` for each argument that is a path or a PID.

use std::any::TypeId;
use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;

use cli::args::CliArgs;

use super::scene::read_cases;

pub(super) fn every_path_and_pid_has_a_case() {
    let (mut found, mut verbs) = (BTreeSet::new(), vec![(String::new(), CliArgs::definition())]);
    while let Some((prefix, verb)) = verbs.pop() {
        let own = verb.get_arguments().filter(|argument| prefix.is_empty() || !argument.is_global_set());
        for argument in own.filter(|argument| argument.get_action().takes_values()) {
            let (kind, id) = (argument.get_value_parser().type_id(), argument.get_id().as_str());
            let names = argument.get_value_names().unwrap_or_default();
            let has_word = |word: &str| {
                names
                    .iter()
                    .any(|name| name.as_str().split(|c: char| !c.is_alphabetic()).any(|part| part == word))
            };
            let is_port = prefix.starts_with("port ") && ["port", "name"].contains(&id);
            let is_path = kind == TypeId::of::<PathBuf>() || kind == TypeId::of::<OsString>();
            if is_path || is_port || ["PID", "FILE", "DIR", "PATH"].into_iter().any(has_word) {
                found.insert(format!(
                    "{prefix}{}",
                    argument.get_long().map_or(id.to_owned(), |long| format!("--{long}"))
                ));
            }
        }
        let subcommands = verb.get_subcommands().filter(|verb| !FROM_HOMING.contains(&verb.get_name()));
        verbs.extend(subcommands.map(|verb| (format!("{prefix}{} ", verb.get_name()), verb.clone())));
    }
    let cases = read_cases("verbs.txt");
    let tested = cases.iter().filter_map(|case| case.name.split(": ").next()).filter(|name| *name != "users");
    let listed: BTreeSet<String> =
        tested.chain([IN_CHECKPOINTS, NOT_OPENED, OPENED_AS_THE_OWNER].concat()).map(str::to_owned).collect();
    let unmatched: Vec<_> = found.symmetric_difference(&listed).collect();
    assert!(unmatched.is_empty(), "give a new argument a case, or list it in this file: {unmatched:?}");
}

/// Tested in the group `checkpoints`.
const IN_CHECKPOINTS: &[&str] = &["checkpoint --show", "checkpoint pid", "checkpoint file", "restore file"];

/// Text that homing passes on.
const NOT_OPENED: &[&str] = &["submit --env", "port serve command", "port call request", "port send message"];

/// Paths that are opened only with the IDs of a job's owner.
const OPENED_AS_THE_OWNER: &[&str] = &["agent --scratch-dir"];

/// Hidden verbs whose arguments come from homing's own processes.
const FROM_HOMING: &[&str] = &["warden", "checkpoint-helper", "job-parent", "job-console"];
