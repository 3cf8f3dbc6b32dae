//! Real multi-process workloads give the same output as natively, and do not hang, while randomly chosen processes are
//! migrated continuously, alone or together with those that share their memory, and while the guests shut down in turn.
//!
//! The workloads are the scripts in `programs/soak`. They all run concurrently and repeatedly, which also loads the
//! machine. `docs/internals/contributing.md` lists the variables that select workloads and the duration.

mod power_cuts;

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{env, fs, thread};

use cluster_tests::harness::Tests;
use cluster_tests::lab::{
    Backend, Lab, LabNode, Program, ProgramOutput, RunningProgram, User, homing, kill, resume, suspend,
};
use cluster_tests::migrator::{Cluster, Tally, number_from_env};
use cluster_tests::support::{Rng, WAIT_TIMEOUT, by_tier, is_full, no_process_is_away, wait_for};

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let name = "real_work_is_unchanged_by_adoption";
    let tests = match is_full() {
        true => tests
            .on_if_installed(
                &REQUIRED_PROGRAMS,
                Backend::Namespaces,
                name,
                real_work_is_unchanged_by_adoption,
            )
            .repeat_in_check_mode(name),
        false => tests,
    };
    let name = "real_work_is_unchanged_by_constant_migration";
    tests
        .on_if_installed(
            &REQUIRED_PROGRAMS,
            Backend::Namespaces,
            "real_work_is_exact_or_lost_after_a_power_cut",
            power_cuts::at_random_instants,
        )
        .on_if_installed(
            &REQUIRED_PROGRAMS,
            Backend::Namespaces,
            name,
            real_work_is_unchanged_by_constant_migration,
        )
        .repeat_in_check_mode(name)
}

fn real_work_is_unchanged_by_constant_migration(backend: Backend) {
    let cluster = Cluster::start(backend);
    let names = env::var("HOMING_WORKLOADS").unwrap_or_else(|_| WORKLOADS.to_owned());
    let workloads: Vec<Workload> = thread::scope(|scope| {
        let cluster = &cluster;
        let prepare = |name| scope.spawn(move || Workload::prepare(cluster, name));
        let threads: Vec<_> = names.split(',').map(prepare).collect();
        threads.into_iter().map(|thread| thread.join().unwrap()).collect()
    });
    let deadline = Instant::now() + duration();
    let (mut rng, has_failed) = (Rng::new(), AtomicBool::new(false));
    thread::scope(|scope| {
        for workload in &workloads {
            let (rng, has_failed) = (rng.split(), &has_failed);
            scope.spawn(move || {
                let _guard = SetOnPanic(has_failed);
                workload.repeat(rng, |tally| {
                    let overtime = if tally.migrations == 0 { WAIT_TIMEOUT } else { Duration::ZERO };
                    Instant::now() < deadline + overtime && !has_failed.load(Ordering::Relaxed)
                });
            });
        }
        let _guard = SetOnPanic(&has_failed);
        let mut shutdowns = 0;
        while Instant::now() < deadline && !has_failed.load(Ordering::Relaxed) {
            thread::sleep(SHUTDOWN_INTERVAL);
            shut_down_and_start(
                &cluster,
                cluster.lab.node(2 + shutdowns % 2),
                &["--allow-root", "--no-balance"],
            );
            shutdowns += 1;
        }
        println!("{shutdowns} shutdowns of guests");
    });
    wait_for("all bodies and guest wardens to exit", || no_process_is_away(&cluster.lab));
}

/// Load balancing places the compilers of a build. Meanwhile a user moves some, home's wardens stall, and the guests shut down.
fn real_work_is_unchanged_by_adoption(backend: Backend) {
    let cluster = Cluster { lab: Lab::new(backend, 3).unwrap() };
    cluster.lab.start_cluster_with_flags(BALANCING).unwrap();
    let (home, Workload { name, native, .. }) =
        (cluster.lab.node(1), Workload::prepare(&cluster, "compiles"));
    let deadline = Instant::now() + duration();
    let (mut rng, mut tally, mut totals) = (Rng::new(), Tally::default(), BTreeSet::new());
    while Instant::now() < deadline || tally.migrations == 0 {
        assert!(Instant::now() < deadline + 10 * WAIT_TIMEOUT, "no compiler can be moved: {tally}");
        let run = Program::new(homing().unwrap()).args(&["run", "--", "bash"]);
        let (mut running, started) = (start_with(home, run, name, "run"), Instant::now());
        while !running.has_exited().unwrap() {
            assert!(started.elapsed() < 3 * SILENCE_MAX, "{name} hangs\n{}", cluster.diagnosis());
            thread::sleep(DISTURBANCE_INTERVAL);
            let is_compiler =
                |pid: &u32| home.read_file(&format!("/proc/{pid}/comm")).is_ok_and(|comm| comm == b"cc1\n");
            match rng.below(30) {
                0 => shut_down_and_start(&cluster, cluster.lab.node(2 + rng.below(2)), BALANCING),
                1..=3 if let Some(pid) = processes(home, name).into_iter().find(is_compiler) => {
                    cluster.migrate(pid, NODES[rng.below(NODES.len())], &mut tally);
                }
                _ => {
                    let wardens = home.home_wardens();
                    wardens.iter().copied().for_each(suspend);
                    thread::sleep(STALL_TIME);
                    wardens.into_iter().for_each(resume);
                }
            }
        }
        let finished = running.finish(WAIT_TIMEOUT).unwrap();
        assert!(
            finished == native,
            "native: {}\nadopted: {}\n{}",
            describe(&native),
            describe(&finished),
            cluster.diagnosis()
        );
        wait_for("all bodies and guest wardens to exit", || no_process_is_away(&cluster.lab));
        totals.extend(home.homing(&["events"]).unwrap().text().lines().map(str::to_owned));
    }
    let count = |line: &String| line.split_once("has adopted ")?.1.split(' ').next()?.parse::<usize>().ok();
    let adoptions: usize = totals.iter().filter_map(count).sum();
    println!("{adoptions} adoptions, {tally}");
    assert!(adoptions > 0, "{totals:#?}");
}

fn duration() -> Duration {
    Duration::from_secs(number_from_env("HOMING_SECONDS").unwrap_or(by_tier(6, 60, 30 * 60)) as u64)
}

/// Stops a guest's agent as a shutdown does, kills the families that are still there, and starts the agent again.
fn shut_down_and_start(cluster: &Cluster, guest: &LabNode, flags: &[&str]) {
    let agent = guest.agent_pid().unwrap().to_string();
    assert!(Command::new("kill").args(["-PWR", &agent]).status().unwrap().success());
    wait_for("the agent to exit", || guest.agent_pid().is_none());
    guest.guest_wardens().into_iter().for_each(kill);
    guest.spawn_agent(flags, &[]).unwrap();
    cluster.lab.wait_for_members().unwrap();
}

/// Sets a flag on panic, so that the other workloads stop when one fails.
struct SetOnPanic<'a>(&'a AtomicBool);

impl Drop for SetOnPanic<'_> {
    fn drop(&mut self) {
        self.0.fetch_or(thread::panicking(), Ordering::Relaxed);
    }
}

/// A script that is installed at `n1`, and the result of its native run.
struct Workload<'a> {
    cluster: &'a Cluster,
    name: &'a str,
    native: ProgramOutput,
}

impl<'a> Workload<'a> {
    fn prepare(cluster: &'a Cluster, name: &'a str) -> Workload<'a> {
        let home = cluster.lab.node(1);
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("programs/soak/{name}.sh"));
        home.install(&source, &format!("/tmp/{name}.sh")).unwrap();
        let [_, native] = ["prepare", "run"].map(|function| {
            let finished = start(home, name, function).finish(SILENCE_MAX).unwrap();
            assert_eq!(finished.code, 0, "the native run of {name} failed: {}", describe(&finished));
            finished
        });
        assert!(!native.output.is_empty(), "the native run of {name} printed nothing");
        Workload { cluster, name, native }
    }

    /// Runs the workload repeatedly and migrates its processes while `continues` returns true.
    fn repeat(&self, mut rng: Rng, continues: impl Fn(&Tally) -> bool) {
        let (mut tally, mut rounds) = (Tally::default(), 0);
        while continues(&tally) {
            let finished = self.run(&mut rng, &mut tally, &continues);
            rounds += 1;
            assert!(
                finished == self.native,
                "{} differs in round {rounds}\nnative: {}\nmigrated: {}\n{tally}\n{}",
                self.name,
                describe(&self.native),
                describe(&finished),
                self.cluster.diagnosis()
            );
        }
        println!("{}: {rounds} rounds, {tally}", self.name);
        assert!(tally.migrations > 0, "no process of {} has migrated", self.name);
    }

    fn run(&self, rng: &mut Rng, tally: &mut Tally, continues: impl Fn(&Tally) -> bool) -> ProgramOutput {
        let home = self.cluster.lab.node(1);
        let mut running = start(home, self.name, "run");
        let (mut printed, mut last_progress) = (0, Instant::now());
        while !running.has_exited().unwrap() {
            let pids = if continues(tally) { processes(home, self.name) } else { Vec::new() };
            if pids.is_empty() {
                thread::sleep(POLL_INTERVAL);
            } else {
                let (pid, to) = (pids[rng.below(pids.len())], NODES[rng.below(NODES.len())]);
                if tally.migrations == 0 || rng.below(2) == 0 {
                    self.cluster.migrate_alone(pid, to, tally);
                } else {
                    self.cluster.migrate(pid, to, tally);
                }
            }
            let output = running.output_so_far();
            if output.len() > printed {
                (printed, last_progress) = (output.len(), Instant::now());
            }
            assert!(
                last_progress.elapsed() < SILENCE_MAX,
                "{} hangs after this output:\n{}\n{tally}\n{}",
                self.name,
                String::from_utf8_lossy(&output),
                self.cluster.diagnosis()
            );
        }
        running.finish(WAIT_TIMEOUT).unwrap_or_else(|error| panic!("{error}\n{}", self.cluster.diagnosis()))
    }
}

/// Calls a function of a workload's script in the workload's directory.
fn start(home: &LabNode, name: &str, function: &str) -> RunningProgram {
    start_with(home, Program::new("bash"), name, function)
}

fn start_with(home: &LabNode, bash: Program, name: &str, function: &str) -> RunningProgram {
    let script = format!("mkdir -p {0}; cd {0}; . /tmp/{name}.sh; {function}", directory(name));
    home.exec(&bash.args(&["-euo", "pipefail", "-c", &script])).unwrap()
}

fn directory(name: &str) -> String {
    format!("{}/{name}", User::Worker.home())
}

/// Returns the PIDs at `home` of the processes whose working directory is in the workload's directory.
fn processes(home: &LabNode, name: &str) -> Vec<u32> {
    let directory = directory(name);
    let entries = fs::read_dir(format!("/proc/{}/root/proc", home.init_pid())).unwrap().flatten();
    let matching = entries
        .filter(|entry| fs::read_link(entry.path().join("cwd")).is_ok_and(|cwd| cwd.starts_with(&directory)));
    matching.filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect()
}

fn describe(finished: &ProgramOutput) -> String {
    format!("exit code {}\n{}\n{}", finished.code, finished.text(), String::from_utf8_lossy(&finished.stderr))
}

const WORKLOADS: &str = "make,git,tar,pools,dlopen,writes";
const REQUIRED_PROGRAMS: [&str; 7] = ["gcc", "git", "gzip", "make", "parallel", "python3", "tar"];
const NODES: [&str; 3] = ["home", "n2", "n3"];

/// A workload that prints nothing for this long is considered hung. Natively each prints several times a second.
const SILENCE_MAX: Duration = Duration::from_secs(120);
const SHUTDOWN_INTERVAL: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

const BALANCING: &[&str] = &["--part", "--cpus", "1", "--speed", "1"];
const DISTURBANCE_INTERVAL: Duration = Duration::from_millis(500);
const STALL_TIME: Duration = Duration::from_millis(100);
