//! Killing an agent or warden at any point of a migration before home commits it does not affect the program.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Finished, Ground, Lab, LabNode, Program, User, homing, kill, resume, suspend};
use cluster_tests::support::{Chance, PATIENCE, cluster, migrate, nobody_is_away, place, times, wait_for};

use crate::work::Worker;

/// A migration and the process that is killed during it. The wardens of a family that is already away are never chosen,
/// because their death kills the family.
#[derive(Clone, Copy, Debug)]
struct Attack {
    from: &'static str,
    to: &'static str,
    victim: Victim,
}

/// The process to kill; the number identifies its node.
#[derive(Clone, Copy, Debug)]
enum Victim {
    Agent(usize),
    HomeWarden,
    GuestWarden(usize),
}

const ATTACKS: &[Attack] = &[
    Attack { from: "home", to: "n2", victim: Victim::Agent(1) },
    Attack { from: "n2", to: "n3", victim: Victim::Agent(1) },
    Attack { from: "home", to: "n2", victim: Victim::GuestWarden(2) },
    Attack { from: "n2", to: "home", victim: Victim::Agent(2) },
    Attack { from: "home", to: "n2", victim: Victim::HomeWarden },
    Attack { from: "n2", to: "n3", victim: Victim::GuestWarden(3) },
    Attack { from: "home", to: "n2", victim: Victim::Agent(2) },
    Attack { from: "n2", to: "n3", victim: Victim::Agent(2) },
    Attack { from: "n2", to: "home", victim: Victim::Agent(1) },
    Attack { from: "n2", to: "n3", victim: Victim::Agent(3) },
];

pub(crate) fn a_kill_before_commit_harms_nothing() {
    attack(ATTACKS, times(1, 10) * ATTACKS.len());
}

/// A home warden may die at any point before the commit: the program recovers by itself.
pub(crate) fn a_home_warden_killed_before_commit_harms_nothing() {
    let leave = Attack { from: "home", to: "n2", victim: Victim::HomeWarden };
    attack(&[leave], times(5, 200));
}

fn attack(attacks: &[Attack], times: usize) {
    let lab = cluster(Ground::Namespaces, 3);
    let worker = Worker::start(lab.node(1), "kills", User::Worker);
    let mut chance = Chance::new();
    let lengths = Lengths::measure(&lab, &worker);
    for attack in attacks.iter().cycle().take(times) {
        let struck = (0..TRIES_MAX).any(|_| {
            go(&lab, &worker, attack.from);
            strike(&lab, &worker, *attack, lengths.of(*attack).mul_f64(chance.part()))
        });
        assert!(struck, "{attack:?}: missed the window before the commit {TRIES_MAX} times");
        worker.wait_for_more();
    }
    go(&lab, &worker, "home");
    wait_for("the guests to clean up", || nobody_is_away(&lab));
    println!("{} output lines match the native run", worker.finish());
}

/// Starts a migration and kills the victim after a delay. Returns true if the migration could still be rolled back at
/// that point.
fn strike(lab: &Lab, worker: &Worker<'_>, attack: Attack, after: Duration) -> bool {
    let home = lab.node(1);
    let epoch = home.epoch(worker.pid());
    // Ignore existing guest wardens: one requested by an agent that was then killed still waits for its home for a
    // while.
    let earlier: Vec<u32> = lab.nodes().iter().flat_map(LabNode::guest_wardens).collect();
    let order = Program::new(homing().unwrap())
        .args(&["move", &worker.pid().to_string(), attack.to])
        .user(User::Root);
    let running = home.exec(&order).unwrap();
    thread::sleep(after);
    // The home warden commits by writing its record, so no commit can happen while it is stopped.
    let writers = home.home_wardens();
    writers.iter().copied().for_each(suspend);
    let is_before_commit = home.epoch(worker.pid()) == epoch;
    let victim = match attack.victim {
        Victim::Agent(number) => lab.node(number).agent_pid(),
        Victim::HomeWarden => writers.first().copied(),
        Victim::GuestWarden(number) => newest(lab.node(number)).filter(|pid| !earlier.contains(pid)),
    };
    let struck = victim.filter(|_| is_before_commit && !running.output_so_far().ends_with(b"\n"));
    struck.iter().copied().for_each(kill);
    writers.iter().copied().for_each(resume);
    let started = Instant::now();
    let finished = running.finish(PATIENCE).unwrap();
    if struck.is_none() {
        // The victim did not exist yet, or the migration had already finished.
        assert_eq!(finished.code, 0, "{}", said(&finished));
        return false;
    }
    let took = started.elapsed();
    println!("{attack:?} after {after:.1?}: exit code {} after {took:.1?}: {}", finished.code, said(&finished));
    if let Victim::Agent(number) = attack.victim {
        wait_for("the agent to exit", || lab.node(number).agent_pid().is_none());
        lab.node(number).start_agent().unwrap();
        lab.wait_for_members().unwrap();
    }
    let places = [attack.from, attack.to].map(|name| if name == "home" { "n1" } else { name });
    let mut at = None;
    // Once no migration is in progress, a home warden exists only if the family is away.
    wait_for("the family to settle at one node", || {
        let expected = if home.home_wardens().is_empty() { "home" } else { "away" };
        at = place(lab, worker.pid()).filter(|(_, state)| state == expected);
        at.is_some()
    });
    let (at, _) = at.unwrap();
    assert!(places.contains(&at.as_str()), "the family is at unexpected node {at}");
    if matches!(attack.victim, Victim::HomeWarden) && finished.code == 0 {
        // A mere query may reach the new warden first, which then exits and is replaced. The kill hit that first
        // warden, so it does not count.
        assert_eq!(at, places[1]);
        assert!(home.home_wardens().iter().all(|warden| Some(*warden) != struck));
        return false;
    }
    if !matches!(attack.victim, Victim::Agent(_)) {
        assert_eq!((at.as_str(), finished.code), (places[0], 1), "{}", said(&finished));
    }
    true
}

/// Moves the worker to `to` unless it is already there. This is also the first migration after each kill.
pub(crate) fn go(lab: &Lab, worker: &Worker<'_>, to: &str) {
    let name = if to == "home" { "n1" } else { to };
    if place(lab, worker.pid()).is_none_or(|(at, _)| at != name) {
        migrate(lab, worker.pid(), to);
    }
    if to == "home" {
        // Otherwise the next kill might hit the warden of this finished migration, which would test nothing.
        wait_for("the home warden to exit", || lab.node(1).home_wardens().is_empty());
    }
    worker.wait_for_more();
}

/// Returns the most recently started guest warden.
fn newest(node: &LabNode) -> Option<u32> {
    node.guest_wardens().into_iter().max()
}

/// Measured duration of each kind of migration, from the start of the command to its exit.
struct Lengths {
    out: Duration,
    hop: Duration,
    back: Duration,
}

impl Lengths {
    fn measure(lab: &Lab, worker: &Worker<'_>) -> Lengths {
        let timed = |to| {
            let started = Instant::now();
            migrate(lab, worker.pid(), to);
            started.elapsed()
        };
        let lengths = Lengths { out: timed("n2"), hop: timed("n3"), back: timed("home") };
        println!("migrations take {:.1?} from home, {:.1?} between guests and {:.1?} to home", lengths.out, lengths.hop, lengths.back);
        lengths
    }

    fn of(&self, attack: Attack) -> Duration {
        match (attack.from, attack.to) {
            ("home", _) => self.out,
            (_, "home") => self.back,
            _ => self.hop,
        }
    }
}

fn said(finished: &Finished) -> String {
    String::from_utf8_lossy(&finished.errors).trim().to_owned()
}

/// Maximum attempts per case; an attempt misses if the victim does not exist yet or the migration has finished.
const TRIES_MAX: usize = 20;
