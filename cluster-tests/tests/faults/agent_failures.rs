//! Agents are killed or stopped while families are away; wardens and bodies keep working without them.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Backend, Lab, Program, User, kill, resume, suspend};
use cluster_tests::support::{WAIT_TIMEOUT, by_tier, location_and_state, migrate, repetitions, wait_for};

use super::fixture::{Ledger, cluster};

/// Killing the home agent does not pause a program that is away.
pub(crate) fn a_program_survives_its_home_agent(backend: Backend) {
    kill_agent_repeatedly(backend, 1);
}

/// Killing the agent of the guest does not pause the program that runs there.
pub(crate) fn a_program_survives_its_guest_agent(backend: Backend) {
    kill_agent_repeatedly(backend, 2);
}

fn kill_agent_repeatedly(backend: Backend, number: usize) {
    let lab = cluster(backend, 3);
    let ledger = Ledger::start(&lab);
    for _ in 0..repetitions(2, 50) {
        migrate(&lab, ledger.pid(), "n2");
        ledger.wait_for_progress();
        kill(lab.node(number).agent_pid().unwrap());
        ledger.assert_runs_after(OBSERVATION_TIME);
        restart_agents(&lab, &[number]);
        wait_until_listed(&lab, &ledger);
    }
    ledger.finish_and_verify();
}

/// Sixteen threads write continuously. Each call in flight when the agent dies is executed exactly once.
pub(crate) fn calls_in_flight_run_once_when_the_guest_agent_dies(backend: Backend) {
    let lab = cluster(backend, 3);
    let home = lab.node(1);
    for round in 0..repetitions(2, 50) {
        let stop = format!("/tmp/stop-{round}");
        let writers = Program::new("python3").args(&["-c", WRITERS, &stop]).user(User::Worker);
        let writers = home.exec(&writers).unwrap();
        writers.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
        migrate(&lab, writers.pid(), "n2");
        thread::sleep(OBSERVATION_TIME);
        kill(lab.node(2).agent_pid().unwrap());
        thread::sleep(OBSERVATION_TIME);
        restart_agents(&lab, &[2]);
        home.write_file(&stop, b"").unwrap();
        let finished = writers.finish(WAIT_TIMEOUT).unwrap();
        let text = finished.text();
        assert_eq!(finished.code, 0, "{text} {}", String::from_utf8_lossy(&finished.stderr));
        println!("{}", text.lines().last().unwrap());
    }
}

/// Kills all agents at once and restarts them in a different order each round.
pub(crate) fn a_program_survives_the_death_of_all_agents(backend: Backend) {
    let lab = cluster(backend, 3);
    let ledger = Ledger::start(&lab);
    let orders: [[usize; 3]; 3] = [[2, 3, 1], [3, 1, 2], [1, 2, 3]];
    for order in orders.iter().cycle().take(by_tier(2, orders.len(), 20)) {
        migrate(&lab, ledger.pid(), "n2");
        lab.nodes().iter().for_each(|node| kill(node.agent_pid().unwrap()));
        ledger.assert_runs_after(OBSERVATION_TIME);
        let since = Instant::now();
        restart_agents(&lab, order);
        wait_until_listed(&lab, &ledger);
        println!("listed again after {:.1?}", since.elapsed());
    }
    ledger.finish_and_verify();
}

/// A stopped agent is not treated as dead: no recovery starts and nothing runs twice.
pub(crate) fn a_stopped_agent_does_not_affect_programs(backend: Backend) {
    let lab = cluster(backend, 3);
    let ledger = Ledger::start(&lab);
    migrate(&lab, ledger.pid(), "n2");
    for number in [1, 2, 3].into_iter().cycle().take(repetitions(3, 30)) {
        let agent = lab.node(number).agent_pid().unwrap();
        suspend(agent);
        ledger.assert_runs_after(Duration::from_secs(u64::try_from(repetitions(2, 10)).unwrap()));
        resume(agent);
        assert_eq!(lab.node(number).agent_pid(), Some(agent));
        lab.wait_for_members().unwrap();
        wait_until_listed(&lab, &ledger);
    }
    ledger.finish_and_verify();
}

/// Restarts the agents of the given nodes in the given order.
fn restart_agents(lab: &Lab, numbers: &[usize]) {
    for node in numbers.iter().map(|number| lab.node(*number)) {
        wait_for("the agent to exit", || node.agent_pid().is_none());
        node.start_agent().unwrap();
    }
    lab.wait_for_members().unwrap();
}

/// Waits until the agents have found the wardens again and list the program as away at n2.
fn wait_until_listed(lab: &Lab, ledger: &Ledger<'_>) {
    let expected = Some(("n2".to_owned(), "away".to_owned()));
    wait_for("the program to be listed as away at n2", || location_and_state(lab, ledger.pid()) == expected);
}

/// A script whose threads each write numbers to their own file, then check that none is missing, duplicated or
/// reordered.
const WRITERS: &str = r#"
import os, sys, tempfile, threading
stop = sys.argv[1]
files = [os.open(tempfile.mktemp(), os.O_CREAT | os.O_RDWR | os.O_APPEND) for _ in range(16)]
counts = [0] * len(files)
def write(index):
    while not os.path.exists(stop):
        counts[index] += 1
        os.write(files[index], b"%d\n" % counts[index])
threads = [threading.Thread(target=write, args=(index,)) for index in range(len(files))]
for thread in threads:
    thread.start()
print("ready", flush=True)
for thread in threads:
    thread.join()
for file, count in zip(files, counts):
    text = os.pread(file, 1 << 30, 0)
    assert text == b"".join(b"%d\n" % number for number in range(1, count + 1)), "not what was written"
print(sum(counts), "writes of 16 threads, each once and in order")
"#;

/// How long the program is observed after each fault.
const OBSERVATION_TIME: Duration = Duration::from_millis(700);
