//! Sends garbage datagrams to every UDP port of the test's nodes while a family migrates between them.

use std::collections::BTreeSet;
use std::fs;
use std::net::UdpSocket;

use cluster_tests::lab::{Backend, LabNode, User};
use cluster_tests::support::{cluster, migrate};

use crate::control::work::Worker;

pub(crate) fn garbage_datagrams_are_harmless() {
    let lab = cluster(Backend::Namespaces, 3);
    let worker = Worker::start(lab.node(1), "garbage", User::Worker);
    migrate(&lab, worker.pid(), "n2");
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    for to in ["n3", "home", "n2"] {
        let mut sent = 0;
        for node in lab.nodes() {
            for port in udp_ports(node) {
                sent += send_garbage(&socket, node, port);
            }
        }
        worker.wait_for_progress();
        migrate(&lab, worker.pid(), to);
        println!("sent {sent} garbage datagrams, then migrated to {to}");
    }
    // Each node has the agent's UDP port. The family's two nodes also have the warden's: one for calls and one for
    // pages.
    assert!(udp_ports(lab.node(1)).len() >= 3 && udp_ports(lab.node(2)).len() >= 3);
    lab.wait_for_members().unwrap();
    println!("{} output lines match the native run", worker.finish());
}

/// Sends random datagrams of many lengths and returns their number. Some start like a QUIC handshake, a QUIC data
/// packet or an unknown QUIC version.
fn send_garbage(socket: &UdpSocket, node: &LabNode, port: u16) -> usize {
    let mut noise: u32 = u32::from(port);
    let mut sent = 0;
    let prefixes: [&[u8]; 4] = [&[], &[0xc3, 0, 0, 0, 1, 8], &[0x43], &[0xd0, 0xfa, 0xce, 0xb0, 0x0c, 20]];
    for prefix in prefixes {
        for length in (0..1400).step_by(50) {
            let rest = std::iter::repeat_with(|| {
                noise = noise.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                noise.to_be_bytes()[0]
            });
            let datagram: Vec<u8> = prefix.iter().copied().chain(rest.take(length)).collect();
            socket.send_to(&datagram, (node.address(), port)).unwrap();
            sent += 1;
        }
    }
    sent
}

/// Returns the UDP ports that are bound at a node.
fn udp_ports(node: &LabNode) -> BTreeSet<u16> {
    let table = fs::read_to_string(format!("/proc/{}/net/udp", node.init_pid())).unwrap();
    let local = table.lines().skip(1).filter_map(|line| line.split_whitespace().nth(1)?.rsplit_once(':'));
    local.filter_map(|(_, port)| u16::from_str_radix(port, 16).ok()).collect()
}
