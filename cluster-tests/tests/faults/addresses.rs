//! Nodes with unusual addresses: not yet assigned, several, both IPv4 and IPv6, or unreachable for peers.

use std::thread;

use cluster_tests::lab::{AGENT_LOG, Backend, Lab, LabNode, Program, ProgramOutput, RunningProgram, User};
use cluster_tests::support::{WAIT_TIMEOUT, cluster, migrate, try_to_migrate, wait_for};

use super::fixture::{Ledger, cluster_with};
use super::network::{Direction, FirewallRule};

/// A machine gets its address after its agent was started.
pub(crate) fn an_agent_waits_until_its_address_is_assigned(backend: Backend) {
    let lab = cluster(backend, 2);
    let (node, address) = (lab.node(2), lab.node(2).network_address());
    node.kill_agent();
    node.run(&["ip", "address", "del", &address, "dev", "eth0"]).unwrap();
    thread::scope(|scope| {
        let agent = scope.spawn(|| node.start_agent());
        let agent_log = || String::from_utf8(node.read_file(AGENT_LOG).unwrap_or_default()).unwrap();
        wait_for("the agent to log that it waits for its address", || {
            agent_log().contains("n2 is waiting for it")
        });
        node.run(&["ip", "address", "add", &address, "dev", "eth0"]).unwrap();
        agent.join().unwrap().unwrap();
    });
    lab.wait_for_members().unwrap();
}

/// Unusable listen addresses are rejected before the join token is consumed. The first node has only IPv6.
pub(crate) fn join_rejects_unusable_listen_addresses(backend: Backend) {
    let lab = Lab::new(backend, 2).unwrap();
    add_addresses(lab.node(1), &["fd00:9::1/64"]);
    lab.node(1).run(&["ip", "-4", "address", "flush", "dev", "eth0"]).unwrap();
    init(lab.node(1));
    start_agent(lab.node(1));
    let line = lab.node(1).homing(&["token", "create"]).unwrap().text();
    let join =
        |extra_args: &[&str]| lab.node(2).homing(&[&join_args(&line)[..], extra_args].concat()).unwrap();
    add_addresses(lab.node(2), &["fd00:9::2/64"]);
    for (listen, reason) in [
        ("127.0.0.1", "127.0.0.1 is a loopback address"),
        ("192.0.2.7", "this machine does not have the address 192.0.2.7"),
        ("fd00:9::2:7749", "if 7749 is meant as the port, write [fd00:9::2]:7749"),
        ("n1", "n1"),
    ] {
        let refused = join(&["--listen", listen]);
        assert!(
            refused.code != 0 && stderr_text(&refused).contains(reason),
            "{listen}: {}",
            stderr_text(&refused)
        );
    }
    let joined = join(&[]);
    assert_eq!(joined.code, 0, "the token should still be valid: {}", stderr_text(&joined));
}

/// Dual-stack nodes may advertise either address family, and an IPv6-only node works like any other.
pub(crate) fn dual_stack_and_ipv6_only_nodes_work_together(backend: Backend) {
    let lab = cluster_with(backend, 4, |lab| {
        for (number, node) in (1..).zip(lab.nodes()) {
            add_addresses(node, &[&format!("fd00:9::{number}/64")]);
        }
        lab.node(4).run(&["ip", "-4", "address", "flush", "dev", "eth0"]).unwrap();
        init(lab.node(1));
        start_agent(lab.node(1));
        // n2 joins over IPv6, n3 joins over IPv4 but advertises IPv6, and the IPv6-only n4 joins by host name.
        lab.node(4).write_file("/etc/hosts", b"fd00:9::1 alpha.lab.example alpha\n").unwrap();
        for (number, first_address, flags) in [
            (2, "fd00:9::1".to_owned(), &[][..]),
            (3, lab.node(1).address().to_string(), &["--listen", "fd00:9::3"]),
            (4, "alpha.lab.example".to_owned(), &[]),
        ] {
            join(lab, number, &first_address, flags);
        }
        if let Err(error) = lab.wait_for_members() {
            lab.nodes().iter().for_each(|node| println!("{}", node.logs()));
            panic!("{error}");
        }
    });
    let ledger = Ledger::start(&lab);
    for to in ["n2", "n3", "n4", "home", "n4", "n3", "home"] {
        migrate(&lab, ledger.pid(), to);
        ledger.wait_for_progress();
    }
    ledger.finish_and_verify();
    for home in [2, 3, 4] {
        assert_round_trip(lab.node(home), "n1");
    }
}

/// The first node is in both networks, and each of the others in one of them.
pub(crate) fn a_node_in_two_networks_migrates_to_both(backend: Backend) {
    let lab = cluster_with(backend, 3, |lab| {
        add_addresses(lab.node(1), &["10.99.0.1/24"]);
        let first = lab.node(3).network_address();
        lab.node(3).run(&["ip", "address", "del", &first, "dev", "eth0"]).unwrap();
        add_addresses(lab.node(3), &["10.99.0.3/24"]);
        init(lab.node(1));
        start_agent(lab.node(1));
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
        ledger.wait_for_progress();
    }
    ledger.finish_and_verify();
    for home in [2, 3] {
        assert_round_trip(lab.node(home), "n1");
    }
}

/// Peers reach one node through the address of a NAT router, which forwards the UDP ports of its agent and wardens.
pub(crate) fn a_node_works_behind_nat_with_port_forwarding(backend: Backend) {
    let lab = cluster_with(backend, 3, |lab| {
        let [first, inside] = [lab.node(1), lab.node(2)];
        let public_address = inside.address();
        add_addresses(inside, &[&format!("{PRIVATE_ADDRESS}/32")]);
        let rules = format!(
            "table ip router {{
                chain in {{
                    type nat hook prerouting priority dstnat
                    ip daddr {public_address} udp dport 7749-8749 dnat to {PRIVATE_ADDRESS}
                }}
                chain out {{
                    type nat hook postrouting priority srcnat
                    ip saddr {PRIVATE_ADDRESS} udp sport 7749-8749 snat to {public_address}
                }}
            }}"
        );
        inside.run(&["nft", &rules]).unwrap();
        init(first);
        start_agent(first);
        let first_address = first.address().to_string();
        join(
            lab,
            2,
            &first_address,
            &["--listen", PRIVATE_ADDRESS, "--announce", &public_address.to_string()],
        );
        join(lab, 3, &first_address, &[]);
        lab.wait_for_members().unwrap();
    });
    let ledger = Ledger::start(&lab);
    for to in ["n2", "n3", "n2", "home"] {
        migrate(&lab, ledger.pid(), to);
        ledger.wait_for_progress();
    }
    ledger.finish_and_verify();
    assert_round_trip(lab.node(2), "n1");
}

/// If only the agent's UDP port is open, `move`, `why` and `doctor` report that the wardens' UDP ports are blocked.
pub(crate) fn blocked_warden_udp_ports_are_diagnosed(backend: Backend) {
    let lab = super::fixture::cluster(backend, 3);
    let ledger = Ledger::start(&lab);
    let fault = FirewallRule::install(lab.node(2), "udp dport 7750-8749 drop", Direction::In);
    let pid = ledger.pid().to_string();
    let refused = try_to_migrate(&lab, ledger.pid(), "n2").unwrap_err();
    assert!(refused.contains("7750-8749"), "{refused}");
    let why = lab.node(1).homing(&["why", &pid]).unwrap();
    assert!(why.text().contains("7750-8749"), "{}", why.text());
    let doctor = lab.node(1).homing(&["doctor"]).unwrap();
    assert!(doctor.text().contains("wardens' UDP ports of n2 are not reachable"), "{}", doctor.text());
    drop(fault);
    migrate(&lab, ledger.pid(), "n2");
    ledger.finish_and_verify();
}

/// Creates a cluster whose first node detects its own address.
fn init(node: &LabNode) {
    let output = node.homing(&["init", "--name", node.name(), "--servers", "1"]).unwrap();
    assert_eq!(output.code, 0, "{}", stderr_text(&output));
}

/// Extracts `join`, the address and the token from the output of `token create`.
fn join_args(line: &str) -> Vec<&str> {
    line.split_whitespace().skip_while(|word| *word != "join").take(3).collect()
}

fn start_agent(node: &LabNode) {
    node.start_agent().unwrap();
}

/// Joins node `number` to the cluster through the given address of the first node, and starts its agent.
fn join(lab: &Lab, number: usize, first_address: &str, flags: &[&str]) {
    let line = lab.node(1).homing(&["token", "create"]).unwrap().text();
    let token = *join_args(&line).get(2).unwrap();
    let node = lab.node(number);
    let joined =
        node.homing(&[&["join", first_address, token, "--name", node.name()], flags].concat()).unwrap();
    assert_eq!(joined.code, 0, "{}: {}", node.name(), stderr_text(&joined));
    start_agent(node);
}

fn add_addresses(node: &LabNode, addresses: &[&str]) {
    for address in addresses {
        // No other host can have this address, so skip IPv6 duplicate address detection.
        let flags = if address.contains(':') { &["nodad"][..] } else { &[] };
        node.run(&[&["ip", "address", "add", address, "dev", "eth0"], flags].concat()).unwrap();
    }
}

fn assert_round_trip(home: &LabNode, guest: &str) {
    let count = "while [ ! -e /tmp/enough ]; do i=$((i+1)); done";
    let program: RunningProgram =
        home.exec(&Program::new("sh").args(&["-c", count]).user(User::Worker)).unwrap();
    for to in [guest, "home"] {
        let moved = home.homing(&["move", &program.pid().to_string(), to]).unwrap();
        assert_eq!(moved.code, 0, "{} to {to}: {}", home.name(), stderr_text(&moved));
    }
    home.write_file("/tmp/enough", b"").unwrap();
    assert_eq!(program.finish(WAIT_TIMEOUT).unwrap().code, 0);
}

/// Private address of the node behind the router; other nodes cannot reach it directly.
const PRIVATE_ADDRESS: &str = "10.98.0.2";

fn stderr_text(finished: &ProgramOutput) -> String {
    String::from_utf8_lossy(&finished.stderr).into_owned()
}
