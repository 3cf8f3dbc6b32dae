//! Killing agents while families are away affects only the commands sent to those agents.

use std::time::{Duration, Instant};

use cluster_tests::lab::{Backend, Program, Stay, User, Work};
use cluster_tests::programs::GuestProgram;
use cluster_tests::support::{WAIT_TIMEOUT, cluster, location_and_state, migrate, wait_for};
use tempfile::TempDir;

use crate::control::work::Worker;

pub(crate) fn families_away_survive_the_death_of_all_agents(backend: Backend) {
    let lab = cluster(backend, 3);
    let home = lab.node(1);
    // The third family forks and executes other programs continuously.
    let directory = TempDir::new().unwrap();
    home.install(&GuestProgram::Forks.build(directory.path()).unwrap(), "/tmp/forks").unwrap();
    let forks = Program::new("/tmp/forks").args(&[FORK_ROUNDS]);
    let native = home.exec(&forks).unwrap().finish(FORKS_TIMEOUT).unwrap();
    let workers = [("root", User::Root), ("worker", User::Worker)];
    let workers = workers.map(|(name, user)| Worker::start(home, name, user));
    let forks = home.exec(&forks).unwrap();
    let families = [(&workers[0].running, 2), (&workers[1].running, 3), (&forks, 2)];
    for (running, node) in families {
        migrate(&lab, running.pid(), lab.node(node).name());
        Stay::verify(running.outer_pid(), lab.node(node), Work::Waits, WAIT_TIMEOUT).unwrap();
    }

    for node in lab.nodes() {
        node.kill_agent();
    }
    let since = Instant::now();
    while since.elapsed() < AGENT_DOWNTIME {
        workers.iter().for_each(Worker::wait_for_progress);
        assert!(lab.nodes().iter().all(|node| node.agent_pid().is_none()));
    }

    let started = Instant::now();
    for number in [3, 1, 2] {
        lab.node(number).start_agent().unwrap();
    }
    lab.wait_for_members().unwrap();
    let locations = || families.map(|(running, _)| location_and_state(&lab, running.pid()));
    let expected = families.map(|(_, node)| (lab.node(node).name().to_owned(), "away".to_owned()));
    wait_for("all families to be listed as away", || locations() == expected.clone().map(Some));
    println!("all agents restarted and list all families after {:.1?}", started.elapsed());

    for (running, node) in families {
        migrate(&lab, running.pid(), lab.node(5 - node).name());
        migrate(&lab, running.pid(), "home");
    }
    for worker in workers {
        worker.wait_for_progress();
        println!("{} output lines match the native run", worker.finish());
    }
    let moved = forks.finish(FORKS_TIMEOUT).unwrap();
    assert_eq!((moved.code, moved.text()), (native.code, native.text()));
}

/// Number of fork rounds, enough to outlast the agents' downtime.
const FORK_ROUNDS: &str = "400";
/// The rounds take about 8 s of CPU time, of which a test may get a seventh of a core.
const FORKS_TIMEOUT: Duration = WAIT_TIMEOUT.saturating_mul(2);
const AGENT_DOWNTIME: Duration = Duration::from_secs(2);
