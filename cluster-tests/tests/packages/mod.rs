//! Programs from distribution packages do real work, are migrated at random moments, and must print the same output as
//! natively.
//!
//! By default a few programs get a few `move` commands. `--full` installs and runs all of them, and with
//! `--endurance` each job is rerun until it has had twenty. It prints its refusals and returns home. `HOMING_SEED`
//! reproduces a run's timing, and `HOMING_AMOUNT=8` gives each job eight times as much work.

mod jobs;
mod servers;
mod started_away;

use std::thread;
use std::time::Duration;

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Backend, Lab, Program, RunningProgram};
use cluster_tests::support::{
    Rng, cluster, home_return_reasons, is_full, repetitions, try_to_migrate, wait_for,
};

/// A workload for a packaged program.
pub(crate) struct Job {
    name: &'static str,
    /// Programs that must be installed.
    needs: &'static [&'static str],
    /// Bash script that prepares the job's private directory.
    prepare: &'static str,
    /// Bash script of the job; `$N` scales the amount of work.
    run: &'static str,
    /// The process to migrate, if not the whole job: its name, or the path of a file that receives its PID.
    part: Option<&'static str>,
    /// Acceptable reasons for a refusal or a return home, which depend on the timing of the moves.
    allowed_reasons: &'static [&'static str],
}

impl Job {
    /// Creates a job that migrates as a whole and must stay away.
    const fn new(name: &'static str, needs: &'static [&'static str], run: &'static str) -> Job {
        Job { name, needs, prepare: "", run, part: None, allowed_reasons: &[] }
    }
}

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let all =
        jobs::ALL.iter().chain(servers::ALL).filter(|job| is_full() || SHORT_RUN_JOBS.contains(&job.name));
    let tests = all.fold(tests, |tests, job| {
        tests.on_if_installed(job.needs, Backend::Namespaces, job.name, move |backend| {
            assert_same_as_native(backend, job)
        })
    });
    started_away::ALL.iter().filter(|_| is_full()).fold(tests, |tests, job| {
        tests.on_if_installed(job.needs, Backend::Namespaces, job.name, move |backend| {
            started_away::assert_stays_away(backend, job)
        })
    })
}

fn assert_same_as_native(backend: Backend, job: &Job) {
    let lab = cluster(backend, 3);
    let (native, _) = run_job(&lab, job, None);
    assert!(!native.1.is_empty(), "the native run printed nothing");
    let (mut rng, mut all_results, wanted) = (Rng::new(), Vec::new(), repetitions(SHORT_MOVES, LONG_MOVES));
    for run in 0.. {
        assert!(
            run < LONG_MOVES,
            "the job exits too soon or cannot migrate: only {all_results:?} in {run} runs"
        );
        let count = wanted.checked_sub(all_results.len()).filter(|rest| *rest > 0).unwrap_or(wanted);
        let (moved, move_results) = run_job(&lab, job, Some((rng.split(), count)));
        assert_eq!(moved.0, native.0, "the exit code differs from the native run; output: {}", moved.1);
        assert_eq!(first_difference(&native.1, &moved.1), None, "the output differs from the native run");
        all_results.extend(move_results);
        if all_results.len() >= wanted && all_results.iter().any(Result::is_ok) {
            break;
        }
    }
    let homecomings = home_return_reasons(&lab);
    let count = all_results.len();
    let refused: Vec<String> = all_results.into_iter().filter_map(Result::err).collect();
    println!("{}: {count} moves, {} refused, came home for {homecomings:?}", job.name, refused.len());
    refused.iter().for_each(|reason| println!("  {}", reason.trim().replace('\n', " ")));
    for reason in refused.iter().chain(&homecomings) {
        assert!(reason.matches("cannot move").count() <= 1, "{reason}");
        // A move may be refused because the program is on its way home.
        let is_returning = !homecomings.is_empty() && reason.contains("busy: moving");
        assert!(
            is_returning || job.allowed_reasons.iter().any(|allowed| reason.contains(allowed)),
            "unexpected refusal or return home: {reason}"
        );
    }
}

/// Returns the first pair of lines that differ.
fn first_difference<'a>(one: &'a str, other: &'a str) -> Option<(Option<&'a str>, Option<&'a str>)> {
    let (mut one, mut other) = (one.lines(), other.lines());
    loop {
        match (one.next(), other.next()) {
            (None, None) => return None,
            (line, same) if line == same => {}
            pair => return Some(pair),
        }
    }
}

type MoveResult = Result<(), String>;

/// Runs a job to completion. Returns its exit code and output, and the result of each move.
fn run_job(lab: &Lab, job: &Job, rng: Option<(Rng, usize)>) -> ((i32, String), Vec<MoveResult>) {
    prepare(lab, job);
    let mut running = start(lab, job.run);
    let move_results = rng.map_or_else(Vec::new, |rng| migrate_randomly(lab, job, &mut running, rng));
    let finished = running.finish(job_timeout()).unwrap();
    ((finished.code, finished.text()), move_results)
}

fn prepare(lab: &Lab, job: &Job) {
    let prepared =
        start(lab, &format!("rm -rf /tmp/job/* && {{ true; {}\n}} > /tmp/job.log 2>&1", job.prepare));
    let log = || lab.node(1).read_file("/tmp/job.log").unwrap();
    assert_eq!(prepared.finish(job_timeout()).unwrap().code, 0, "{}", String::from_utf8_lossy(&log()));
}

fn start(lab: &Lab, script: &str) -> RunningProgram {
    let amount = std::env::var("HOMING_AMOUNT").unwrap_or_else(|_| "1".to_owned());
    let script = format!("mkdir -p /tmp/job && cd /tmp/job || exit 99\nexport {VARIABLES}\n{script}");
    lab.node(1).exec(&Program::new("bash").args(&["-c", &script]).env("N", &amount)).unwrap()
}

fn migrate_randomly(
    lab: &Lab,
    job: &Job,
    running: &mut RunningProgram,
    (mut rng, count): (Rng, usize),
) -> Vec<MoveResult> {
    let home = lab.node(1);
    let pid_in_file = |path| String::from_utf8(home.read_file(path).ok()?).ok()?.lines().next()?.parse().ok();
    let pid = match job.part {
        Some(path) if path.starts_with('/') => {
            wait_for(path, || pid_in_file(path).is_some());
            pid_in_file(path).unwrap()
        }
        Some(name) => running.child(name, job_timeout()).unwrap().pid,
        None => running.pid(),
    };
    // An exited process has no `exe` link.
    let has_ended = || home.run(&["readlink", &format!("/proc/{pid}/exe")]).is_err();
    let (mut at, mut move_results) = (0, Vec::new());
    while move_results.len() < count {
        thread::sleep(PAUSE_MAX.mul_f64(rng.fraction()));
        // Pick any node other than the current one.
        let to = (at + 1 + rng.below(TARGETS.len() - 1)) % TARGETS.len();
        let result = try_to_migrate(lab, pid, TARGETS[to]);
        if result.is_err() && has_ended() || running.has_exited().unwrap() {
            break;
        }
        at = if result.is_ok() { to } else { at };
        move_results.push(result);
    }
    move_results
}

fn job_timeout() -> Duration {
    JOB_TIMEOUTS[usize::from(is_full())]
}

const VARIABLES: &str = "LC_ALL=C HOME=/tmp/job PATH=/usr/sbin:/usr/bin";
const TARGETS: [&str; 3] = ["home", "n2", "n3"];
const SHORT_MOVES: usize = 3;
const LONG_MOVES: usize = 20;
/// Maximum pause between two moves.
const PAUSE_MAX: Duration = Duration::from_millis(300);
/// Jobs of the short run. Other tests need their packages anyway.
const SHORT_RUN_JOBS: [&str; 2] = ["make", "tmux"];
const JOB_TIMEOUTS: [Duration; 2] = [Duration::from_secs(150), Duration::from_secs(500)];
