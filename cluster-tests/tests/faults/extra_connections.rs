//! Memory that is spread over extra connections, which may fail while the main one works.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::read_to_string;

use cluster_tests::lab::{Backend, LabNode, Program, User, programs_dir};
use cluster_tests::support::{WAIT_TIMEOUT, migrate, restart_agents, wait_for};
use inner_loops::text::count_lines;

use super::fixture::cluster;
use super::network::{Direction, FirewallRule};

/// A program that keeps rewriting and verifying its memory migrates out, between guests and home over two extra
/// connections. It also migrates if they are cut in the middle of a round, or blocked from the start.
pub(crate) fn memory_arrives_intact_over_extra_connections(backend: Backend) {
    let lab = cluster(backend, 3);
    lab.node(1).install(&programs_dir().unwrap().join("memhash"), "/tmp/memhash").unwrap();
    restart_agents(&lab, 1..=3, &[], &[("HOMING_FAIL", "pages:connections 2"), ("HOMING_LOG", "info")]);
    let memhash = Program::new("/tmp/memhash").args(&["24", "1000000"]).user(User::Worker);
    let memhash = lab.node(1).exec(&memhash).unwrap();
    let verify_memory = || {
        // The first of these passes may have begun before the migration.
        let passes = count_lines(&memhash.output_so_far()) + 3;
        let waited = memhash.wait_for_output(WAIT_TIMEOUT, |output| count_lines(output) >= passes);
        let text = String::from_utf8(memhash.output_so_far()).unwrap();
        assert!(waited.is_ok() && !text.contains("wrong"), "{:?}", text.lines().last());
    };
    let migrate_to_guest = |number: usize| {
        let guest = lab.node(number);
        wait_for("the previous guest warden to exit", || guest.guest_wardens().is_empty());
        migrate(&lab, memhash.pid(), &format!("n{number}"));
        verify_memory();
        fs::read_to_string(log_path(guest.guest_wardens()[0])).unwrap()
    };
    verify_memory();

    for number in [2, 3] {
        let log = migrate_to_guest(number);
        assert_eq!(log.matches(IN_USE).count(), 2, "{log}");
    }

    let cut = drop_from_new_ports(lab.node(3), lab.node(2), 60);
    let log = migrate_to_guest(2);
    assert!(log.contains(LOST), "{log}");
    drop(cut);

    let blocked = drop_from_new_ports(lab.node(2), lab.node(3), 0);
    let log = migrate_to_guest(3);
    assert!(!log.contains(IN_USE) && !log.contains(LOST), "{log}");
    drop(blocked);

    // The home warden exits when the program is back, and its log is removed.
    let log = File::open(log_path(lab.node(1).home_wardens()[0])).unwrap();
    migrate(&lab, memhash.pid(), "home");
    verify_memory();
    let log = read_to_string(log).unwrap();
    assert_eq!(log.matches(IN_USE).count(), 2, "{log}");
}

/// Makes `receiver` drop all but the first `passed` datagrams from the UDP ports that `sender` binds from now on.
fn drop_from_new_ports<'a>(sender: &LabNode, receiver: &'a LabNode, passed: u32) -> FirewallRule<'a> {
    let sockets = sender.run(&["sh", "-c", "cat /proc/net/udp*"]).unwrap().text();
    let addresses = sockets.lines().filter_map(|line| line.split_whitespace().nth(1)?.rsplit_once(':'));
    let ports: BTreeSet<String> = addresses.map(|(_, port)| format!("0x{port}")).collect();
    let (address, ports) = (sender.address(), Vec::from_iter(ports).join(", "));
    let rule =
        format!("ip saddr {address} udp sport != {{ {ports} }} numgen inc mod 1000000 >= {passed} drop");
    FirewallRule::install(receiver, &rule, Direction::In)
}

fn log_path(warden: u32) -> String {
    format!("/proc/{warden}/fd/2")
}

/// The line that a receiving warden logs once for each extra connection that delivers pages.
const IN_USE: &str = "receiving memory over an extra connection";

/// The line that it logs when one fails.
const LOST: &str = "lost an extra connection";
