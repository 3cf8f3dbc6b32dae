//! Compares Slurm's commands with those of Debian's Slurm.
//!
//! The transcripts in `programs/slurm/cases/` have command lines and Slurm's answers, in the format that `play.sh`
//! describes. homing must print the same standard output, exit with the same status, and write to standard error if Slurm
//! does. The wording there is its own, so a case that depends on it redirects it. Two lines of a case allow another answer:
//!
//! - `refused: PHRASE => TEXT`: homing refuses the last command with an error that contains `TEXT`.
//! - `differs: PHRASE`: homing is known to answer the last command differently.
//!
//! `docs/reference/slurm.md` must list each `PHRASE`. The full suite checks that Slurm still gives the recorded answers, or rewrites
//! them if `HOMING_WRITE_ANSWERS` is set.

use std::path::PathBuf;
use std::process::Command;
use std::{env, fs, thread};

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Backend, Lab, LabNode, User};
use cluster_tests::slurm::{Scheduler, Site, sources, unpack_slurm};
use cluster_tests::support::is_full;

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let tests = tests.plain("slurm_refusals_are_few_and_documented", slurm_refusals_are_few_and_documented);
    let name = "homing_gives_slurms_answers";
    let tests = tests.on_if_installed(
        &["parallel", "perl", "pgrep"],
        Backend::Namespaces,
        name,
        homing_gives_slurms_answers,
    );
    if !is_full() {
        return tests;
    }
    let name = "slurm_gives_its_recorded_answers";
    tests.on_if_installed(
        &["parallel", "perl", "pgrep", "apt-get"],
        Backend::Containers,
        name,
        slurm_gives_its_recorded_answers,
    )
}

fn slurm_refusals_are_few_and_documented() {
    let manual =
        fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/slurm.md")).unwrap();
    let is_listed = |table: &str, phrase: &str| {
        let rows =
            manual.lines().skip_while(|line| !line.starts_with(table)).take_while(|line| !line.is_empty());
        rows.filter_map(|row| row.split(" | ").next()).any(|first_cell| first_cell.contains(phrase))
    };
    let cases: Vec<Case> = TRANSCRIPTS.into_iter().flat_map(|name| parse(&recorded(name))).collect();
    for Case { name, expectation, .. } in &cases {
        let (table, phrase) = match expectation {
            Expectation::Same => continue,
            Expectation::Refused { phrase, .. } => ("| refused |", phrase),
            Expectation::Differs { phrase } => ("| difference |", phrase),
        };
        assert!(
            is_listed(table, phrase),
            "{name}: the table `{table}` of docs/reference/slurm.md lacks: {phrase}"
        );
    }
    let is_same = |case: &&Case| case.expectation == Expectation::Same;
    assert!(cases.iter().filter(is_same).count() >= SAME_CASES_MIN);
    let mut refused = Vec::new();
    for script in script_names() {
        let case = cases.iter().find(|case| script == format!("{}.sh", case.name));
        match case.map(|case| &case.expectation) {
            Some(Expectation::Same) => {}
            Some(Expectation::Refused { .. }) => refused.push(script),
            _ => panic!("{script} needs a case in which it gives Slurm's result or is refused"),
        }
    }
    assert!(refused.len() <= REFUSED_SCRIPTS_MAX, "{refused:?}");
}

fn homing_gives_slurms_answers(backend: Backend) {
    check_transcripts(&Lab::new(backend, NODES).unwrap(), |node, name| {
        let site = Site::start(node, Scheduler::Homing, CORES, gpus_for(name)).unwrap();
        // The tasks of an array take job numbers, so the next job has one that `play.sh` recognises.
        let skipped =
            site.run(User::Colleague, "scancel $(sbatch --parsable --hold --array 1-7000 --wrap true)");
        assert_eq!(skipped.unwrap().code, 0);
        faults(name, &play(&site, node, name), Case::accepts)
    });
}

fn slurm_gives_its_recorded_answers(_: Backend) {
    let pages = unpack_slurm().unwrap().join("share/man/man1");
    let listed = Command::new("python3").arg(sources().join("manual_pages.py")).arg(pages).output().unwrap();
    assert_eq!(
        String::from_utf8_lossy(&listed.stdout),
        include_str!("../../node-agent/slurm/manual-pages.txt")
    );
    check_transcripts(&Lab::on_tmpfs(Backend::Containers, NODES).unwrap(), |node, name| {
        let site = Site::start(node, Scheduler::Slurm, CORES, gpus_for(name)).unwrap();
        let played = play(&site, node, name);
        if env::var_os("HOMING_WRITE_ANSWERS").is_some() {
            fs::write(transcript_path(name), &played).unwrap();
        }
        faults(name, &played, |recorded, played| recorded.answers == played.answers)
    });
}

/// Checks all transcripts at once, each on a node of its own. `check` returns the descriptions of the faults.
fn check_transcripts(lab: &Lab, check: impl Fn(&LabNode, &str) -> Vec<String> + Sync) {
    let faults: Vec<String> = thread::scope(|scope| {
        let (pairs, check) = (lab.nodes().iter().zip(TRANSCRIPTS), &check);
        let threads: Vec<_> = pairs.map(|(node, name)| scope.spawn(move || check(node, name))).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert!(faults.is_empty(), "{} cases have failed\n\n{}", faults.len(), faults.join("\n"));
}

/// homing hides a node's GPUs from a job that has requested none, which one of the scripts would notice.
fn gpus_for(transcript: &str) -> usize {
    if transcript == "scripts" { 0 } else { 2 }
}

/// Returns a transcript with the answers of this site.
fn play(site: &Site<'_>, node: &LabNode, name: &str) -> String {
    node.run(&["mkdir", "-p", "/opt/play/scripts"]).unwrap();
    for file in script_names().map(|name| format!("scripts/{name}")).chain(["play.sh".to_owned()]) {
        node.write_file(&format!("/opt/play/{file}"), &fs::read(sources().join(&file)).unwrap()).unwrap();
    }
    node.write_file("/opt/play/transcript", recorded(name).as_bytes()).unwrap();
    let played = site.run(User::Worker, "bash /opt/play/play.sh /opt/play/transcript").unwrap();
    let (text, errors) = (String::from_utf8_lossy(&played.output), String::from_utf8_lossy(&played.stderr));
    assert!(played.code == 0 && errors.is_empty(), "{text}\n{name} has stopped there: {errors}");
    text.into_owned()
}

/// Describes each case of a played transcript that its recorded form does not accept.
fn faults(name: &str, played: &str, accepts: fn(&Case, &Case) -> bool) -> Vec<String> {
    let (recorded, played) = (parse(&recorded(name)), parse(played));
    assert_eq!(recorded.len(), played.len());
    let rejected = recorded.iter().zip(&played).filter(|(recorded, played)| !accepts(recorded, played));
    let describe = |(recorded, played): (&Case, &Case)| {
        let answers =
            recorded.answers.iter().zip(&played.answers).filter(|(recorded, played)| recorded != played);
        let texts = answers.map(|(recorded, played)| {
            format!("$ {}\nrecorded:\n{}now:\n{}", recorded.command, recorded.text(), played.text())
        });
        let texts: String = texts.collect();
        format!("{name}.txt, case {}, which expects {:?}\n{texts}", recorded.name, recorded.expectation)
    };
    rejected.map(describe).collect()
}

/// A sequence of commands that starts with an empty directory and an empty queue.
struct Case {
    name: String,
    expectation: Expectation,
    answers: Vec<Answer>,
}

/// How homing's answer to the last command of a case relates to Slurm's.
#[derive(Debug, PartialEq)]
enum Expectation {
    Same,
    Refused { phrase: String, message: String },
    Differs { phrase: String },
}

/// A command and its result. Each line has the prefix that it has in a transcript.
#[derive(Default)]
struct Answer {
    command: String,
    output: String,
    errors: String,
    status: String,
}

impl Case {
    /// Returns whether homing may give these answers, if this case has Slurm's.
    fn accepts(&self, played: &Case) -> bool {
        let (slurms, earlier) = self.answers.split_last().unwrap();
        let (last, played_earlier) = played.answers.split_last().unwrap();
        let is_expected = match &self.expectation {
            Expectation::Same => last == slurms,
            Expectation::Refused { message, .. } => {
                last.output.is_empty() && !last.status.is_empty() && last.errors.contains(message)
            }
            Expectation::Differs { .. } => last != slurms,
        };
        is_expected && earlier == played_earlier
    }
}

impl Answer {
    fn text(&self) -> String {
        format!("{}{}{}", self.output, self.errors, self.status)
    }
}

impl PartialEq for Answer {
    fn eq(&self, other: &Answer) -> bool {
        self.output == other.output
            && self.status == other.status
            && self.errors.is_empty() == other.errors.is_empty()
    }
}

fn parse(transcript: &str) -> Vec<Case> {
    let mut cases = Vec::new();
    for line in transcript.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (prefix, rest) = line.split_once(' ').unwrap_or((line, ""));
        if prefix == "==" {
            cases.push(Case { name: rest.to_owned(), expectation: Expectation::Same, answers: Vec::new() });
            continue;
        }
        let case = cases.last_mut().unwrap();
        match (prefix, case.answers.last_mut()) {
            ("refused:", None) => {
                let (phrase, message) = rest.split_once(" => ").unwrap();
                case.expectation =
                    Expectation::Refused { phrase: phrase.to_owned(), message: message.to_owned() };
            }
            ("differs:", None) => case.expectation = Expectation::Differs { phrase: rest.to_owned() },
            ("$", _) => case.answers.push(Answer { command: rest.to_owned(), ..Answer::default() }),
            ("", Some(answer)) => answer.output.extend([line, "\n"]),
            ("!", Some(answer)) => answer.errors.extend([line, "\n"]),
            ("?", Some(answer)) => answer.status.extend([line, "\n"]),
            _ => panic!("case {} has an unexpected line: {line}", case.name),
        }
    }
    cases
}

fn transcript_path(name: &str) -> PathBuf {
    sources().join(format!("cases/{name}.txt"))
}

fn recorded(name: &str) -> String {
    fs::read_to_string(transcript_path(name)).unwrap()
}

fn script_names() -> impl Iterator<Item = String> {
    let entries = fs::read_dir(sources().join("scripts")).unwrap();
    entries
        .map(|entry| entry.unwrap().file_name().into_string().unwrap())
        .filter(|name| name.ends_with(".sh"))
}

const TRANSCRIPTS: [&str; NODES as usize] = [
    "control",
    "differences",
    "findings",
    "queue",
    "sacct",
    "sbatch",
    "scripts",
    "site_scripts",
    "srun",
    "steps",
];
const NODES: u8 = 10;
const CORES: usize = 4;

const SAME_CASES_MIN: usize = 60;
const REFUSED_SCRIPTS_MAX: usize = 2;
