//! Link faults other than packet loss: delay, reordering, duplication, corruption, low bandwidth and a small MTU.

use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Backend, Lab, LabNode, Program, ProgramOutput, RunningProgram, User, programs_dir};
use cluster_tests::support::{
    WAIT_TIMEOUT, is_full, migrate, repetitions, restart_agents, try_to_migrate, wait_for,
};

use super::fixture::{Ledger, cluster};
use super::network::{Direction, FirewallRule};

/// Datagrams are delayed, reordered, duplicated or corrupted.
pub(crate) fn migration_survives_reordered_and_corrupted_datagrams(backend: Backend) {
    let lab = cluster(backend, 3);
    for round in 0..repetitions(2, 20) {
        let ledger = Ledger::start_busy(&lab);
        // With the longer delay every system call takes as long as the jitter, so use a shorter route.
        let (delay_ms, route): (&str, &[&str]) =
            if round % 2 == 0 { ("20", &["n2", "n3", "n2"]) } else { ("200", &["n2"]) };
        let shim = Shim::start(lab.node(2), [delay_ms, "25", "10", "1"]);
        let started = Instant::now();
        for to in route {
            while let Err(reason) = try_to_migrate(&lab, ledger.pid(), to) {
                println!("delay up to {delay_ms} ms: {reason}");
                assert!(started.elapsed() < WAIT_TIMEOUT && !ledger.has_ended(), "no migration succeeded");
            }
            ledger.wait_for_progress();
        }
        let counts = shim.stop();
        println!(
            "delay up to {delay_ms} ms: {} migrations in {:.1?}, {counts}",
            route.len(),
            started.elapsed()
        );
        assert!(counts.split(' ').all(|count| count == "lost=0" || !count.ends_with("=0")), "{counts}");
        lab.wait_for_members().unwrap();
        ledger.finish_and_verify();
    }
}

/// A program that dirties memory as fast as a slow link can carry it does not migrate, and is not frozen for long. A
/// program that dirties less does migrate.
pub(crate) fn a_slow_link_does_not_freeze_a_program_for_long(backend: Backend) {
    let lab = cluster(backend, 3);
    lab.node(1).install(&programs_dir().unwrap().join("memhash"), "/tmp/memhash").unwrap();
    let rates: &[&str] = if is_full() { &["10mbit", "1mbit"] } else { &["10mbit"] };
    for rate in rates {
        for _ in 0..repetitions(1, 10) {
            let memhash = Program::new("/tmp/memhash").args(&["8", "1000000"]).user(User::Worker);
            let memhash = lab.node(1).exec(&memhash).unwrap();
            memhash.wait_for_output(WAIT_TIMEOUT, |output| output.len() > 100).unwrap();
            let rate_limit = RateLimit::start(&lab, rate);
            let started = Instant::now();
            let move_command = lab.node(1).start_homing(&["move", &memhash.pid().to_string(), "n2"]).unwrap();
            let outcome = longest_output_gap(&memhash, move_command);
            println!(
                "{rate}: {} after {:.1?}, the program stalled for {:.1?}",
                outcome.1,
                started.elapsed(),
                outcome.0
            );
            assert!(outcome.0 < FREEZE_MAX, "the program stalled for {:?}", outcome.0);
            // The migration can succeed if the program happens to pause, so that few dirty pages remain.
            let has_moved = outcome.1.is_empty();
            assert!(has_moved || outcome.1.contains("changes faster than the network"), "{}", outcome.1);
            let ledger = Ledger::start(&lab);
            if *rate != "1mbit" {
                for to in ["n2", "home"] {
                    migrate(&lab, ledger.pid(), to);
                    ledger.wait_for_progress();
                }
            }
            drop(rate_limit);
            if has_moved {
                migrate(&lab, memhash.pid(), "home");
            }
            ledger.finish_and_verify();
            migrate(&lab, memhash.pid(), "n2");
            let text = String::from_utf8(memhash.output_so_far()).unwrap();
            assert!(!text.contains("wrong"), "{text}");
            drop(memhash);
        }
    }
}

/// A pause that `move` refuses is accepted by a drain. A shutdown evicts in the same way, and would lose a program whose
/// migration is refused.
pub(crate) fn a_drain_accepts_a_long_pause(backend: Backend) {
    let lab = cluster(backend, 2);
    let writer = Program::new("python3").args(&["-uSc", PAGE_WRITER]).user(User::Worker);
    let writer = lab.node(1).exec(&writer).unwrap();
    writer.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
    let pid = writer.pid().to_string();
    migrate(&lab, writer.pid(), "n2");
    let _rate_limit = RateLimit::start(&lab, "10mbit");
    let slowly = |args: &[&str]| lab.node(1).start_homing(args).unwrap().finish(2 * WAIT_TIMEOUT).unwrap();
    let refusal = String::from_utf8(slowly(&["move", &pid, "home"]).stderr).unwrap();
    assert!(refusal.contains("changes faster than the network"), "{refusal}");
    let events = || lab.node(1).homing(&["events"]).unwrap().text();
    let refusals = || events().matches("changes faster").count();
    wait_for("the refusal in the event log", || refusals() == 1);
    let drained = slowly(&["drain", "n2"]);
    assert!(drained.code == 0 && refusals() == 1, "{}", events());
    wait_for("the body to exit", || lab.node(2).bodies().unwrap().is_empty());
    lab.node(1).run(&["kill", "-USR1", &pid]).unwrap();
    assert_eq!(writer.finish(WAIT_TIMEOUT).unwrap().text(), "ready\nTrue");
}

/// Keeps changing each page of 8 MiB that cannot be compressed, without a call that waits for home. After SIGUSR1 it prints
/// whether they are right.
const PAGE_WRITER: &str = r#"
import hashlib, os, signal, time
memory, signals = bytearray(os.urandom(8 << 20)), []
digest = hashlib.md5(memory).digest()
signal.signal(signal.SIGUSR1, lambda *_: signals.append(1))
print("ready")
rounds = 0
while not signals:
    memory[::4096] = bytes((byte + 1) % 256 for byte in memory[::4096])
    rounds += 1
    time.sleep(0.1)
memory[::4096] = bytes((byte - rounds) % 256 for byte in memory[::4096])
print(hashlib.md5(memory).digest() == digest)
"#;

/// Waits for the `move` command to exit. Returns the program's longest gap in output and the command's standard error.
fn longest_output_gap(program: &RunningProgram, mut move_command: RunningProgram) -> (Duration, String) {
    let (mut longest, mut seen, mut last) = (Duration::ZERO, 0, Instant::now());
    while !move_command.has_exited().unwrap() {
        let written = program.output_so_far().len();
        if written != seen {
            (seen, last) = (written, Instant::now());
        }
        longest = longest.max(last.elapsed());
        thread::sleep(Duration::from_millis(2));
    }
    let ProgramOutput { stderr, .. } = move_command.finish(WAIT_TIMEOUT).unwrap();
    (longest, String::from_utf8_lossy(&stderr).trim().to_owned())
}

/// The path MTU drops suddenly; later the link is blocked completely for a while.
pub(crate) fn large_calls_survive_a_drop_in_path_mtu(backend: Backend) {
    let lab = cluster(backend, 3);
    for _ in 0..repetitions(1, 10) {
        lab.nodes().iter().for_each(|node| set_mtu(node, 9000));
        // Restart, so that the connections of the agents and of the wardens below discover the large MTU.
        restart_agents(&lab, 1..=3, &[], &[]);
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
        let mtu_dropped_at = Instant::now();
        wait_for_blocks("progress with MTU 1280");
        println!("large writes resumed {:.1?} after the MTU dropped", mtu_dropped_at.elapsed());
        ledger.wait_for_progress();
        let fault = FirewallRule::install(lab.node(2), "drop", Direction::Both);
        thread::sleep(OUTAGE_DURATION);
        drop(fault);
        wait_for_blocks("progress after the link was unblocked");
        lab.wait_for_members().unwrap();
        migrate(&lab, blocks.pid(), "n3");
        migrate(&lab, blocks.pid(), "home");
        wait_for_blocks("progress at home");
        lab.node(1).write_file("/tmp/stop", b"").unwrap();
        let finished = blocks.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.stderr));
        lab.nodes().iter().for_each(|node| set_mtu(node, 1500));
        ledger.finish_and_verify();
    }
}

/// Starts a program that writes and reads blocks larger than any datagram, and prints a dot after each.
fn start_blocks(lab: &Lab) -> RunningProgram {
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
struct Shim(RunningProgram);

impl Shim {
    /// Starts the shim with the maximum delay in milliseconds and the percentages of undelayed, duplicated and
    /// corrupted datagrams.
    fn start(node: &LabNode, [delay_ms, undelayed, duplicated, corrupted]: [&str; 4]) -> Shim {
        let address = node.network_address();
        let args = ["-c", SHIM, "eth0", &address, delay_ms, undelayed, duplicated, corrupted];
        let running = node.exec(&Program::new("python3").args(&args).user(User::Root)).unwrap();
        let ready = running.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n");
        if ready.is_err() {
            panic!("{}", String::from_utf8_lossy(&running.finish(WAIT_TIMEOUT).unwrap().stderr));
        }
        Shim(running)
    }

    /// Stops the shim and returns its packet counters.
    fn stop(self) -> String {
        let finished = self.0.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.stderr));
        finished.text().lines().last().unwrap_or_default().to_owned()
    }
}

/// A bandwidth limit on everything that `n1` and `n2` send, removed on drop.
struct RateLimit<'a>(&'a Lab);

impl RateLimit<'_> {
    fn start<'a>(lab: &'a Lab, rate: &str) -> RateLimit<'a> {
        for node in &lab.nodes()[..2] {
            let add = ["tc", "qdisc", "add", "dev", "eth0", "root", "tbf", "rate", rate];
            node.run(&[&add[..], &["burst", "32kb", "latency", "300ms"]].concat()).unwrap();
        }
        RateLimit(lab)
    }
}

impl Drop for RateLimit<'_> {
    fn drop(&mut self) {
        for node in &self.0.nodes()[..2] {
            // Ignore errors: the node may be gone.
            let _ = node.run(&["tc", "qdisc", "del", "dev", "eth0", "root"]);
        }
    }
}

const SHIM: &str = include_str!("../../programs/shim.py");

/// Longest allowed freeze of a program whose migration is abandoned.
const FREEZE_MAX: Duration = Duration::from_secs(3);

const OUTAGE_DURATION: Duration = Duration::from_secs(2);
