//! Measures migrations through a router, beside a TCP flow that fills its queue and while it loses packets.

use cluster_tests::lab::{LabNode, Program};
use cluster_tests::programs::BenchProgram;

use crate::fixture::{Bench, Result};
use crate::link::Qdisc;
use crate::sample::Sample;
use crate::table::{Goal, Row, Section, Unit};

pub(crate) fn section(bench: &Bench) -> Result<Section> {
    let [home, guest, router] = [1, 2, 3].map(|number| bench.lab.node(number));
    let to_guest = format!("{}/32 via {}", guest.address(), router.address());
    // On the sender's own interface, TCP would keep the queue short.
    let _router = Setting::apply(router, ROUTE, "echo 0 >/proc/sys/net/ipv4/ip_forward")?;
    let _route =
        Setting::apply(home, &format!("ip route add {to_guest}"), &format!("ip route del {to_guest}"))?;
    // A veth passes a segmented send as one packet, which would be lost as a whole.
    let _segments =
        Setting::apply(home, "ip link set eth0 gso_max_segs 1", "ip link set eth0 gso_max_segs 65535")?;
    let mut rows = Vec::new();
    for megabits in [50, 100] {
        rows.push(beside_cubic(bench, megabits)?);
    }
    for permille in [0, 1, 10, 30] {
        rows.push(with_loss(bench, permille)?);
    }
    Ok(Section { name: "A link that is shared or loses packets", rows })
}

fn beside_cubic(bench: &Bench, megabits: u32) -> Result<Row> {
    let [guest, router] = [2, 3].map(|number| bench.lab.node(number));
    let rate = format!("{megabits}mbit");
    let _shaped = Qdisc::add(router, &["tbf", "rate", &rate, "burst", "64k", "limit", "2000000"])?;
    let mut shares = Sample::default();
    for _ in 0..bench.pick(1, 3) {
        let program = bench.start_managed(BenchProgram::Ticks, &[&megabits.to_string(), "0"])?;
        let _sink = guest.exec(&Program::new("python3").args(&["-c", SINK]))?;
        let address = guest.address().to_string();
        let _flow = bench.run(&Program::new("python3").args(&["-c", CUBIC_FLOW, &address]))?;
        let report = bench.migrate(&program, "n2")?;
        shares.push(100.0 * (report.bytes_sent * 8) as f64 / report.total_us as f64 / f64::from(megabits));
    }
    let what = format!("share of {megabits} Mbit/s beside Cubic, with a queue of 2 MB");
    Ok(Row::new(what, Unit::Percent, shares).goal(Goal::AtLeast(30.0)))
}

fn with_loss(bench: &Bench, permille: u32) -> Result<Row> {
    let [home, router] = [1, 3].map(|number| bench.lab.node(number));
    let chain = "{ type filter hook forward priority 0; }";
    let rules = format!(
        "nft 'add table ip loss; add chain ip loss drops {chain}; \
         add rule ip loss drops numgen random mod 1000 >= {permille} accept; add rule ip loss drops drop'"
    );
    let _loss = Setting::apply(router, &rules, "nft delete table ip loss")?;
    let [mut on_wire, mut payload] = <[Sample; 2]>::default();
    for _ in 0..bench.pick(1, 3) {
        let program = bench.start_managed(BenchProgram::Ticks, &["64", "0"])?;
        let before = sent_bytes(home)?;
        payload.push(bench.migrate(&program, "n2")?.bytes_sent as f64 / 1e6);
        on_wire.push((sent_bytes(home)? - before) / 1e6);
    }
    let what = format!("sent for 64 MiB with {} % loss", f64::from(permille) / 10.0);
    Ok(Row::new(what, Unit::Megabytes, on_wire).against("the memory", &payload).goal(Goal::AtMost(1.15)))
}

fn sent_bytes(node: &LabNode) -> Result<f64> {
    let devices = std::fs::read_to_string(format!("/proc/{}/net/dev", node.init_pid()))?;
    let counters = devices.lines().find_map(|line| line.trim().strip_prefix("eth0:")).ok_or("no eth0")?;
    Ok(counters.split_whitespace().nth(8).ok_or("no count of sent bytes")?.parse()?)
}

/// A change to a node's network, which a shell command undoes when this is dropped.
struct Setting<'a>(&'a LabNode, String);

impl<'a> Setting<'a> {
    fn apply(node: &'a LabNode, command: &str, undo: &str) -> Result<Setting<'a>> {
        node.run(&["sh", "-ec", command])?;
        Ok(Setting(node, undo.to_owned()))
    }
}

impl Drop for Setting<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.0.run(&["sh", "-ec", &self.1]) {
            eprintln!("the network stays changed for the following sections: {error}");
        }
    }
}

const ROUTE: &str = "cd /proc/sys/net/ipv4; echo 0 | tee conf/*/send_redirects; echo 1 >ip_forward";

const SINK: &str = "
import socket
peer, _ = socket.create_server(('', 5201)).accept()
while peer.recv(1 << 20): pass";

/// Prints `ready` once it has sent enough to fill the queue.
const CUBIC_FLOW: &str = "
import itertools, socket, sys, time
while (flow := socket.socket()).connect_ex((sys.argv[1], 5201)): time.sleep(0.05)
flow.setsockopt(socket.IPPROTO_TCP, socket.TCP_CONGESTION, b'cubic')
for mebibytes in itertools.count():
    flow.sendall(bytes(1 << 20))
    if mebibytes == 32: print('ready', flush=True)";
