//! A guest loses power at a random instant of a workload, which must then give its native output, or exit with status 75
//! and a reason after a part of that output.

use std::time::{Duration, Instant};
use std::{env, thread};

use cluster_tests::lab::{Backend, Lab, LabNode, Program, ProgramOutput, RunningProgram, homing};
use cluster_tests::migrator::{Cluster, number_from_env};
use cluster_tests::support::{Rng, WAIT_TIMEOUT, no_process_is_away, repetitions, wait_for};

use super::{POLL_INTERVAL, SILENCE_MAX, WORKLOADS, Workload, describe, processes, start, start_with};

pub(super) fn at_random_instants(backend: Backend) {
    let mut cluster = Cluster::start(backend);
    let names = env::var("HOMING_WORKLOADS").unwrap_or_else(|_| format!("{WORKLOADS},gzip"));
    let mut subjects: Vec<_> = names.split(',').map(|name| Subject::prepare(&cluster, name)).collect();
    let cuts = number_from_env("HOMING_POWER_CUTS").unwrap_or(repetitions(20, 500));
    let mut rng = Rng::new();
    for index in (0..subjects.len()).cycle().take(cuts) {
        subjects[index].run_with_power_cut(&mut cluster, &mut rng);
    }
    for mut subject in subjects {
        // A single cut can precede the first recovery point.
        let cuts_max = subject.cuts + EXTRA_CUTS_MAX;
        while !subject.has_enough_recoveries() && subject.cuts < cuts_max {
            subject.run_with_power_cut(&mut cluster, &mut rng);
        }
        let Subject { name, cuts, survived, recovered, .. } = subject;
        println!("{name}: survived {survived} of {cuts} power cuts, {recovered} of them by a recovery");
        assert!(subject.has_enough_recoveries(), "{name} is recovered too rarely");
    }
}

/// A workload and its outcomes so far.
struct Subject<'a> {
    name: &'a str,
    native: ProgramOutput,
    native_time: Duration,
    cuts: usize,
    survived: usize,
    recovered: usize,
}

impl<'a> Subject<'a> {
    fn prepare(cluster: &Cluster, name: &'a str) -> Subject<'a> {
        let (native, started) = (Workload::prepare(cluster, name).native, Instant::now());
        assert!(
            start(cluster.lab.node(1), name, "run").finish(SILENCE_MAX).unwrap() == native,
            "{name} varies"
        );
        Subject { name, native, native_time: started.elapsed(), cuts: 0, survived: 0, recovered: 0 }
    }

    /// Workers that stay at their guest must be recovered from two cuts in three. The others often have no recovery point.
    fn has_enough_recoveries(&self) -> bool {
        LONG_WORKERS.iter().all(|(name, ..)| *name != self.name) || 3 * self.recovered >= 2 * self.cuts.max(1)
    }

    fn run_with_power_cut(&mut self, cluster: &mut Cluster, rng: &mut Rng) {
        let earlier_recoveries = recovery_count(&cluster.lab);
        let (running, last_move) = loop {
            let run = Program::new(homing().unwrap()).args(&["run", "--fail-fast", "--", "bash"]);
            let mut running = start_with(cluster.lab.node(1), run, self.name, "run");
            let (last_move, is_exposed) = self.migrate_until_the_cut(&cluster.lab, &mut running, rng);
            if is_exposed {
                break (running, last_move);
            }
            assert!(!self.is_lost(cluster, running, last_move), "{} is lost without a power cut", self.name);
        };
        cluster.lab.power_off(GUEST.into()).unwrap();
        cluster.lab.power_on(GUEST).unwrap();
        cluster.lab.node(GUEST.into()).start_agent().unwrap();
        let has_survived = !self.is_lost(cluster, running, last_move);
        cluster.lab.wait_for_members().unwrap();
        self.cuts += 1;
        self.survived += usize::from(has_survived);
        self.recovered += usize::from(has_survived && recovery_count(&cluster.lab) > earlier_recoveries);
    }

    /// Migrates processes until a random instant at which the guest has a body. Returns the migration that may be in
    /// progress, and false if the workload has ended first.
    fn migrate_until_the_cut(
        &self,
        lab: &Lab,
        running: &mut RunningProgram,
        rng: &mut Rng,
    ) -> (Option<RunningProgram>, bool) {
        let (home, started) = (lab.node(1), Instant::now());
        let delay = self.native_time * u32::try_from(rng.below(1000)).unwrap() / 1000;
        let workers = LONG_WORKERS.iter().find(|(name, ..)| *name == self.name);
        let (mut last_move, mut cut_at) =
            (None::<RunningProgram>, workers.is_none().then(|| started + delay));
        while !running.has_exited().unwrap() {
            assert!(started.elapsed() < SILENCE_MAX, "{} hangs before the power cut", self.name);
            if cut_at.is_some_and(|at| Instant::now() >= at)
                && !lab.node(GUEST.into()).bodies().unwrap().is_empty()
            {
                return (last_move, true);
            }
            let pids = processes(home, self.name);
            match workers {
                Some((_, command, count)) if cut_at.is_none() => {
                    let pids: Vec<_> =
                        pids.into_iter().filter(|pid| is_worker(home, *pid, command)).collect();
                    if pids.len() == *count && started.elapsed() >= self.native_time / 10 {
                        pids.iter()
                            .for_each(|pid| drop(start_move(home, *pid, "n2").finish(WAIT_TIMEOUT).unwrap()));
                        cut_at = Some(Instant::now() + delay * 3 / 4);
                    }
                }
                None if !pids.is_empty()
                    && last_move.as_mut().is_none_or(|last| last.has_exited().unwrap()) =>
                {
                    last_move = Some(start_move(
                        home,
                        pids[rng.below(pids.len())],
                        DESTINATIONS[rng.below(DESTINATIONS.len())],
                    ));
                }
                _ => {}
            }
            thread::sleep(POLL_INTERVAL);
        }
        (last_move, false)
    }

    /// Waits for the end of a run, checks its outcome, and returns whether that is status 75.
    fn is_lost(&self, cluster: &Cluster, running: RunningProgram, last_move: Option<RunningProgram>) -> bool {
        let context = || format!("{} after {} power cuts\n{}", self.name, self.cuts, cluster.diagnosis());
        let finished = running.finish(LOSS_TIME_MAX).unwrap_or_else(|error| panic!("{error}\n{}", context()));
        last_move.into_iter().for_each(|last| drop(last.finish(LOSS_TIME_MAX).unwrap()));
        let is_lost = finished.code == 75
            && String::from_utf8_lossy(&finished.stderr).contains("lost with n2")
            && self.native.output.starts_with(&finished.output);
        assert!(
            is_lost || finished == self.native,
            "native: {}\nwith the power cut: {}\n{}",
            describe(&self.native),
            describe(&finished),
            context()
        );
        wait_for("all processes to end", || {
            processes(cluster.lab.node(1), self.name).is_empty() && no_process_is_away(&cluster.lab)
        });
        is_lost
    }
}

fn start_move(home: &LabNode, pid: u32, to: &str) -> RunningProgram {
    home.exec(&Program::new(homing().unwrap()).args(&["move", "--alone", &pid.to_string(), to])).unwrap()
}

/// Returns whether a process runs this command and has no children.
fn is_worker(home: &LabNode, pid: u32, command: &str) -> bool {
    let read = |name: &str| home.read_file(&format!("/proc/{pid}/task/{pid}/{name}")).unwrap_or_default();
    read("comm").trim_ascii_end() == command.as_bytes() && read("children").is_empty()
}

/// Returns the number of recoveries that home has logged.
fn recovery_count(lab: &Lab) -> u64 {
    let metrics = lab.node(1).homing(&["metrics"]).unwrap().text();
    let count =
        metrics.lines().find_map(|line| line.strip_prefix(r#"homing_node_recoveries_total{node="n1"} "#));
    count.unwrap().parse().unwrap()
}

/// The workloads whose workers migrate once and then stay: the name, the workers' command, and their number. In all others,
/// random processes migrate until the cut.
const LONG_WORKERS: [(&str, &str, usize); 5] =
    [("pi", "bc", 1), ("gzip", "gzip", 1), ("xz", "xz", 1), ("ffmpeg", "ffmpeg", 1), ("tasks", "python3", 4)];

const EXTRA_CUTS_MAX: usize = 5;

const GUEST: u8 = 2;
const DESTINATIONS: [&str; 4] = ["n2", "n2", "n3", "home"];

/// The guest is back long before the lease expires, so a run that takes this long hangs.
const LOSS_TIME_MAX: Duration = Duration::from_secs(100);
