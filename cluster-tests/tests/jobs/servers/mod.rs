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

use cluster_tests::lab::Ground;
use cluster_tests::support::{Chance, PATIENCE, is_full};

use crate::desk::Desk;
use stage::Stage;

mod faults;
mod members;
mod names;
mod stage;
mod verdict;
mod work;

pub(crate) fn agree(ground: Ground) {
    let mut chance = Chance::new();
    let desk = Desk::of_servers(ground, SERVERS);
    let traces = desk.lab.traces().unwrap();
    work::prepare(&desk.lab);
    // This job never exits, so jobs that depend on it stay queued.
    let first = desk.done("submit --home n1 --cpus 0 -- sleep infinity");
    assert_eq!(first, FIRST.to_string());

    let stage = Stage::new(&desk.lab, Duration::from_secs(if is_full() { 600 } else { 60 }));
    let records = thread::scope(|scope| {
        let stage = &stage;
        let work = (0..2).map(|number| (number, chance.split()));
        let work = work.map(|(number, chance)| scope.spawn(move || work::submit(stage, number, chance)));
        let mut clients: Vec<_> = work.collect();
        let names = (2..5).map(|number| (number, chance.split()));
        clients.extend(
            names.map(|(number, chance)| scope.spawn(move || names::use_them(stage, number, chance))),
        );
        let [processes, lines, members] = [(); 3].map(|()| chance.split());
        scope.spawn(move || faults::strike_agents(stage, processes));
        scope.spawn(move || faults::cut_lines(stage, lines));
        scope.spawn(move || members::replace_servers(stage, members));
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect::<Vec<_>>()
    });
    let calm = Instant::now();
    let [killed, stopped, cut, replaced] = [&stage.killed, &stage.stopped, &stage.cut, &stage.replaced]
        .map(|count| count.load(Ordering::Relaxed));
    println!("{killed} agents killed, {stopped} stopped, {cut} partitions, {replaced} servers replaced");

    desk.lab.wait_for_members().unwrap_or_else(|error| panic!("{error}{}", desk.logs()));
    desk.wait_for_votes();
    // Wait until every request still in flight has either been committed or expired.
    thread::sleep(LATE_MAX.saturating_sub(calm.elapsed()));
    verdict::judge(&desk.lab, &records, stage.now()).unwrap_or_else(|why| panic!("{why}{}", desk.logs()));
    assert!(killed >= 3 && stopped >= 2 && cut >= 3 && replaced >= 1, "too few faults were injected");

    desk.done(&format!("cancel {FIRST}"));
    drop(desk);
    let left = traces.left_after(PATIENCE);
    assert!(left.is_empty(), "leaked on this machine: {left:?}");
}

const SERVERS: u8 = 5;

/// Maximum lifetime of a request: a server retries a proposal for six seconds, plus two seconds in the network.
const LATE_MAX: Duration = Duration::from_secs(10);

/// ID of the first job in a cluster.
const FIRST: u64 = 1;
