//! Runs the transparency cases and the generated programs natively, and interrupted in each way at random instants.
//!
//! A script repeats one program in *rounds*. The first ones are not interrupted, and each later one must have their result.
//! A refusal leaves the round running, and only the loss of a guest may end it, with status 75.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::check::CallLog;
use cluster_tests::harness::Tests;
use cluster_tests::lab::{Lab, ProgramOutput, RunningProgram, kill};
use cluster_tests::programs::{generated, transparency};
use cluster_tests::support::{Rng, by_tier, is_selected};
use syscalls::state::Interruption;
use tempfile::TempDir;

use crate::checkpoints::commands::wait_until_restored;
use crate::generated::{NATIVE_RUNS, RARE_OPERATIONS};
use crate::transparency::cases::{GROUPS, SEPARATE};
use crate::workers::observe::{homing_output, proc_file, wait_timeout, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster, succeeded};

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let tests = tests.on_namespaces("a_sample_is_native_after_each_interruption", || {
        let subjects = [Subject::Case("pending_signals"), Subject::Generated(1)];
        check(&subjects, SAMPLE_TRIES_MAX, |_| 1);
    });
    (0..PARTS).fold(tests, |tests, part| {
        tests.on_namespaces(&format!("all_programs_are_native_after_each_interruption_{part}"), move || {
            let cases = GROUPS.iter().flat_map(|(_, cases)| *cases).chain(SEPARATE);
            let all = cases.map(|(name, _)| Subject::Case(name));
            let all = all.chain((1..=by_tier(12, 24, 600)).map(Subject::Generated));
            let subjects: Vec<Subject> =
                all.skip(part).step_by(PARTS).filter(|one| is_selected(&one.name())).collect();
            check(&subjects, TRIES_MAX, |interruption| subjects.len() * percent_min(interruption) / 100);
        })
    })
}

/// Returns the share of the programs that an interruption must succeed for.
fn percent_min(interruption: Interruption) -> usize {
    match interruption {
        Interruption::Suspension => 95,
        Interruption::Migration | Interruption::Checkpoint => 80,
        Interruption::Recovery => 50,
    }
}

fn check(subjects: &[Subject], tries_max: usize, minimum: impl Fn(Interruption) -> usize) {
    let (lab, directory, mut rng) = (cluster(2, NO_BALANCING), TempDir::new().unwrap(), Rng::new());
    lab.node(1).install(&transparency(directory.path()).unwrap(), "/tmp/transparency").unwrap();
    lab.node(1).install(&generated(directory.path()).unwrap(), "/tmp/generated").unwrap();
    let (mut faults, mut counts) = (Vec::new(), BTreeMap::<(usize, Outcome), usize>::new());
    for (column, interruption) in Interruption::ALL.into_iter().enumerate() {
        let can_run = |subject: &&Subject| {
            interruption != Interruption::Checkpoint || !CASES_OF_CPU_TIME.contains(&&*subject.name())
        };
        for subject in subjects.iter().filter(can_run) {
            let (mut tries, mut outcome) = (0..tries_max, Outcome::Refused);
            // A loss ends a run.
            while outcome != Outcome::Done && !tries.is_empty() {
                let mut run = Run::start(&lab, *subject, interruption, tries.start);
                let mut outcomes =
                    tries.by_ref().map(|number| run.interrupt(number >= UNHELD_TRIES, &mut rng));
                outcome = outcomes.find(|outcome| *outcome != Outcome::Refused).unwrap_or(outcome);
                let fault =
                    run.finish().map(|fault| format!("{interruption:?} of {}: {fault}", subject.name()));
                faults.extend(fault.inspect(|fault| println!("{fault}")));
            }
            *counts.entry((column, outcome)).or_default() += 1;
        }
        let count = |outcome| counts.get(&(column, outcome)).copied().unwrap_or(0);
        let [done, refused, lost] = [Outcome::Done, Outcome::Refused, Outcome::Lost].map(count);
        println!("{interruption:?}: {done} continued, {refused} refused, {lost} lost");
        faults.extend(
            (done < minimum(interruption)).then(|| format!("{interruption:?}: only {done} continued")),
        );
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[derive(Clone, Copy, Debug)]
enum Subject {
    Case(&'static str),
    /// The seed of a program.
    Generated(usize),
}

impl Subject {
    fn name(self) -> String {
        match self {
            Subject::Case(name) => name.into(),
            Subject::Generated(seed) => format!("generated-{seed}"),
        }
    }

    /// Returns the commands of one round. They end with the program's status, and it writes its PID to `subject.pid`.
    /// The program waits 0.1 s for each line of input, and then for as long as the file `hold` exists.
    fn round(self) -> String {
        // A child of a lost program can keep the input open.
        let has_ended = "{ read pid <subject.pid && ! kill -0 $pid; } 2>/dev/null";
        let pause =
            format!("sleep 0.1 && while [ -e hold ] && ! {has_ended}; do sleep 0.02; done && ! {has_ended}");
        let program = |line: &str| format!("sh -c 'echo $$ >subject.pid; exec {line}'");
        match self {
            // Each line lets a case pass one of its pause points.
            Subject::Case(name) => {
                format!("while {pause}; do echo; done | {}", program(&format!("/tmp/transparency {name}")))
            }
            Subject::Generated(seed) => {
                let line = format!("/tmp/generated {seed} 1 ground {} >/dev/null", RARE_OPERATIONS.join(","));
                let run = program(&line);
                format!(
                    "mkdir ground; ({pause}; echo home) | {run}; code=$?; cat ground/record; rm -rf ground; (exit $code)"
                )
            }
        }
    }

    fn file(self) -> &'static str {
        if matches!(self, Subject::Case(_)) { "/tmp/transparency" } else { "/tmp/generated" }
    }

    fn native_rounds(self) -> usize {
        if matches!(self, Subject::Case(_)) { 1 } else { NATIVE_RUNS }
    }

    /// Returns how a round's output differs from the native ones.
    fn difference(self, native: &[String], output: &str) -> Option<String> {
        if let Subject::Case(_) = self {
            return (output != native[0]).then(|| format!("natively\n{}here\n{output}", native[0]));
        }
        let mut common = CallLog::parse(&native[0]);
        native[1..].iter().for_each(|other| common.keep_common(&CallLog::parse(other)));
        assert!(common.len() > 10, "{}", native[0]);
        common.deviations(&CallLog::parse(output)).first().map(ToString::to_string)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Done,
    /// This includes a process that has exited first.
    Refused,
    Lost,
}

/// A script that repeats a program.
struct Run<'a> {
    shell: Shell<'a>,
    subject: Subject,
    interruption: Interruption,
    /// The number of its job, unless it is a command.
    job: String,
    command: Option<RunningProgram>,
    round_time: Duration,
}

impl<'a> Run<'a> {
    /// Returns once the native rounds are over.
    fn start(lab: &'a Lab, subject: Subject, interruption: Interruption, number: usize) -> Run<'a> {
        let shell = Shell::on_disk(lab, &format!("{}-{interruption:?}-{number}", subject.name()));
        let script = format!(
            "exec </dev/null >/dev/null 2>&1; n=0\n\
             until [ -e stop ]; do rm -f subject.pid; ({}) >>new.$n 2>&1; echo status $? >>new.$n; mv new.$n round.$n; n=$((n + 1)); done\n",
            subject.round()
        );
        shell.write("rounds", &script);
        let began = Instant::now();
        let (job, command) = match interruption {
            Interruption::Suspension => (shell.submit("-- sh rounds"), None),
            _ => (String::new(), Some(shell.start("sh rounds"))),
        };
        let last = format!("round.{}", subject.native_rounds() - 1);
        wait_until(lab, "the native rounds", || !shell.read(&last).is_empty());
        let round_time = began.elapsed().div_f64(subject.native_rounds() as f64);
        Run { shell, subject, interruption, job, command, round_time }
    }

    /// A command can take longer to start than the rest of a round. With `holds`, the program waits for it at its next pause point.
    fn interrupt(&mut self, holds: bool, rng: &mut Rng) -> Outcome {
        thread::sleep(self.round_time.mul_f64(rng.fraction()));
        if holds {
            self.shell.write("hold", "");
            wait_until(self.shell.lab, "the program", || self.is_alive());
        }
        let outcome = self.interrupt_now(rng);
        self.release();
        outcome
    }

    fn is_alive(&self) -> bool {
        let state = |pid| proc_file(self.shell.lab, pid, "status");
        let status = self.shell.read("subject.pid").trim().parse().map(state).unwrap_or_default();
        !status.is_empty() && !status.contains("zombie")
    }

    fn release(&self) {
        self.shell.run("rm -f hold");
    }

    fn interrupt_now(&mut self, rng: &mut Rng) -> Outcome {
        let (pid, job) = (self.shell.read("subject.pid").trim().to_owned(), self.job.clone());
        let script = self.command.as_ref().map_or(0, RunningProgram::pid);
        let verb = match self.interruption {
            Interruption::Migration | Interruption::Recovery if pid.is_empty() => return Outcome::Refused,
            Interruption::Migration | Interruption::Recovery => format!("move {pid} n2"),
            Interruption::Suspension => format!("suspend {job}"),
            Interruption::Checkpoint => format!("checkpoint --stop {script} saved"),
        };
        let finished = self.homing(&verb);
        if finished.code != 0 {
            let reason = String::from_utf8_lossy(&finished.stderr);
            println!("{reason}");
            let is_move = verb.starts_with("move");
            assert!(
                finished.code == REFUSED || is_move && MOVE_FAILURES.contains(&finished.code),
                "{verb}: {reason}"
            );
            return Outcome::Refused;
        }
        let mut has_met_program = true;
        match self.interruption {
            Interruption::Migration => {
                self.release();
                thread::sleep(self.round_time.mul_f64(rng.fraction() / 2.0));
                // It may have exited, or have come home by itself.
                self.homing(&format!("move {pid} home"));
            }
            Interruption::Suspension => {
                has_met_program = self.is_alive();
                succeeded(&self.homing(&format!("resume {job}")));
            }
            Interruption::Checkpoint => {
                has_met_program =
                    self.shell.run("homing checkpoint --show saved").contains(self.subject.file());
                // A lock needs the consent.
                let restoring = self.shell.start("homing restore --ignore-missing saved");
                self.command = Some(wait_until_restored(&self.shell, restoring));
            }
            Interruption::Recovery => {
                thread::sleep(self.round_time.mul_f64(rng.fraction() / 8.0));
                return self.lose_guest(&pid);
            }
        }
        if has_met_program { Outcome::Done } else { Outcome::Refused }
    }

    fn lose_guest(&self, pid: &str) -> Outcome {
        let lab = self.shell.lab;
        lab.node(2).guest_wardens().into_iter().for_each(kill);
        self.release();
        wait_until(lab, "the round's end", || {
            !self.shell.read("subject.pid").starts_with(&format!("{pid}\n"))
        });
        wait_until(lab, "the agent to learn of it", || !lab.node(1).has_pending_home_returns());
        let is_recovery = |line: &str| line.contains(&format!(" {pid} ")) && line.contains("for recovery");
        if self.rounds().iter().any(|output| output.ends_with(LOST)) {
            Outcome::Lost
        } else if homing_output(lab, &["events"]).lines().any(is_recovery) {
            Outcome::Done
        } else {
            Outcome::Refused
        }
    }

    fn homing(&self, arguments: &str) -> ProgramOutput {
        self.shell.start(&format!("homing {arguments}")).finish(wait_timeout()).unwrap()
    }

    fn rounds(&self) -> Vec<String> {
        (0..)
            .map(|round| self.shell.read(&format!("round.{round}")))
            .take_while(|text| !text.is_empty())
            .collect()
    }

    /// Returns a round's output without what the manual lists as different after this interruption.
    fn comparable(&self, output: &str) -> String {
        let Subject::Case(name) = self.subject else { return output.to_owned() };
        let is_for_run =
            |(start, by, _): &&Noticed| name.starts_with(start) && by.contains(&self.interruption);
        let cut = |line| {
            let marks = NOTICED.iter().filter(is_for_run).map(|(.., mark)| mark);
            marks.fold(line, |line: &str, mark| line.split(mark).next().unwrap_or(line)).to_owned() + "\n"
        };
        // The shell's lines race with those of a killed program's child.
        let (status, printed): (Vec<&str>, _) = output
            .lines()
            .filter(|line| *line != "Killed")
            .partition(|line| line.starts_with("status ") && !line.contains('='));
        printed.into_iter().chain(status).map(cut).collect()
    }

    /// Ends the script, and returns the first difference from the native rounds.
    fn finish(mut self) -> Option<String> {
        self.shell.stop();
        match self.command.take() {
            Some(running) => _ = succeeded(&running.finish(wait_timeout()).unwrap()),
            None => assert_eq!(self.shell.wait(&self.job), 0),
        }
        let rounds: Vec<String> = self.rounds().iter().map(|output| self.comparable(output)).collect();
        let (native, others) = rounds.split_at(self.subject.native_rounds());
        if native[0].contains("wrong") {
            return Some(format!("the native round has failed: {}", native[0]));
        }
        // A lost program can leave files behind that disturb the next rounds.
        let is_lost =
            |output: &&String| self.interruption == Interruption::Recovery && output.ends_with(LOST);
        let mut judged = others.iter().take_while(|output| !is_lost(output));
        judged.find_map(|output| self.subject.difference(native, output))
    }
}

/// The start of the names of cases, the interruptions that they can notice, and the text from which a line shows that.
type Noticed = (&'static str, &'static [Interruption], &'static str);

const NOTICED: &[Noticed] = &[
    // A relative timeout starts again. It is never early.
    (
        "timeouts_through",
        &[Interruption::Suspension, Interruption::Checkpoint, Interruption::Recovery],
        ", late",
    ),
    // The file of a JVM's counters is only updated at home.
    ("counters_of_a_java", &[Interruption::Migration, Interruption::Recovery], "counted"),
    // `smaps` shows the advice that a file mapping has got at a guest only once the process is at home.
    ("advice_given_and", &[Interruption::Migration, Interruption::Recovery], ":"),
    // The resource usage of a child that has exited starts from zero, like CPU time.
    ("peak_memory_of_children", &[Interruption::Checkpoint], ">= MEMORY_MIB"),
    ("core_of", &[Interruption::Checkpoint], ">= MEMORY_MIB - 1"),
];

/// These end as soon as they notice that a restore has reset their CPU time.
const CASES_OF_CPU_TIME: [&str; 2] = ["own_processor_time", "time_of_children"];

const PARTS: usize = 6;

const UNHELD_TRIES: usize = 2;
const TRIES_MAX: usize = 5;
const SAMPLE_TRIES_MAX: usize = 20;

const LOST: &str = "status 75\n";

/// The exit code of a refusal.
const REFUSED: i32 = 6;

/// The exit codes of a move whose process exits first, or meanwhile.
const MOVE_FAILURES: [i32; 2] = [1, 3];
