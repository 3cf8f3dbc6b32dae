//! Nodes with unusual addresses: not yet assigned, several, both IPv4 and IPv6, or unreachable for peers.

use std::thread;

use cluster_tests::lab::{AGENT_LOG, Finished, Ground, Lab, LabNode, Program, Running, User, kill};
use cluster_tests::support::{PATIENCE, cluster, migrate, try_to_migrate, wait_for};

use super::case::{Ledger, cluster_with};
use super::network::{Direction, Fault};

/// A machine gets its address after its agent was started.
pub(crate) fn an_address_that_comes_late(ground: Ground) {
    let lab = cluster(ground, 2);
    let (node, address) = (lab.node(2), lab.node(2).network_address());
    kill(node.agent_pid().unwrap());
    wait_for("the agent to exit", || node.agent_pid().is_none());
    node.run(&["ip", "address", "del", &address, "dev", "eth0"]).unwrap();
    thread::scope(|scope| {
        let agent = scope.spawn(|| node.start_agent());
        let says = || String::from_utf8(node.read_file(AGENT_LOG).unwrap_or_default()).unwrap();
        wait_for("the agent to log that it waits for its address", || says().contains("n2 is waiting for it"));
        node.run(&["ip", "address", "add", &address, "dev", "eth0"]).unwrap();
        agent.join().unwrap().unwrap();
    });
    lab.wait_for_members().unwrap();
}

/// Unusable listen addresses are rejected before the join token is consumed. The first node has only IPv6.
pub(crate) fn addresses_of_no_use(ground: Ground) {
    let lab = Lab::new(ground, 2).unwrap();
    add(lab.node(1), &["fd00:9::1/64"]);
    lab.node(1).run(&["ip", "-4", "address", "flush", "dev", "eth0"]).unwrap();
    init(lab.node(1));
    start(lab.node(1));
    let line = lab.node(1).homing(&["token", "create"]).unwrap().text();
    let join = |own: &[&str]| lab.node(2).homing(&[&words(&line)[..], own].concat()).unwrap();
    add(lab.node(2), &["fd00:9::2/64"]);
    for (listen, reason) in [
        ("127.0.0.1", "127.0.0.1 is a loopback address"),
        ("192.0.2.7", "this machine does not have the address 192.0.2.7"),
        ("fd00:9::2:7749", "if 7749 is meant as the port, write [fd00:9::2]:7749"),
        ("n1", "n1"),
    ] {
        let refused = join(&["--listen", listen]);
        assert!(refused.code != 0 && said(&refused).contains(reason), "{listen}: {}", said(&refused));
    }
    let joined = join(&[]);
    assert_eq!(joined.code, 0, "the token should still be valid: {}", said(&joined));
}

/// Dual-stack nodes may advertise either address family, and an IPv6-only node works like any other.
pub(crate) fn two_kinds_of_addresses(ground: Ground) {
    let lab = cluster_with(ground, 4, |lab| {
        for (number, node) in (1..).zip(lab.nodes()) {
            add(node, &[&format!("fd00:9::{number}/64")]);
        }
        lab.node(4).run(&["ip", "-4", "address", "flush", "dev", "eth0"]).unwrap();
        init(lab.node(1));
        start(lab.node(1));
        // n2 joins over IPv6, n3 joins over IPv4 but advertises IPv6, and the IPv6-only n4 joins by host name.
        lab.node(4).write_file("/etc/hosts", b"fd00:9::1 alpha.lab.example alpha\n").unwrap();
        for (number, place, flags) in [
            (2, "fd00:9::1".to_owned(), &[][..]),
            (3, lab.node(1).address().to_string(), &["--listen", "fd00:9::3"]),
            (4, "alpha.lab.example".to_owned(), &[]),
        ] {
            join(lab, number, &place, flags);
        }
        if let Err(error) = lab.wait_for_members() {
            lab.nodes().iter().for_each(|node| println!("{}", node.logs()));
            panic!("{error}");
        }
    });
    let ledger = Ledger::start(&lab);
    for to in ["n2", "n3", "n4", "home", "n4", "n3", "home"] {
        migrate(&lab, ledger.pid(), to);
        ledger.wait_for_more();
    }
    ledger.ends_well();
    for home in [2, 3, 4] {
        goes_out_and_home(lab.node(home), "n1");
    }
}

/// The first node is in both networks, and each of the others in one of them.
pub(crate) fn two_networks(ground: Ground) {
    let lab = cluster_with(ground, 3, |lab| {
        add(lab.node(1), &["10.99.0.1/24"]);
        let first = lab.node(3).network_address();
        lab.node(3).run(&["ip", "address", "del", &first, "dev", "eth0"]).unwrap();
        add(lab.node(3), &["10.99.0.3/24"]);
        init(lab.node(1));
        start(lab.node(1));
        join(lab, 2, &lab.node(1).address().to_string(), &[]);
        join(lab, 3, "10.99.0.1", &[]);
        for node in lab.nodes() {
            wait_for("the node to reach at least one peer", || {
                node.homing(&["nodes"]).unwrap().text().matches(" ok").count() >= 2
            });
        }
    });
    let ledger = Ledger::start(&lab);
    for to in ["n2", "home", "n3", "home"] {
        migrate(&lab, ledger.pid(), to);
        ledger.wait_for_more();
    }
    ledger.ends_well();
    for home in [2, 3] {
        goes_out_and_home(lab.node(home), "n1");
    }
}

/// Peers reach one node through the address of a NAT router, which forwards the UDP ports of its agent and wardens.
pub(crate) fn a_router_that_forwards(ground: Ground) {
    let lab = cluster_with(ground, 3, |lab| {
        let [first, inside] = [lab.node(1), lab.node(2)];
        let outer = inside.address();
        add(inside, &[&format!("{INNER}/32")]);
        let rules = format!(
            "table ip router {{
                chain in {{
                    type nat hook prerouting priority dstnat
                    ip daddr {outer} udp dport 7749-8749 dnat to {INNER}
                }}
                chain out {{
                    type nat hook postrouting priority srcnat
                    ip saddr {INNER} udp sport 7749-8749 snat to {outer}
                }}
            }}"
        );
        inside.run(&["nft", &rules]).unwrap();
        init(first);
        start(first);
        let first_at = first.address().to_string();
        join(lab, 2, &first_at, &["--listen", INNER, "--announce", &outer.to_string()]);
        join(lab, 3, &first_at, &[]);
        lab.wait_for_members().unwrap();
    });
    let ledger = Ledger::start(&lab);
    for to in ["n2", "n3", "n2", "home"] {
        migrate(&lab, ledger.pid(), to);
        ledger.wait_for_more();
    }
    ledger.ends_well();
    goes_out_and_home(lab.node(2), "n1");
}

/// If only the agent's UDP port is open, `move`, `why` and `doctor` report that the wardens' UDP ports are blocked.
pub(crate) fn the_agents_port_alone(ground: Ground) {
    let lab = super::case::cluster(ground, 3);
    let ledger = Ledger::start(&lab);
    let fault = Fault::begin(lab.node(2), "udp dport 7750-8749 drop", Direction::In);
    let pid = ledger.pid().to_string();
    let refused = try_to_migrate(&lab, ledger.pid(), "n2").unwrap_err();
    assert!(refused.contains("7750-8749"), "{refused}");
    let why = lab.node(1).homing(&["why", &pid]).unwrap();
    assert!(why.text().contains("7750-8749"), "{}", why.text());
    let doctor = lab.node(1).homing(&["doctor"]).unwrap();
    assert!(doctor.text().contains("wardens' UDP ports of n2 are not reachable"), "{}", doctor.text());
    drop(fault);
    migrate(&lab, ledger.pid(), "n2");
    ledger.ends_well();
}

/// Creates a cluster whose first node detects its own address.
fn init(node: &LabNode) {
    let made = node.homing(&["init", "--name", node.name()]).unwrap();
    assert_eq!(made.code, 0, "{}", said(&made));
}

/// Extracts `join`, the address and the token from the output of `token create`.
fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().skip_while(|word| *word != "join").take(3).collect()
}

fn start(node: &LabNode) {
    node.start_agent().unwrap();
}

/// Joins node `number` to the cluster through the given address of the first node, and starts its agent.
fn join(lab: &Lab, number: usize, place: &str, flags: &[&str]) {
    let line = lab.node(1).homing(&["token", "create"]).unwrap().text();
    let token = *words(&line).get(2).unwrap();
    let node = lab.node(number);
    let joined = node.homing(&[&["join", place, token, "--name", node.name()], flags].concat()).unwrap();
    assert_eq!(joined.code, 0, "{}: {}", node.name(), said(&joined));
    start(node);
}

fn add(node: &LabNode, addresses: &[&str]) {
    for address in addresses {
        // No other host can have this address, so skip IPv6 duplicate address detection.
        let flags = if address.contains(':') { &["nodad"][..] } else { &[] };
        node.run(&[&["ip", "address", "add", address, "dev", "eth0"], flags].concat()).unwrap();
    }
}

fn goes_out_and_home(home: &LabNode, guest: &str) {
    let count = "while [ ! -e /tmp/enough ]; do i=$((i+1)); done";
    let program: Running = home.exec(&Program::new("sh").args(&["-c", count]).user(User::Worker)).unwrap();
    for to in [guest, "home"] {
        let moved = home.homing(&["move", &program.pid().to_string(), to]).unwrap();
        assert_eq!(moved.code, 0, "{} to {to}: {}", home.name(), said(&moved));
    }
    home.write_file("/tmp/enough", b"").unwrap();
    assert_eq!(program.finish(PATIENCE).unwrap().code, 0);
}

/// Private address of the node behind the router; other nodes cannot reach it directly.
const INNER: &str = "10.98.0.2";

fn said(finished: &Finished) -> String {
    String::from_utf8_lossy(&finished.errors).into_owned()
}
