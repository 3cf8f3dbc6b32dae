//! Tests of how the replies of one sample become conversations, ports and traffic.

use ports::control::{PortClient, PortUsage, QueueLevel};
use ports::names::{Port, SocketKind};
use ports::users::{PeerProcess, User};
use protocol::rates::{EndRate, HomeRates, LinkKind, LinkRate, OpenDescriptor, Rate, SharedMemoryRate};
use protocol::view::{Conversation, ConversationEnd, PortStatus, QueueDepth};

use super::*;

fn away(pid: u32, at: &str) -> Process {
    Process { pid, home: "n1".into(), at: at.into(), ..Process::default() }
}

fn pipe(inode: u64, writer: u32, reader: u32) -> Connection {
    let end = |pid| ConversationEnd { home: "n1".into(), pid, command: "cat".into(), at: "n1".into() };
    Connection { from: end(writer), to: end(reader), by: "pipe".into(), inodes: [inode; 2], bytes: None }
}

fn end_rate(pid: u32, inode: u64, bytes_per_s: f32) -> EndRate {
    let descriptor = OpenDescriptor { fd: 1, inode, peer_inode: None, is_write_end: None };
    EndRate { pid, descriptor, rate: Rate { bytes_per_s, messages_per_s: 1.0 } }
}

fn rates_of_n1(counted_pids: Vec<u32>, ends: Vec<EndRate>) -> ClusterRates {
    let home = HomeRates { home: "n1".into(), counted_pids, ends, ..HomeRates::default() };
    ClusterRates { homes: vec![home], links: Vec::new() }
}

fn describe(snapshot: &FlowSnapshot) -> Vec<String> {
    let describe = |Conversation { from, to, path, bytes_per_s, .. }: &Conversation| {
        format!("{}>{} {} {bytes_per_s:?}", from.pid, to.pid, path.label())
    };
    snapshot.conversations.iter().map(describe).collect()
}

#[test]
fn each_stage_of_a_pipeline_has_its_path_and_rate() {
    let replies = Replies {
        processes: vec![away(1, "n2"), away(2, "n3"), away(5, "n4")],
        connections: vec![pipe(10, 1, 2), pipe(11, 2, 3), pipe(12, 3, 4), pipe(13, 4, 5)],
        offloaded: vec![("n1".into(), vec![10])],
        // Process 2 writes through two descriptors. The warden of process 5 is too old to count.
        rates: rates_of_n1(
            vec![1, 2],
            vec![end_rate(1, 10, 41.0), end_rate(2, 10, 40.0), end_rate(2, 11, 1.0), end_rate(2, 11, 2.0)],
        ),
        ..Replies::default()
    };
    assert_eq!(
        describe(&FlowMeter::default().combine(&replies, Instant::now())),
        ["1>2 direct Some(40.0)", "2>3 through home Some(3.0)", "4>5 through home None", "3>4 local None"]
    );
}

#[test]
fn the_bytes_of_a_shared_pipe_are_counted_once() {
    let replies = Replies {
        processes: vec![away(1, "n2"), away(9, "n3")],
        connections: vec![pipe(10, 1, 9), pipe(10, 2, 9), pipe(10, 3, 9)],
        rates: rates_of_n1(vec![1, 9], vec![end_rate(1, 10, 60.0), end_rate(9, 10, 100.0)]),
        ..Replies::default()
    };
    assert_eq!(
        describe(&FlowMeter::default().combine(&replies, Instant::now())),
        ["1>9 through home Some(60.0)", "2>9 through home Some(20.0)", "3>9 through home Some(20.0)"]
    );
}

#[test]
fn workers_that_hold_both_ends_talk_only_to_their_parent() {
    let read_rate = |pid, bytes_per_s| {
        let mut end = end_rate(pid, 10, bytes_per_s);
        end.descriptor.is_write_end = Some(false);
        end
    };
    let pairs = [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)].map(|(from, to)| pipe(10, from, to));
    let replies = Replies {
        processes: vec![away(2, "n2"), away(3, "n3")],
        // An idle pipe with only one process at each end is still shown.
        connections: pairs.into_iter().chain([pipe(11, 3, 4)]).collect(),
        rates: rates_of_n1(vec![2, 3], vec![read_rate(2, 60.0), read_rate(3, 40.0)]),
        ..Replies::default()
    };
    assert_eq!(
        describe(&FlowMeter::default().combine(&replies, Instant::now())),
        ["1>2 through home Some(60.0)", "1>3 through home Some(40.0)", "3>4 through home Some(0.0)"]
    );
}

#[test]
fn a_port_sums_its_clients() {
    let process = |node: &str, pid| {
        let user = User { uid: 1000, gid: 1000, groups: Vec::new() };
        PeerProcess { node: node.into(), pid, program: "homing".into(), user }
    };
    let (mut meter, start) = (FlowMeter::default(), Instant::now());
    let [_, snapshot] = [0, 2].map(|second: u64| {
        let clients = vec![
            PortClient { process: process("n2", 7), inode: 70, bytes: Some(500 + 30 * second) },
            PortClient { process: process("n1", 8), inode: 80, bytes: None },
        ];
        let queue = Some(QueueLevel { depth: 3, capacity: Some(8) });
        let usage = Some(PortUsage { server: Some(process("n1", 9)), clients, messages_per_s: 4, queue });
        let (name, kind) = ("ana/frames".to_owned().try_into().unwrap(), Some(SocketKind::Seqpacket));
        let port = Port { name, kind, inode: 1, uid: 1000, gid: 1000, mode: 0o600, has_backlog: false };
        let mut client = end_rate(8, 80, 5.0);
        client.descriptor.peer_inode = Some(81);
        let replies = Replies {
            processes: vec![away(8, "n3")],
            ports: vec![PortRow { home: "n1".into(), port, usage }],
            rates: rates_of_n1(vec![8], vec![client]),
            ..Replies::default()
        };
        meter.combine(&replies, start + Duration::from_secs(second))
    });
    assert_eq!(describe(&snapshot), ["7>9 direct Some(30.0)", "8>9 through home Some(5.0)"]);
    let port = &snapshot.ports[0];
    assert_eq!(port.full_name(), snapshot.conversations[0].by);
    assert_eq!((port.kind.as_str(), port.clients, port.bytes_per_s), ("queue", 2, Some(35.0)));
    assert_eq!(port.queue, Some(QueueDepth { depth: 3, capacity: Some(8) }));

    let uncounted = |clients| PortStatus { clients, bytes_per_s: None, ..port.clone() };
    assert_eq!([2, 1].map(|visible| render::port_rate(port, visible)), ["35 B", "35 B + hidden"]);
    assert_eq!([2, 0].map(|clients| render::port_rate(&uncounted(clients), 0)), ["hidden", "0 B"]);
}

#[test]
fn the_calls_of_an_older_warden_are_added_to_the_traffic() {
    let caller = |pid| Process { calls_per_s: 1.0, call_bytes_per_s: 7.0, ..away(pid, "n2") };
    let link = |kind, bytes_per_s| LinkRate {
        from: "n2".into(),
        to: "n1".into(),
        kind,
        rate: Rate { bytes_per_s, messages_per_s: 2.0 },
    };
    let links = vec![link(LinkKind::Calls, 10.0), link(LinkKind::Migration, 900.0)];
    let rates = ClusterRates { links, ..rates_of_n1(vec![1], Vec::new()) };
    let replies = Replies { processes: vec![caller(1), caller(2)], rates, ..Replies::default() };
    let traffic = FlowMeter::default().combine(&replies, Instant::now()).traffic;
    let sums: Vec<_> = traffic
        .iter()
        .map(|pair| (pair.calls_bytes_per_s, pair.migration_bytes_per_s, pair.messages_per_s))
        .collect();
    assert_eq!(sums, [(17.0, 900.0, 3.0)]);
}

#[test]
fn shared_memory_is_one_flow_for_each_process_that_is_away() {
    let entry = |pid, messages_per_s| SharedMemoryRate {
        process: (pid, "python3".into()),
        sharer: (1, "python3".into()),
        objects: 6,
        rate: Some(Rate { bytes_per_s: 100.0 * messages_per_s, messages_per_s }),
    };
    let mut rates = rates_of_n1(Vec::new(), Vec::new());
    // Process 5 has just come home.
    rates.homes[0].shared_memory = vec![entry(2, 30.0), entry(3, 20.0), entry(4, 0.0), entry(5, 9.0)];
    let replies =
        Replies { processes: vec![away(2, "n2"), away(3, "n2"), away(4, "n3")], rates, ..Replies::default() };
    let snapshot = FlowMeter::default().combine(&replies, Instant::now());
    assert_eq!(
        describe(&snapshot),
        ["2>1 through home Some(3000.0)", "3>1 through home Some(2000.0)", "4>1 through home Some(0.0)"]
    );
    let first = &snapshot.conversations[0];
    assert_eq!((first.by.as_str(), first.connections, first.messages_per_s), ("shm", 6, Some(30.0)));
    let pairs: Vec<_> = snapshot
        .traffic
        .iter()
        .map(|pair| (pair.from.as_str(), pair.to.as_str(), pair.shm_accesses_per_s))
        .collect();
    assert_eq!(pairs, [("n2", "n1", 50.0)]);
}
