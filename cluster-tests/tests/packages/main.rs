//! Programs from distribution packages do real work, are migrated at random moments, and must print the same output as
//! natively.
//!
//! By default a few programs get a few `move` commands. With `HOMING_FULL=1`, for which `cluster-tests/run` installs
//! all packages, each job is rerun until it has had twenty, and prints its refusals and returns home. `HOMING_SEED`
//! reproduces a run's timing, and `HOMING_AMOUNT=8` gives each job eight times as much work.
#![allow(clippy::unwrap_used, reason = "a test without the built-in harness")]

mod jobs;
mod servers;
mod started_away;

use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Ground, Lab, Program, Running};
use cluster_tests::support::{Chance, cluster, homecomings, is_full, times, try_to_migrate, wait_for};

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
    stays: &'static [&'static str],
}

impl Job {
    /// Creates a job that migrates as a whole and must stay away.
    const fn new(name: &'static str, needs: &'static [&'static str], run: &'static str) -> Job {
        Job { name, needs, prepare: "", run, part: None, stays: &[] }
    }
}

fn main() -> ExitCode {
    let all = jobs::ALL.iter().chain(servers::ALL).filter(|job| is_full() || SHORT.contains(&job.name));
    let tests = all.fold(Tests::new(), |tests, job| {
        tests.on_with(job.needs, Ground::Namespaces, job.name, move |ground| do_as_natively(ground, job))
    });
    let tests = started_away::ALL.iter().filter(|_| is_full()).fold(tests, |tests, job| {
        tests.on_with(job.needs, Ground::Namespaces, job.name, move |ground| {
            started_away::stays_away(ground, job)
        })
    });
    tests.run()
}

fn do_as_natively(ground: Ground, job: &Job) {
    let lab = cluster(ground, 3);
    let (native, _) = play(&lab, job, None);
    assert!(!native.1.is_empty(), "the native run printed nothing");
    let (mut chance, mut said, wanted) = (Chance::new(), Vec::new(), times(SHORT_ORDERS, FULL_ORDERS));
    for run in 0.. {
        assert!(run < FULL_ORDERS, "the job exits too soon: only {} moves in {run} runs", said.len());
        let (moved, orders) = play(&lab, job, Some((chance.split(), wanted - said.len())));
        assert_eq!(moved.0, native.0, "the exit code differs from the native run; output: {}", moved.1);
        assert_eq!(lines_apart(&native.1, &moved.1), None, "the output differs from the native run");
        said.extend(orders);
        if said.len() == wanted {
            break;
        }
    }
    let homecomings = homecomings(&lab);
    let refused: Vec<String> = said.into_iter().filter_map(Result::err).collect();
    println!("{}: {wanted} moves, {} refused, came home for {homecomings:?}", job.name, refused.len());
    refused.iter().for_each(|reason| println!("  {}", reason.trim().replace('\n', " ")));
    for reason in refused.iter().chain(&homecomings) {
        assert!(reason.matches("cannot move").count() <= 1, "{reason}");
        // A move may be refused because the program is on its way home.
        let is_returning = !homecomings.is_empty() && reason.contains("busy: moving");
        assert!(
            is_returning || job.stays.iter().any(|known| reason.contains(known)),
            "unexpected refusal or return home: {reason}"
        );
    }
}

/// Returns the first pair of lines that differ.
fn lines_apart<'a>(one: &'a str, other: &'a str) -> Option<(Option<&'a str>, Option<&'a str>)> {
    let (mut one, mut other) = (one.lines(), other.lines());
    loop {
        match (one.next(), other.next()) {
            (None, None) => return None,
            (line, same) if line == same => {}
            pair => return Some(pair),
        }
    }
}

type Order = Result<(), String>;

/// Runs a job to completion. Returns its exit code and output, and the result of each move.
fn play(lab: &Lab, job: &Job, chance: Option<(Chance, usize)>) -> ((i32, String), Vec<Order>) {
    prepare(lab, job);
    let mut running = start(lab, job.run);
    let orders = chance.map_or_else(Vec::new, |chance| order(lab, job, &mut running, chance));
    let finished = running.finish(limit()).unwrap();
    ((finished.code, finished.text()), orders)
}

fn prepare(lab: &Lab, job: &Job) {
    let prepared =
        start(lab, &format!("rm -rf /tmp/job/* && {{ true; {}\n}} > /tmp/job.log 2>&1", job.prepare));
    let log = || lab.node(1).read_file("/tmp/job.log").unwrap();
    assert_eq!(prepared.finish(limit()).unwrap().code, 0, "{}", String::from_utf8_lossy(&log()));
}

fn start(lab: &Lab, script: &str) -> Running {
    let amount = std::env::var("HOMING_AMOUNT").unwrap_or_else(|_| "1".to_owned());
    let script = format!("mkdir -p /tmp/job && cd /tmp/job || exit 99\nexport {VARIABLES}\n{script}");
    lab.node(1).exec(&Program::new("bash").args(&["-c", &script]).env("N", &amount)).unwrap()
}

fn order(lab: &Lab, job: &Job, running: &mut Running, (mut chance, count): (Chance, usize)) -> Vec<Order> {
    let home = lab.node(1);
    let named_in = |path| String::from_utf8(home.read_file(path).ok()?).ok()?.lines().next()?.parse().ok();
    let pid = match job.part {
        Some(path) if path.starts_with('/') => {
            wait_for(path, || named_in(path).is_some());
            named_in(path).unwrap()
        }
        Some(name) => running.child(name, limit()).unwrap().pid,
        None => running.pid(),
    };
    // An exited process has no `exe` link.
    let has_ended = || home.run(&["readlink", &format!("/proc/{pid}/exe")]).is_err();
    let (mut at, mut orders) = (0, Vec::new());
    while orders.len() < count {
        thread::sleep(PAUSE_MAX.mul_f64(chance.part()));
        // Pick any node other than the current one.
        let to = (at + 1 + chance.below(PLACES.len() - 1)) % PLACES.len();
        let order = try_to_migrate(lab, pid, PLACES[to]);
        if order.is_err() && has_ended() || running.has_ended().unwrap() {
            break;
        }
        at = if order.is_ok() { to } else { at };
        orders.push(order);
    }
    orders
}

fn limit() -> Duration {
    LIMITS[times(0, 1)]
}

const VARIABLES: &str = "LC_ALL=C HOME=/tmp/job PATH=/usr/sbin:/usr/bin";
const PLACES: [&str; 3] = ["home", "n2", "n3"];
const SHORT_ORDERS: usize = 3;
const FULL_ORDERS: usize = 20;
/// Maximum pause between two moves.
const PAUSE_MAX: Duration = Duration::from_millis(300);
/// Jobs of the short run: those whose packages other tests need anyway.
const SHORT: [&str; 5] = ["java", "make", "python", "redis", "tmux"];
const LIMITS: [Duration; 2] = [Duration::from_secs(150), Duration::from_secs(500)];
