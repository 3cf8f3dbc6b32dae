//! Sets each kind of process state in the [table](State), and reads it back after each interruption.

use std::thread;

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Lab, RunningProgram, User, kill};
use syscalls::state::{Fate, Interruption, State};

use super::commands::wait_until_restored;
use super::run_as;
use crate::workers::observe::{homing_output, wait_timeout, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster, succeeded};

pub(super) fn add_tests(tests: Tests) -> Tests {
    let tests = tests.on_namespaces("kept_kinds_of_state_survive_each_interruption", together);
    Interruption::ALL.into_iter().fold(tests, |tests, interruption| {
        let name = format!("each_kind_of_state_has_its_fate_in_a_{interruption:?}").to_lowercase();
        tests.on_namespaces(&name, move || one_by_one(interruption))
    })
}

/// One process has all kinds that the interruption keeps.
fn together() {
    let lab = cluster(2, NO_BALANCING);
    let batch = |interruption| {
        let is_kept = |kind: &State| matches!(kind.fate(interruption), Fate::Carried | Fate::AtHome);
        // A suspension also keeps the obstacles of the others, but then leaves the memory in place.
        let is_saved = |kind: &State| {
            [Interruption::Migration, Interruption::Checkpoint]
                .iter()
                .all(|by| kind.fate(*by) != Fate::Refused)
        };
        let kinds = State::ALL.iter().copied().filter(is_kept).filter(is_saved);
        let kinds = kinds.filter(|kind| user_of(*kind) == User::Worker && !EXCLUSIVE.contains(kind));
        let probes = kinds.flat_map(probes_of).collect::<Vec<_>>().join(" ");
        Case {
            name: format!("{interruption:?}"),
            probes,
            user: User::Worker,
            interruption,
            fate: Fate::Carried,
        }
    };
    // The loss of the guest must not hit the migration.
    let (recovery, others) =
        Interruption::ALL.map(batch).into_iter().partition::<Vec<_>, _>(Case::loses_guest);
    assert_no_faults(&[check(&lab, &others), check(&lab, &recovery)].concat());
}

fn one_by_one(interruption: Interruption) {
    let lab = cluster(2, NO_BALANCING);
    let cases_of = |&kind: &State| {
        let (user, fate) = (user_of(kind), kind.fate(interruption));
        probes_of(kind).map(move |probe| Case {
            name: probe.into(),
            probes: probe.into(),
            user,
            interruption,
            fate,
        })
    };
    let prefixes = std::env::var("HOMING_KINDS").unwrap_or_default();
    let is_selected = |case: &Case| prefixes.split(',').any(|prefix| case.name.starts_with(prefix));
    let cases: Vec<Case> = State::ALL.iter().flat_map(cases_of).filter(is_selected).collect();
    assert_no_faults(
        &cases.chunks(CONCURRENT_CASES).flat_map(|cases| check(&lab, cases)).collect::<Vec<_>>(),
    );
}

fn assert_no_faults(faults: &[String]) {
    assert!(faults.is_empty(), "the table of process state is not met:\n{}", faults.join("\n"));
}

/// Runs the cases at the same time, and returns how they differ from the table.
fn check(lab: &Lab, cases: &[Case]) -> Vec<String> {
    let started = in_parallel(cases, |case| {
        let native = case.run_natively(lab);
        let is_supported = case.probes.contains(' ') || !native.contains("unsupported");
        if !is_supported {
            println!("this machine lacks {}", case.name);
        }
        is_supported.then(|| (case, native, case.interrupt(lab)))
    });
    if cases.iter().any(Case::loses_guest) {
        lab.node(2).guest_wardens().into_iter().for_each(kill);
    }
    let faults = in_parallel(started.into_iter().flatten(), |(case, native, runs)| case.judge(&native, runs));
    faults.into_iter().flatten().collect()
}

fn in_parallel<T: Send, R: Send>(items: impl IntoIterator<Item = T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| work(item))).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    })
}

/// A process with some state, and what the table promises for it.
struct Case {
    name: String,
    /// The arguments of `kinds.py`.
    probes: String,
    user: User,
    interruption: Interruption,
    fate: Fate,
}

impl Case {
    fn loses_guest(&self) -> bool {
        self.interruption == Interruption::Recovery
    }

    fn run_natively(&self, lab: &Lab) -> String {
        let output = self.start(lab, "native").finish();
        assert!(!output.contains("failed") && output.ends_with("status 0\n"), "{}: {output}", self.name);
        output
    }

    /// Starts the program and interrupts it, except for the loss of its guest.
    fn interrupt<'a>(&self, lab: &'a Lab) -> Vec<Run<'a>> {
        let mut run = self.start(lab, "interrupted");
        match self.interruption {
            Interruption::Migration if run.leave() => {
                run.command(&format!("move {} home", run.pid));
                // The deputy can keep state that the body lacks.
                let mut away = self.start(lab, "away");
                assert!(away.leave(), "{}: {:?}", self.name, away.refusal);
                return vec![run, away];
            }
            Interruption::Migration => {}
            Interruption::Suspension => run.suspend_and_resume(),
            Interruption::Checkpoint => run.save_and_restore(),
            Interruption::Recovery => _ = run.leave(),
        }
        vec![run]
    }

    fn start<'a>(&self, lab: &'a Lab, role: &str) -> Run<'a> {
        let shell = Shell::new(lab, &format!("{}-{role}", self.name));
        for (name, source) in SCRIPTS {
            shell.write(name, source);
        }
        shell.write("run", r#"exec </dev/null >output 2>&1; python3 -B kinds.py "$@"; echo status $?"#);
        let line = format!("sh run {}", self.probes);
        let program = match self.interruption {
            Interruption::Suspension => {
                Program::Job(run_as(self.user, &shell, &format!("homing submit --cpus 0 -- {line}")))
            }
            _ => Program::Command(shell.start_as(self.user, &line)),
        };
        wait_until(lab, &format!("the probes of {}", self.name), || {
            assert_eq!(shell.read("output"), "", "{}", self.name);
            !shell.read("kinds.pid").is_empty()
        });
        Run {
            name: self.name.clone(),
            pid: shell.pid("kinds"),
            shell,
            user: self.user,
            program,
            refusal: None,
            is_away: false,
        }
    }

    /// Lets the programs read their state, and returns how the outcome differs from the table.
    fn judge(&self, native: &str, runs: Vec<Run<'_>>) -> Option<String> {
        let (refusal, was_lost) = (runs[0].refusal.clone(), self.loses_guest() && runs[0].is_away);
        if was_lost {
            runs[0].wait_for_recovery();
        }
        let outputs: Vec<String> = runs.into_iter().map(Run::finish).collect();
        let is_same = outputs.iter().all(|output| output == native);
        let is_met = match self.fate {
            Fate::Carried | Fate::AtHome => refusal.is_none() && is_same,
            Fate::Refused if was_lost => outputs[0].ends_with("status 75\n"),
            Fate::Refused => refusal.is_some() && is_same,
            Fate::Reset | Fate::Lost => {
                refusal.is_none() && !is_same && outputs.iter().all(|it| it.ends_with("status 0\n"))
            }
        };
        let differences = outputs.iter().map(|output| {
            output.lines().filter(|line| !native.lines().any(|it| it == *line)).collect::<Vec<_>>()
        });
        let Case { name, fate, .. } = self;
        let differences: Vec<_> = differences.collect();
        (!is_met)
            .then(|| format!("{name} should be {fate:?}; refusal: {refusal:?}; not native: {differences:?}"))
    }
}

/// A program that has set its state.
struct Run<'a> {
    name: String,
    shell: Shell<'a>,
    user: User,
    program: Program,
    /// The process with the state, whose parent is a shell.
    pid: u32,
    refusal: Option<String>,
    is_away: bool,
}

enum Program {
    Command(RunningProgram),
    Job(String),
}

impl Run<'_> {
    /// Runs a verb of `homing`, and returns whether it has succeeded. Otherwise it must be a refusal.
    fn command(&mut self, arguments: &str) -> bool {
        let running = self.shell.start_as(self.user, &format!("homing {arguments}"));
        let finished = running.finish(wait_timeout()).unwrap();
        let errors = String::from_utf8_lossy(&finished.stderr).into_owned();
        assert!(
            finished.code == 0 || REFUSALS.contains(&finished.code),
            "{}: {arguments}: {errors}",
            self.name
        );
        self.refusal = self.refusal.take().or((finished.code != 0).then_some(errors));
        finished.code == 0
    }

    fn leave(&mut self) -> bool {
        self.is_away = self.command(&format!("move {} n2", self.pid));
        self.is_away
    }

    fn suspend_and_resume(&mut self) {
        let Program::Job(id) = &self.program else { unreachable!("only a job is suspended") };
        let id = id.clone();
        if self.command(&format!("suspend {id}")) {
            self.command(&format!("resume {id}"));
        }
    }

    fn save_and_restore(&mut self) {
        let Program::Command(original) = &self.program else {
            unreachable!("a job is not saved by its user")
        };
        if self.command(&format!("checkpoint --stop {} saved", original.pid())) {
            // A lock needs the consent.
            let restoring = self.shell.start_as(self.user, "homing restore --ignore-missing saved");
            self.program = Program::Command(wait_until_restored(&self.shell, restoring));
        }
    }

    /// Waits until the process has been recovered, or has ended.
    fn wait_for_recovery(&self) {
        let event = format!(" {} python3: came home by itself, for recovery", self.pid);
        wait_until(self.shell.lab, &event, || {
            homing_output(self.shell.lab, &["events"]).contains(&event)
                || !self.shell.read("output").is_empty()
        });
    }

    fn finish(self) -> String {
        self.shell.stop();
        match self.program {
            Program::Command(running) => _ = succeeded(&running.finish(wait_timeout()).unwrap()),
            Program::Job(id) => assert_eq!(self.shell.wait(&id), 0),
        }
        self.shell.read("output")
    }
}

fn user_of(kind: State) -> User {
    if OF_ROOT.contains(&kind) { User::Root } else { User::Worker }
}

/// Returns the names of the functions in `kinds.py` that set a kind.
fn probes_of(kind: State) -> impl Iterator<Item = &'static str> {
    let functions = PROBES.lines().filter_map(|line| line.strip_prefix("def "));
    functions.filter(move |rest| is_probe_of(rest.as_bytes(), kind)).map(|rest| rest.trim_end_matches("():"))
}

/// Returns whether `text` starts with the kind's name in snake case, followed by `(` or the `__` of a variant.
const fn is_probe_of(mut text: &[u8], kind: State) -> bool {
    let mut name = kind.name().as_bytes();
    loop {
        (text, name) = match (text, name) {
            ([b'(', ..] | [b'_', b'_', ..], []) => return true,
            ([found, rest @ ..], [wanted, more @ ..]) if *found == wanted.to_ascii_lowercase() => {
                match (rest, more) {
                    ([b'_', rest @ ..], [b'A'..=b'Z', ..]) => (rest, more),
                    _ => (rest, more),
                }
            }
            _ => return false,
        }
    }
}

// A kind without a probe fails the build, with its name as the message.
const _: () = {
    let (mut text, mut has_probe) = (PROBES.as_bytes(), [false; State::ALL.len()]);
    while let [_, rest @ ..] = text {
        if let [b'\n', b'd', b'e', b'f', b' ', function @ ..] = text {
            let mut at = 0;
            while at < has_probe.len() {
                has_probe[at] |= is_probe_of(function, State::ALL[at]);
                at += 1;
            }
        }
        text = rest;
    }
    let mut at = 0;
    while at < has_probe.len() {
        assert!(has_probe[at], "{}", State::ALL[at].name());
        at += 1;
    }
};

const PROBES: &str = include_str!("../../programs/checkpoints/kinds.py");

const SCRIPTS: [(&str, &str); 4] = [
    ("kinds.py", PROBES),
    ("descriptors.py", include_str!("../../programs/checkpoints/descriptors.py")),
    ("hidden_state.py", include_str!("../../programs/checkpoints/hidden_state.py")),
    ("settings.py", include_str!("../../programs/checkpoints/settings.py")),
];

const OF_ROOT: [State; 9] = [
    State::IoPorts,
    State::RootDirectory,
    State::Namespaces,
    State::ChildNamespaces,
    State::Groups,
    State::MixedIds,
    State::Capabilities,
    State::PassedCapabilities,
    State::Dumpable,
];

/// The kinds that would disturb the probes of others in the same process.
const EXCLUSIVE: [State; 2] = [State::NamedPtracer, State::TimerIds];

const CONCURRENT_CASES: usize = 8;

/// The exit codes for a process that an agent does not count as its own, and for a refusal.
const REFUSALS: [i32; 2] = [3, 6];
