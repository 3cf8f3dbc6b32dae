//! Link faults other than packet loss: delay, reordering, duplication, corruption, low bandwidth and a small MTU.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Finished, Ground, Lab, LabNode, Program, Running, User, programs};
use cluster_tests::support::{PATIENCE, is_full, migrate, restart, times, try_to_migrate, wait_for};

use super::case::{Ledger, cluster};
use super::network::{Direction, Fault};

/// Datagrams are delayed, reordered, duplicated or corrupted.
pub(crate) fn datagrams_out_of_order(ground: Ground) {
    let lab = cluster(ground, 3);
    for round in 0..times(2, 20) {
        let ledger = Ledger::start(&lab);
        // With the longer delay every system call takes as long as the jitter, so use a shorter route.
        let (delay_ms, route): (&str, &[&str]) =
            if round % 2 == 0 { ("20", &["n2", "n3", "n2"]) } else { ("200", &["n2"]) };
        let shim = Shim::begin(lab.node(2), [delay_ms, "25", "10", "1"]);
        let began = Instant::now();
        for to in route {
            while let Err(reason) = try_to_migrate(&lab, ledger.pid(), to) {
                println!("delay up to {delay_ms} ms: {reason}");
                assert!(began.elapsed() < PATIENCE && !ledger.has_ended(), "no migration succeeded");
            }
            ledger.wait_for_more();
        }
        let counts = shim.end();
        println!("delay up to {delay_ms} ms: {} migrations in {:.1?}, {counts}", route.len(), began.elapsed());
        assert!(counts.split(' ').all(|count| count == "lost=0" || !count.ends_with("=0")), "{counts}");
        lab.wait_for_members().unwrap();
        ledger.ends_well();
    }
}

/// A program that dirties memory as fast as a slow link can carry it does not migrate, and is not frozen for long. A
/// program that dirties less does migrate.
pub(crate) fn a_slow_line(ground: Ground) {
    let lab = cluster(ground, 3);
    lab.node(1).install(&programs().unwrap().join("memhash"), "/tmp/memhash").unwrap();
    let rates: &[&str] = if is_full() { &["10mbit", "1mbit"] } else { &["10mbit"] };
    for rate in rates {
        for _ in 0..times(1, 10) {
            let memhash = Program::new("/tmp/memhash").args(&["8", "1000000"]).user(User::Worker);
            let memhash = lab.node(1).exec(&memhash).unwrap();
            memhash.wait_for_output(PATIENCE, |output| output.len() > 100).unwrap();
            let slow = Slow::begin(&lab, rate);
            let began = Instant::now();
            let order = lab.node(1).start_homing(&["move", &memhash.pid().to_string(), "n2"]).unwrap();
            let stood = longest_silence(&memhash, order);
            println!("{rate}: {} after {:.1?}, the program stalled for {:.1?}", stood.1, began.elapsed(), stood.0);
            assert!(stood.0 < STANDSTILL_MAX, "the program stalled for {:?}", stood.0);
            // The migration can succeed if the program happens to pause, so that few dirty pages remain.
            let has_moved = stood.1.is_empty();
            assert!(has_moved || stood.1.contains("changes faster than the network"), "{}", stood.1);
            let ledger = Ledger::start(&lab);
            if *rate != "1mbit" {
                for to in ["n2", "home"] {
                    migrate(&lab, ledger.pid(), to);
                    ledger.wait_for_more();
                }
            }
            drop(slow);
            if has_moved {
                migrate(&lab, memhash.pid(), "home");
            }
            ledger.ends_well();
            migrate(&lab, memhash.pid(), "n2");
            let text = String::from_utf8(memhash.output_so_far()).unwrap();
            assert!(!text.contains("wrong"), "{text}");
            drop(memhash);
        }
    }
}

/// Waits for the `move` command to exit. Returns the program's longest gap in output and the command's standard error.
fn longest_silence(program: &Running, mut order: Running) -> (Duration, String) {
    let (mut longest, mut seen, mut last) = (Duration::ZERO, 0, Instant::now());
    while !order.has_ended().unwrap() {
        let written = program.output_so_far().len();
        if written != seen {
            (seen, last) = (written, Instant::now());
        }
        longest = longest.max(last.elapsed());
        thread::sleep(Duration::from_millis(2));
    }
    let Finished { errors, .. } = order.finish(PATIENCE).unwrap();
    (longest, String::from_utf8_lossy(&errors).trim().to_owned())
}

/// The path MTU drops suddenly; later the link is blocked completely for a while.
pub(crate) fn a_narrow_line(ground: Ground) {
    let lab = cluster(ground, 3);
    for _ in 0..times(1, 10) {
        lab.nodes().iter().for_each(|node| set_mtu(node, 9000));
        // Restart, so that the connections of the agents and of the wardens below discover the large MTU.
        restart(&lab, 1..=3, &[], &[]);
        let ledger = Ledger::start(&lab);
        let blocks = start_blocks(&lab);
        for pid in [ledger.pid(), blocks.pid()] {
            migrate(&lab, pid, "n2");
        }
        let written = || blocks.output_so_far().len();
        let wait_for_blocks = |what: &str| {
            let before = written();
            wait_for(what, || written() > before + 200);
        };
        wait_for_blocks("progress with MTU 9000");
        set_mtu(lab.node(2), 1280);
        let narrowed = Instant::now();
        wait_for_blocks("progress with MTU 1280");
        println!("large writes resumed {:.1?} after the MTU dropped", narrowed.elapsed());
        ledger.wait_for_more();
        let fault = Fault::begin(lab.node(2), "drop", Direction::Both);
        thread::sleep(BLOCKED);
        drop(fault);
        wait_for_blocks("progress after the link was unblocked");
        lab.wait_for_members().unwrap();
        migrate(&lab, blocks.pid(), "n3");
        migrate(&lab, blocks.pid(), "home");
        wait_for_blocks("progress at home");
        lab.node(1).write_file("/tmp/stop", b"").unwrap();
        let finished = blocks.finish(PATIENCE).unwrap();
        assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.errors));
        lab.nodes().iter().for_each(|node| set_mtu(node, 1500));
        ledger.ends_well();
    }
}

/// Starts a program that writes and reads blocks larger than any datagram, and prints a dot after each.
fn start_blocks(lab: &Lab) -> Running {
    let _ = lab.node(1).run(&["rm", "-f", "/tmp/stop"]).unwrap();
    let blocks = Program::new("python3").args(&["-c", BLOCKS]).user(User::Worker);
    lab.node(1).exec(&blocks).unwrap()
}

const BLOCKS: &str = r#"
import os, sys, tempfile
file = os.open(tempfile.mktemp(), os.O_CREAT | os.O_RDWR)
number = 0
while not os.path.exists("/tmp/stop"):
    number += 1
    block = (b"%08d" % number) * 6000
    assert os.pwrite(file, block, 0) == len(block)
    assert os.pread(file, len(block), 0) == block, "another block"
    os.write(1, b".")
"#;

fn set_mtu(node: &LabNode, bytes: u32) {
    node.run(&["ip", "link", "set", "eth0", "mtu", &bytes.to_string()]).unwrap();
}

/// A program that delays, reorders, duplicates and corrupts one node's datagrams until it is stopped.
struct Shim(Running);

impl Shim {
    /// Starts the shim with the maximum delay in milliseconds and the percentages of undelayed, duplicated and
    /// corrupted datagrams.
    fn begin(node: &LabNode, [delay_ms, at_once, double, damaged]: [&str; 4]) -> Shim {
        let address = node.network_address();
        let args = ["-c", SHIM, "eth0", &address, delay_ms, at_once, double, damaged];
        let running = node.exec(&Program::new("python3").args(&args).user(User::Root)).unwrap();
        let ready = running.wait_for_output(PATIENCE, |output| output == b"ready\n");
        if ready.is_err() {
            panic!("{}", String::from_utf8_lossy(&running.finish(PATIENCE).unwrap().errors));
        }
        Shim(running)
    }

    /// Stops the shim and returns its packet counters.
    fn end(self) -> String {
        let finished = self.0.finish(PATIENCE).unwrap();
        assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.errors));
        finished.text().lines().last().unwrap_or_default().to_owned()
    }
}

/// A bandwidth limit on everything that `n1` and `n2` send, removed on drop.
struct Slow<'a>(&'a Lab);

impl Slow<'_> {
    fn begin<'a>(lab: &'a Lab, rate: &str) -> Slow<'a> {
        for node in &lab.nodes()[..2] {
            let add = ["tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", rate];
            node.run(&[&add[..], &["burst", "32kb", "latency", "300ms"]].concat()).unwrap();
        }
        Slow(lab)
    }
}

impl Drop for Slow<'_> {
    fn drop(&mut self) {
        for node in &self.0.nodes()[..2] {
            // Ignore errors: the node may be gone.
            let _ = node.run(&["tc", "qdisc", "del", "dev", "eth0", "root"]);
        }
    }
}

const SHIM: &str = include_str!("../../programs/shim.py");

/// Longest allowed freeze of a program whose migration is abandoned.
const STANDSTILL_MAX: Duration = Duration::from_secs(3);

const BLOCKED: Duration = Duration::from_secs(2);
