//! Links that drop datagrams: temporarily, in one direction, or at random.

use std::time::{Duration, Instant};
use std::{fs, thread};

use cluster_tests::lab::{Backend, Group, LabNode, Program, User, turn_off_recovery, usage};
use cluster_tests::support::{
    WAIT_TIMEOUT, by_tier, call_counts, is_full, migrate, repetitions, restart_agents, try_to_migrate,
    wait_for,
};

use super::fixture::{Ledger, cluster, cluster_on_tmpfs};

/// During an outage the family blocks in its next system call, and continues afterwards.
pub(crate) fn a_family_waits_out_a_link_outage(backend: Backend) {
    let lab = cluster(backend, 3);
    let cuts: &[u64] = by_tier(&[1, 3], &[1, 3, 10, 40], &[1, 1, 1, 3, 10, 40, 100]);
    let ledger = Ledger::start(&lab);
    for seconds in cuts {
        migrate(&lab, ledger.pid(), "n2");
        let fault = FirewallRule::install(lab.node(2), "drop", Direction::Both);
        let cut_at = Instant::now();
        let before = settled_record_count(&ledger);
        while cut_at.elapsed() < Duration::from_secs(*seconds) {
            assert_eq!(ledger.written(), before, "the program wrote at home although the link is down");
            thread::sleep(Duration::from_millis(20));
        }
        drop(fault);
        let healed = Instant::now();
        wait_for("a record after the outage", || ledger.written() > before);
        println!("outage of {seconds} s: the first record arrived {:.0?} after it ended", healed.elapsed());
        lab.wait_for_members().unwrap();
        migrate(&lab, ledger.pid(), "home");
    }
    ledger.finish_and_verify();
}

/// The guest answers every call of this loop itself, but only while home replies to its renewals.
pub(crate) fn a_loop_that_polls_a_file_waits_out_a_link_outage(backend: Backend) {
    let lab = cluster_on_tmpfs(backend, 2);
    let script = "echo ready; until [ -e /tmp/stop ]; do :; done";
    let poller = lab.node(1).exec(&Program::new("sh").args(&["-c", script]).user(User::Worker)).unwrap();
    poller.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
    migrate(&lab, poller.pid(), "n2");
    wait_for("answers from the file cache", || call_counts(&lab, poller.pid()).0 > 1000);
    let status_path = format!("/proc/{}/status", lab.node(2).bodies().unwrap()[0]);
    let status = || fs::read_to_string(&status_path).unwrap();
    let fault = FirewallRule::install(lab.node(2), "drop", Direction::Both);
    // The status counts context switches. A body that is frozen because of the lease is in a tracing stop instead.
    wait_for("the loop to sleep in a call", || {
        let before = status();
        thread::sleep(Duration::from_millis(300));
        before.contains("sleep") && status() == before
    });
    lab.node(1).run(&["touch", "/tmp/stop"]).unwrap();
    drop(fault);
    assert_eq!(poller.finish(WAIT_TIMEOUT).unwrap().code, 0);
}

/// Home declares the job lost when its lease expires; the body is frozen shortly before that.
pub(crate) fn an_outage_longer_than_the_lease_terminates_the_job(backend: Backend) {
    turn_off_recovery();
    let lab = cluster(backend, 3);
    restart_agents(&lab, 1..=1, &["--lease", "20"], &[]);
    // The link returns before the lease expires: the body is only frozen for a while.
    let spin =
        Program::new("sh").args(&["-c", "trap 'echo heard' USR1; while :; do :; done"]).user(User::Worker);
    let spinner = lab.node(1).exec(&spin).unwrap();
    migrate(&lab, spinner.pid(), "n2");
    let body = *lab.node(2).bodies().unwrap().first().unwrap();
    let _throttle = Group::throttle(body).unwrap();
    let is_running = || {
        let before = usage(body).unwrap().own.user;
        thread::sleep(Duration::from_millis(300));
        usage(body).unwrap().own.user > before
    };
    wait_for("the body to compute", is_running);
    let cut_at = Instant::now();
    let fault = FirewallRule::install(lab.node(2), "drop", Direction::Both);
    wait_for("the body to freeze", || has_paused_a_family(lab.node(2)) && !is_running());
    let frozen_after = cut_at.elapsed();
    println!("the body was frozen {frozen_after:.1?} after the link was cut");
    assert!(frozen_after >= Duration::from_secs(14), "the body was frozen too early");
    drop(fault);
    wait_for("the body to resume", is_running);
    let send_signal = Program::new("kill").args(&["-USR1", &spinner.pid().to_string()]).user(User::Root);
    assert_eq!(lab.node(1).exec(&send_signal).unwrap().finish(WAIT_TIMEOUT).unwrap().code, 0);
    spinner.wait_for_output(WAIT_TIMEOUT, |output| output == b"heard\n").unwrap();

    // The link stays down beyond the lease.
    let cut_at = Instant::now();
    let fault = FirewallRule::install(lab.node(2), "drop", Direction::Both);
    let finished = spinner.finish(WAIT_TIMEOUT).unwrap();
    println!("the job exited {:.1?} after the link was cut", cut_at.elapsed());
    assert_eq!(finished.code, JOB_LOST, "{}", lab.node(1).logs());
    assert!(cut_at.elapsed() >= Duration::from_secs(16), "the job was declared lost too early");
    wait_for("the body to exit", || lab.node(2).bodies().unwrap().is_empty());
    println!("the guest was cleaned up {:.1?} after the link was cut", cut_at.elapsed());
    let parts = ["no sign of life from n2 for ", "its lease of 20 s has expired", "75"];
    let reports_loss = |events: &str| parts.iter().all(|part| events.contains(part));
    wait_for("the loss in the event log", || reports_loss(&lab.node(1).homing(&["events"]).unwrap().text()));
    drop(fault);
    lab.wait_for_members().unwrap();
    let ledger = Ledger::start(&lab);
    migrate(&lab, ledger.pid(), "n2");
    ledger.finish_and_verify();
}

/// Calls arrive and are executed, but their results do not.
pub(crate) fn a_family_waits_out_a_one_way_outage(backend: Backend) {
    let lab = cluster(backend, 3);
    let ledger = Ledger::start(&lab);
    for direction in [Direction::In, Direction::Out] {
        migrate(&lab, ledger.pid(), "n2");
        let fault = FirewallRule::install(lab.node(2), "drop", direction);
        let before = settled_record_count(&ledger);
        thread::sleep(Duration::from_secs(2));
        assert_eq!(
            ledger.written(),
            before,
            "the program made progress although the link is down in one direction"
        );
        drop(fault);
        ledger.wait_for_progress();
        migrate(&lab, ledger.pid(), "home");
    }
    ledger.finish_and_verify();
}

/// Two guests can reach home but not each other. A migration between them fails without harm, and succeeds once the
/// partition heals. Each learns from home that the other is alive.
pub(crate) fn a_move_between_partitioned_guests_fails_safely(backend: Backend) {
    let lab = cluster(backend, 3);
    let third = lab.node(3).address();
    let rule = format!("ip saddr {third} drop; meta l4proto udp ip daddr {third} drop");
    let ledger = Ledger::start(&lab);
    for _ in 0..repetitions(1, 20) {
        migrate(&lab, ledger.pid(), "n2");
        let fault = FirewallRule::install(lab.node(2), &rule, Direction::Both);
        let started = Instant::now();
        let refused = try_to_migrate(&lab, ledger.pid(), "n3").unwrap_err();
        println!("after {:.1?}: {}", started.elapsed(), refused.trim());
        assert!(refused.contains("continues at n2"), "{refused}");
        ledger.wait_for_progress();
        drop(fault);
        lab.wait_for_members().unwrap();
        migrate(&lab, ledger.pid(), "n3");
        ledger.wait_for_progress();
    }
    ledger.finish_and_verify();

    let fault = FirewallRule::install(lab.node(2), &rule, Direction::Both);
    let started = Instant::now();
    wait_for("n2 to list n3 as unreached", || states(lab.node(2)) == ["ok", "ok", "unreached"]);
    println!("n2 learned after {:.1?} that n3 is alive but unreachable", started.elapsed());
    assert_eq!(states(lab.node(1)), ["ok"; 3]);
    drop(fault);
    lab.wait_for_members().unwrap();
}

/// Returns the states of n1, n2 and n3 as seen by `node`.
fn states(node: &LabNode) -> Vec<String> {
    let listed = node.homing(&["nodes", "--json"]).unwrap().output;
    let listed: serde_json::Value = serde_json::from_slice(&listed).unwrap();
    let mut nodes: Vec<&serde_json::Value> = listed["nodes"].as_array().unwrap().iter().collect();
    nodes.sort_by_key(|node| node["name"].as_str());
    nodes.iter().map(|node| node["state"].as_str().unwrap().to_owned()).collect()
}

/// The link goes down and up repeatedly while the family is away.
pub(crate) fn a_family_survives_a_flapping_link(backend: Backend) {
    let lab = cluster(backend, 3);
    let ledger = Ledger::start_busy(&lab);
    migrate(&lab, ledger.pid(), "n2");
    for _ in 0..repetitions(5, 150) {
        let fault = FirewallRule::install(lab.node(2), "drop", Direction::Both);
        thread::sleep(FLAP_INTERVAL);
        drop(fault);
        thread::sleep(FLAP_INTERVAL);
    }
    ledger.finish_and_verify();
}

/// Datagrams are dropped at random during migrations. When only about half of the requests get a reply, a migration may
/// be abandoned; the program then continues and a later attempt succeeds.
pub(crate) fn migration_survives_packet_loss(backend: Backend) {
    let lab = cluster(backend, 3);
    let losses: &[u32] = if is_full() { &[1, 10, LOSS_MAX] } else { &[10, LOSS_MAX] };
    for &percent in losses {
        let ledger = Ledger::start_busy(&lab);
        let started = Instant::now();
        let lossy = format!("numgen random mod 100 < {percent} drop");
        let fault = FirewallRule::install(lab.node(2), &lossy, Direction::Both);
        let mut abandoned = 0;
        for to in ["n2", "n3", "n2", "home"] {
            while let Err(reason) = try_to_migrate(&lab, ledger.pid(), to) {
                println!("{percent} % loss: {reason}");
                abandoned += 1;
                assert!(
                    percent == LOSS_MAX && abandoned < ABANDONED_MAX,
                    "{abandoned} migrations were abandoned"
                );
                ledger.wait_for_progress();
            }
            ledger.wait_for_progress();
        }
        println!(
            "{percent} % loss: {abandoned} migrations abandoned, four completed in {:.1?}",
            started.elapsed()
        );
        drop(fault);
        ledger.finish_and_verify();
    }
}

/// Returns whether a warden of this guest has paused its family because home was silent.
pub(crate) fn has_paused_a_family(guest: &LabNode) -> bool {
    guest.logs().contains("pausing the family")
}

/// Waits until the records that were in flight when the link was cut have arrived, and returns the record count.
fn settled_record_count(ledger: &Ledger<'_>) -> usize {
    let mut before = ledger.written();
    loop {
        thread::sleep(Duration::from_millis(100));
        match ledger.written() {
            now if now == before => return now,
            now => before = now,
        }
    }
}

/// Direction of datagrams, from the node's point of view.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Direction {
    In,
    Out,
    Both,
}

/// An nftables rule for a node's UDP traffic, removed on drop.
pub(crate) struct FirewallRule<'a>(&'a LabNode);

impl FirewallRule<'_> {
    pub(crate) fn install<'a>(node: &'a LabNode, rule: &str, direction: Direction) -> FirewallRule<'a> {
        let hooks: &[&str] = match direction {
            Direction::In => &["input"],
            Direction::Out => &["output"],
            Direction::Both => &["input", "output"],
        };
        let chains = hooks.iter().map(|hook| {
            format!("chain {hook} {{ type filter hook {hook} priority 0; meta l4proto udp {rule}; }}")
        });
        nft(node, &format!("table inet {TABLE} {{\n{}\n}}", chains.collect::<Vec<_>>().join("\n")));
        FirewallRule(node)
    }
}

impl Drop for FirewallRule<'_> {
    fn drop(&mut self) {
        nft(self.0, &format!("delete table inet {TABLE}"));
    }
}

fn nft(node: &LabNode, rules: &str) {
    let finished = node
        .exec(&Program::new("nft").args(&[rules]).user(User::Root))
        .unwrap()
        .finish(WAIT_TIMEOUT)
        .unwrap();
    assert_eq!(finished.code, 0, "nft {rules}: {}", String::from_utf8_lossy(&finished.stderr));
}

/// Exit code of a job whose body was lost.
const JOB_LOST: i32 = 75;
const LOSS_MAX: u32 = 30;
const ABANDONED_MAX: u32 = 20;
const TABLE: &str = "faults";
const FLAP_INTERVAL: Duration = Duration::from_millis(200);
