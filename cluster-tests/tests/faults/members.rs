//! Faults of Raft servers and of cluster membership. Running programs and migrations depend on neither.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Backend, Lab, LabNode, Program, User, kill, turn_off_recovery};
use cluster_tests::support::{WAIT_TIMEOUT, migrate, repetitions, try_to_migrate, wait_for};

use super::fixture::{Ledger, cluster_with};
use super::power_loss::assert_cluster_still_works;

/// Kills the leader of three Raft servers. A new leader is elected, and programs that are away or migrating are
/// unaffected.
pub(crate) fn a_program_survives_the_raft_leader(backend: Backend) {
    let lab = cluster_with(backend, 3, |lab| lab.start_cluster_with_servers(3).unwrap());
    wait_for("three voters", || voters(lab.node(1)) == 3);
    let ledger = Ledger::start(&lab);
    migrate(&lab, ledger.pid(), "n2");
    for _ in 0..repetitions(3, 30) {
        let leader = leader(&lab).unwrap();
        let node = lab.nodes().iter().find(|node| node.name() == leader).unwrap();
        let killed = Instant::now();
        kill(node.agent_pid().unwrap());
        let mut next = None;
        wait_for("a new leader", || {
            next = leader_excluding(&lab, &leader);
            next.is_some()
        });
        println!("leadership passed from {leader} to {} after {:.1?}", next.unwrap(), killed.elapsed());
        ledger.wait_for_progress();
        if leader != "n1" {
            // Home's agent performs migrations, whichever node is the leader.
            let (to, back) = if leader == "n2" { ("n3", "home") } else { ("home", "n2") };
            [to, back].into_iter().for_each(|to| migrate(&lab, ledger.pid(), to));
        }
        wait_for("the agent to exit", || node.agent_pid().is_none());
        node.start_agent().unwrap();
        lab.wait_for_members().unwrap();
        wait_for("n2 to accept the program", || try_to_migrate(&lab, ledger.pid(), "n2").is_ok());
    }
    ledger.finish_and_verify();
}

/// With two of three Raft servers down, no node can join and nothing is committed, but programs, migrations and kills
/// still work.
pub(crate) fn programs_run_and_migrate_without_a_quorum(backend: Backend) {
    let lab = cluster_with(backend, 4, |lab| lab.start_cluster_with_servers(3).unwrap());
    wait_for("three voters", || voters(lab.node(1)) == 3);
    let ledger = Ledger::start(&lab);
    migrate(&lab, ledger.pid(), "n4");
    for _ in 0..repetitions(1, 20) {
        for number in [2, 3] {
            kill(lab.node(number).agent_pid().unwrap());
        }
        let refused = lab.node(1).homing(&["token", "create"]).unwrap();
        let reason = String::from_utf8_lossy(&refused.stderr).into_owned();
        assert_eq!(refused.code, 5, "{reason}");
        assert!(reason.contains("no majority"), "{reason}");
        for to in ["home", "n4"] {
            migrate(&lab, ledger.pid(), to);
            ledger.wait_for_progress();
        }
        let sleeper = lab.node(1).exec(&Program::new("sleep").args(&["300"]).user(User::Worker)).unwrap();
        migrate(&lab, sleeper.pid(), "n4");
        as_root(lab.node(1), &format!("kill {}", sleeper.pid()));
        assert_eq!(sleeper.finish(EXIT_TIMEOUT).unwrap().code, TERMINATED);
        for number in [2, 3] {
            wait_for("the agent to exit", || lab.node(number).agent_pid().is_none());
            lab.node(number).start_agent().unwrap();
        }
        lab.wait_for_members().unwrap();
        wait_for("the quorum to be restored", || lab.node(1).homing(&["token", "create"]).unwrap().code == 0);
    }
    ledger.finish_and_verify();
}

/// While home's disks are full, operations that write to them fail with a clear error and running programs are
/// unaffected. Everything recovers once space is freed.
pub(crate) fn programs_survive_a_full_disk_at_home(backend: Backend) {
    // Recovery frees the file of a departure after a while, and the disk would no longer be full.
    turn_off_recovery();
    let lab = cluster_with(backend, 3, |lab| {
        for (path, size) in DISKS {
            let mount_command = format!("mkdir -p {path} && mount -t tmpfs -o size={size} tmpfs {path}");
            as_root(lab.node(1), &mount_command);
        }
        lab.start_cluster().unwrap();
    });
    let ledger = Ledger::start(&lab);
    migrate(&lab, ledger.pid(), "n2");
    for _ in 0..repetitions(1, 10) {
        for (path, _) in DISKS {
            as_root(lab.node(1), &format!("cat /dev/zero >{path}/filler 2>/dev/null; true"));
        }
        let mut reason = String::new();
        wait_for("a write to the full disk to fail", || {
            let output = lab.node(1).homing(&["token", "create"]).unwrap();
            reason = String::from_utf8_lossy(&output.stderr).into_owned();
            output.code != 0
        });
        assert!(reason.contains("cannot be written"), "{reason}");
        let at_home = lab.node(1).exec(&Program::new("cat")).unwrap();
        let refused = try_to_migrate(&lab, at_home.pid(), "n3").unwrap_err();
        assert!(refused.contains("No space left"), "{refused}");
        assert_eq!(at_home.finish(WAIT_TIMEOUT).unwrap().code, 0);
        migrate(&lab, ledger.pid(), "home");
        ledger.wait_for_progress();
        wait_for("n2 to log that n1 is out of Raft", || {
            let events = lab.node(2).homing(&["events"]).unwrap().text();
            events.contains("n1 has dropped out of Raft consensus")
        });
        for (path, _) in DISKS {
            as_root(lab.node(1), &format!("rm {path}/filler"));
        }
        wait_for("Raft to commit again", || lab.node(1).homing(&["token", "create"]).unwrap().code == 0);
        migrate(&lab, ledger.pid(), "n3");
        migrate(&lab, ledger.pid(), "n2");
    }
    ledger.finish_and_verify();
}

/// The bodies at a revoked node become invalid. Their jobs exit within seconds and the event log gives the reason.
pub(crate) fn revoking_a_node_terminates_the_jobs_running_there(backend: Backend) {
    turn_off_recovery();
    let count = u8::try_from(repetitions(4, 13)).unwrap();
    let lab = cluster_with(backend, count, |lab| lab.start_cluster().unwrap());
    for number in (4..=usize::from(count)).rev() {
        let name = lab.node(number).name();
        let records = "i=0; while :; do i=$((i+1)); echo $i >>/tmp/effects; done";
        let running = lab.node(1).exec(&Program::new("sh").args(&["-c", records])).unwrap();
        migrate(&lab, running.pid(), name);
        let removed = Instant::now();
        let refused = lab.node(1).homing(&["node", "revoke", name]).unwrap();
        let why = String::from_utf8_lossy(&refused.stderr).into_owned();
        assert!(refused.code == 6 && why.contains("1 programs of other nodes run there"), "{why}");
        let finished = lab.node(1).homing(&["node", "revoke", "--now", name]).unwrap();
        assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.stderr));
        assert_eq!(running.finish(REVOCATION_TIMEOUT).unwrap().code, JOB_LOST);
        println!("the job exited {:.1?} after {name} was revoked", removed.elapsed());
        let written = || lab.node(1).read_file("/tmp/effects").unwrap().len();
        let before = written();
        thread::sleep(OBSERVATION_TIME);
        assert_eq!(written(), before, "a body at a revoked node is still writing");
        wait_for("the loss in the event log", || {
            lab.node(1).homing(&["events"]).unwrap().text().contains(&format!("lost with {name} after "))
        });
        wait_for("the body to exit", || lab.node(number).bodies().unwrap().is_empty());
        assert_eq!(lab.node(1).homing(&["move", "1", name]).unwrap().code, 3, "{name} is still a member");
    }
    assert_cluster_still_works(&lab);
}

pub(crate) fn as_root(node: &LabNode, script: &str) {
    let finished = node.exec(&Program::new("sh").args(&["-c", script]).user(User::Root)).unwrap();
    let finished = finished.finish(EXIT_TIMEOUT).unwrap();
    assert_eq!(finished.code, 0, "{script}: {}", String::from_utf8_lossy(&finished.stderr));
}

/// Returns the output of `homing raft status` at a node.
fn status(node: &LabNode) -> serde_json::Value {
    let output = node.homing(&["raft", "status", "--json"]).unwrap();
    serde_json::from_slice(&output.output).unwrap_or_default()
}

fn voters(node: &LabNode) -> usize {
    status(node)["raft"]["status"]["conf"]["voters"].as_array().map_or(0, Vec::len)
}

/// Returns the name of the Raft leader.
fn leader(lab: &Lab) -> Option<String> {
    leader_excluding(lab, "")
}

/// Returns the leader according to the nodes other than `excluded`, unless they still name `excluded`.
fn leader_excluding(lab: &Lab, excluded: &str) -> Option<String> {
    lab.nodes().iter().filter(|node| node.name() != excluded).find_map(|node| {
        let raft = &status(node)["raft"];
        let leader_id = raft["status"]["leader"].as_u64()?;
        let name = raft["servers"][leader_id.to_string()].as_str()?;
        (name != excluded).then(|| name.to_owned())
    })
}

/// Paths and sizes of home's persistent state directory and its runtime directory.
const DISKS: [(&str, &str); 2] = [("/var/lib/homing", "8m"), ("/run/homing", "2m")];

/// Time allowed for a job to exit after its guest is revoked; the target is five seconds.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(25);
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
const OBSERVATION_TIME: Duration = Duration::from_millis(500);
const JOB_LOST: i32 = 75;

/// Exit status that a shell reports for SIGTERM.
const TERMINATED: i32 = 128 + 15;
