//! Plays `docs/tutorial.md` as it is printed.
//!
//! In its `console` blocks, `USER@HOST$ ` or `USER@HOST# ` starts a command, `> ` continues one, and the other lines are
//! its stdout and stderr. Output is compared word by word. `…` matches any words of a line or, alone on a line, any lines.
//! `<name>` matches one word, and stands for that word from then on.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::Instant;

use cluster_tests::lab::systemd::SystemdContainer;
use cluster_tests::support::{WAIT_TIMEOUT, wait_for};

/// Runs each command on the machine with the host name of its prompt. It must succeed, and print what the page shows.
pub(crate) fn play(machines: &BTreeMap<&str, &SystemdContainer>) {
    let page = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/tutorial.md")).unwrap();
    let steps = parse(&page);
    assert!(steps.iter().any(|step| step.command.starts_with("homing logs")), "no job's log is read");
    let mut values = Values::new();
    for Step { user, host, command, output: expected } in steps {
        let command = values.iter().fold(command, |command, (name, value)| command.replace(name, value));
        let is_listing = LISTINGS.iter().any(|listing| command.starts_with(listing));
        let retry_until = Instant::now() + WAIT_TIMEOUT / 2;
        wait_for(&command, || {
            let result = machines[host].shell(user, &format!("exec 2>&1\n{command}")).unwrap();
            let printed = String::from_utf8_lossy(&result.stdout);
            assert!(result.status.success(), "{user}@{host}: {command}: {}\n{printed}", result.status);
            let lines: Vec<&str> = printed.lines().collect();
            let Some(matched) = match_sequence(&expected, &lines, values.clone(), match_line) else {
                assert!(
                    is_listing && Instant::now() < retry_until,
                    "{user}@{host}: {command} printed:\n{printed}\nbut the tutorial shows:\n{}",
                    expected.join("\n")
                );
                return false;
            };
            values = matched;
            true
        });
    }
}

/// Commands that are repeated until their output matches, because what they show takes a moment to arrive.
const LISTINGS: [&str; 3] = ["homing nodes", "homing ps", "homing jobs"];

struct Step<'a> {
    user: &'a str,
    host: &'a str,
    command: String,
    output: Vec<&'a str>,
}

fn parse(page: &str) -> Vec<Step<'_>> {
    let mut steps = Vec::<Step<'_>>::new();
    let blocks = page.split("```console\n").skip(1).filter_map(|rest| rest.split("```").next());
    for line in blocks.flat_map(str::lines) {
        if let Some(step) = parse_prompt(line) {
            steps.push(step);
            continue;
        }
        let step = steps.last_mut().unwrap();
        match line.strip_prefix("> ") {
            Some(more) => step.command.extend(["\n", more]),
            None => step.output.push(line),
        }
    }
    steps
}

fn parse_prompt(line: &str) -> Option<Step<'_>> {
    let (prompt, command) = line.split_once(' ')?;
    let (user, host) = prompt.strip_suffix(['$', '#'])?.split_once('@')?;
    Some(Step { user, host, command: command.to_owned(), output: Vec::new() })
}

/// The word that each `<name>` stands for.
type Values = BTreeMap<String, String>;

/// Matches lines or words with `match_one`, and returns the values with those that the match has added.
fn match_sequence(
    expected: &[&str],
    printed: &[&str],
    values: Values,
    match_one: fn(&str, &str, Values) -> Option<Values>,
) -> Option<Values> {
    let Some((&first, rest)) = expected.split_first() else { return printed.is_empty().then_some(values) };
    if first == "…" {
        return (0..=printed.len())
            .find_map(|skipped| match_sequence(rest, &printed[skipped..], values.clone(), match_one));
    }
    let values = match_one(first, printed.first()?, values)?;
    match_sequence(rest, &printed[1..], values, match_one)
}

fn match_line(expected: &str, printed: &str, values: Values) -> Option<Values> {
    let [expected, printed] = [expected, printed].map(|line| line.split_whitespace().collect::<Vec<_>>());
    match_sequence(&expected, &printed, values, match_word)
}

fn match_word(expected: &str, printed: &str, mut values: Values) -> Option<Values> {
    let is_match = if expected.starts_with('<') && expected.ends_with('>') {
        values.entry(expected.to_owned()).or_insert_with(|| printed.to_owned()).as_str() == printed
    } else {
        expected == printed
    };
    is_match.then_some(values)
}
