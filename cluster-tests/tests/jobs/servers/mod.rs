//! Five Raft servers stay consistent while their agents are killed and stopped, the network is partitioned, and servers
//! are replaced.
//!
//! ```text
//! clients (work, names) --homing--> five servers <-- faults, members
//!        `--- records ---.              |
//!                        v              v
//!                     verdict <--- the queue as each server has it, and what the jobs have written
//! ```
//!
//! The test runs for one minute, or ten in a full run.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::Backend;
use cluster_tests::support::{Rng, WAIT_TIMEOUT, is_endurance};

use crate::jobs::session::UserSession;
use scenario::FaultScenario;

mod faults;
mod members;
mod names;
mod scenario;
mod verdict;
mod work;

pub(crate) fn five_raft_servers_stay_consistent_under_faults(backend: Backend) {
    let mut rng = Rng::new();
    let session = UserSession::with_raft_servers(backend, SERVERS);
    let traces = session.lab.host_resources().unwrap();
    work::prepare(&session.lab);
    // This job never exits, so jobs that depend on it stay queued.
    let first = session.homing_ok("submit --home n1 --cpus 0 -- sleep infinity");
    assert_eq!(first, FIRST_JOB.to_string());

    let scenario =
        FaultScenario::new(&session.lab, Duration::from_secs(if is_endurance() { 600 } else { 60 }));
    let records = thread::scope(|scope| {
        let scenario = &scenario;
        let work = (0..2).map(|number| (number, rng.split()));
        let work = work.map(|(number, rng)| scope.spawn(move || work::submit(scenario, number, rng)));
        let mut clients: Vec<_> = work.collect();
        let names = (2..5).map(|number| (number, rng.split()));
        clients.extend(
            names.map(|(number, rng)| scope.spawn(move || names::run_name_client(scenario, number, rng))),
        );
        let [agent_rng, network_rng, membership_rng] = [(); 3].map(|()| rng.split());
        scope.spawn(move || faults::disrupt_agents(scenario, agent_rng));
        scope.spawn(move || faults::partition_network(scenario, network_rng));
        scope.spawn(move || members::replace_servers(scenario, membership_rng));
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect::<Vec<_>>()
    });
    let faults_ended = Instant::now();
    let [killed, stopped, cut, replaced] =
        [&scenario.killed, &scenario.stopped, &scenario.partitions, &scenario.replaced]
            .map(|count| count.load(Ordering::Relaxed));
    println!("{killed} agents killed, {stopped} stopped, {cut} partitions, {replaced} servers replaced");

    session.lab.wait_for_members().unwrap_or_else(|error| panic!("{error}{}", session.logs()));
    session.wait_for_voters();
    // Wait until every request still in flight has either been committed or expired.
    thread::sleep(REQUEST_LIFETIME_MAX.saturating_sub(faults_ended.elapsed()));
    verdict::check_consistency(&session.lab, &records, scenario.now())
        .unwrap_or_else(|reason| panic!("{reason}{}", session.logs()));
    assert!(killed >= 3 && stopped >= 2 && cut >= 3 && replaced >= 1, "too few faults were injected");

    session.homing_ok(&format!("cancel {FIRST_JOB}"));
    drop(session);
    let leaked = traces.remaining_after(WAIT_TIMEOUT);
    assert!(leaked.is_empty(), "leaked on this machine: {leaked:?}");
}

const SERVERS: u8 = 5;

/// Maximum lifetime of a request: a server retries a proposal for six seconds, plus two seconds in the network.
const REQUEST_LIFETIME_MAX: Duration = Duration::from_secs(10);

/// ID of the first job in a cluster.
const FIRST_JOB: u64 = 1;
