//! Sums pipes, connections, shared memory and forwarded calls into conversations.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use ipc_home::traffic::Reading;
use ports::control::PortRow;
use ports::users::PeerProcess;
use protocol::api::Connection;
use protocol::rates::{Rate, SharedMemoryRate};
use protocol::view::{Conversation, ConversationEnd, ConversationPath, Process};

use super::Replies;
use super::rates::{EndHolders, RateIndex};
use agent::rate_meter::RateMeter;

/// Returns the conversations, sorted by rate, highest first, and then by whether they cross nodes.
pub(super) fn list(
    replies: &Replies,
    index: &RateIndex<'_>,
    meter: &mut RateMeter<(String, [u64; 2])>,
) -> Vec<Conversation> {
    let mut counter_rate = |connection: &Connection| {
        let reading = Reading { bytes: connection.bytes?, ..Reading::default() };
        meter.rate((connection.to.home.clone(), connection.inodes), reading).map(|rate| rate.bytes_per_s)
    };
    let mut sums = Sums::new(replies);
    let to_ports: Vec<Connection> = replies.ports.iter().filter_map(port_connections).flatten().collect();
    for connection in &to_ports {
        // The relay misses what a direct channel carries, and a warden what other holders of the socket transfer.
        let counted = index.port_rate(connection);
        let rates = counted.map(|rate| rate.bytes_per_s).into_iter().chain(counter_rate(connection));
        sums.add(connection, rates.reduce(f32::max), counted.map(|rate| rate.messages_per_s));
    }
    let port_sockets: HashSet<_> = to_ports.iter().map(|port| (&port.to.home, port.inodes[0])).collect();
    let is_port = |other: &Connection| {
        other.inodes.iter().any(|inode| port_sockets.contains(&(&other.to.home, *inode)))
    };
    let holders = holders_by_end(&replies.connections);
    for connection in replies.connections.iter().filter(|connection| !is_port(connection)) {
        if connection.by == "tcp" {
            let from_counters = counter_rate(connection);
            sums.add(connection, index.tcp_bytes_per_s(connection).or(from_counters), None);
            continue;
        }
        let [from, to] = end_keys(connection).map(|key| EndHolders {
            home: key.0,
            inode: key.1,
            is_from: !key.2,
            pids: &holders[&key],
        });
        let rate: Option<Rate> = index.pair_rate((connection.from.pid, &from), (connection.to.pid, &to));
        // Most holders of a shared end have only inherited it.
        let is_unused = from.pids.len().max(to.pids.len()) > 1 && rate.is_some_and(|rate| !rate.is_active());
        if is_unused && !sums.is_direct(connection) {
            continue;
        }
        sums.add(connection, rate.map(|rate| rate.bytes_per_s), rate.map(|rate| rate.messages_per_s));
    }
    let callers =
        replies.processes.iter().filter(|process| process.at != process.home && process.calls_per_s > 0.0);
    let mut conversations: Vec<_> =
        sums.conversations.into_values().chain(callers.map(forwarded_calls)).collect();
    for home in &replies.rates.homes {
        conversations.extend(home.shared_memory.iter().filter_map(|entry| {
            let guest = sums.guests.get(&(home.home.as_str(), entry.process.0))?;
            Some(shared_memory(&home.home, guest, entry))
        }));
    }
    let rate = |conversation: &Conversation| conversation.bytes_per_s.unwrap_or(0.0);
    conversations.sort_by(|one, other| {
        rate(other).total_cmp(&rate(one)).then(other.crosses_nodes.cmp(&one.crosses_nodes))
    });
    conversations
}

/// Identifies an end by its home, its inode, and whether it is the `to` end, since both ends of a pipe have one inode.
type EndKey<'a> = (&'a str, u64, bool);

fn end_keys(Connection { from, to, inodes, .. }: &Connection) -> [EndKey<'_>; 2] {
    [(from.home.as_str(), inodes[0], false), (to.home.as_str(), inodes[1], true)]
}

fn holders_by_end(connections: &[Connection]) -> HashMap<EndKey<'_>, BTreeSet<u32>> {
    let mut holders: HashMap<_, BTreeSet<u32>> = HashMap::new();
    for connection in connections {
        for (key, pid) in end_keys(connection).into_iter().zip([connection.from.pid, connection.to.pid]) {
            holders.entry(key).or_default().insert(pid);
        }
    }
    holders
}

/// The conversations so far, by their two programs, their kind and whether they use direct channels.
struct Sums<'a> {
    /// The node of each process that is away, by home and PID.
    guests: HashMap<(&'a str, u32), &'a str>,
    offloaded: HashSet<(&'a str, u64)>,
    conversations: BTreeMap<(ConversationEnd, ConversationEnd, String, bool), Conversation>,
}

impl<'a> Sums<'a> {
    fn new(replies: &'a Replies) -> Sums<'a> {
        let away = replies.processes.iter().filter(|process| process.at != process.home);
        let offloaded = replies
            .offloaded
            .iter()
            .flat_map(|(home, inodes)| inodes.iter().map(move |inode| (home.as_str(), *inode)));
        Sums {
            guests: away.map(|process| ((process.home.as_str(), process.pid), process.at.as_str())).collect(),
            offloaded: offloaded.collect(),
            conversations: BTreeMap::new(),
        }
    }

    fn is_direct(&self, connection: &Connection) -> bool {
        self.offloaded.contains(&(connection.to.home.as_str(), connection.inodes[1]))
    }

    fn add(&mut self, connection: &Connection, bytes_per_s: Option<f32>, messages_per_s: Option<f32>) {
        let [from, to] = [&connection.from, &connection.to].map(|end| {
            let at = self.guests.get(&(end.home.as_str(), end.pid)).map_or(end.at.as_str(), |at| *at);
            ConversationEnd { at: at.to_owned(), ..end.clone() }
        });
        let is_direct = self.is_direct(connection);
        let is_forwarded = !is_direct && (from.at != from.home || to.at != to.home);
        let path = match (is_forwarded, from.at == to.at) {
            (true, _) => ConversationPath::ThroughHome,
            (false, true) => ConversationPath::Local,
            (false, false) => ConversationPath::Direct,
        };
        let key = (from.clone(), to.clone(), connection.by.clone(), is_direct);
        let sum = self.conversations.entry(key).or_insert_with(|| Conversation {
            from,
            to,
            by: connection.by.clone(),
            connections: 0,
            crosses_nodes: path != ConversationPath::Local,
            is_direct,
            bytes_per_s: None,
            path,
            messages_per_s: None,
        });
        sum.connections += 1;
        sum.bytes_per_s = sum_known([sum.bytes_per_s, bytes_per_s]);
        sum.messages_per_s = sum_known([sum.messages_per_s, messages_per_s]);
    }
}

/// Returns the sum of the known rates, or `None` if there is none.
pub(super) fn sum_known(rates: impl IntoIterator<Item = Option<f32>>) -> Option<f32> {
    rates.into_iter().flatten().reduce(|one, other| one + other)
}

/// Returns a port's server or client, as if it ran at its home.
pub(super) fn port_end(PeerProcess { node, pid, program, .. }: &PeerProcess) -> ConversationEnd {
    ConversationEnd { home: node.to_string(), pid: *pid, command: program.to_string(), at: node.to_string() }
}

fn port_connections(PortRow { home, port, usage }: &PortRow) -> Option<Vec<Connection>> {
    let (usage, by) = (usage.clone()?, format!("{home}/{}", port.name));
    let to = port_end(usage.server.as_ref()?);
    let connections = usage.visible_clients().map(|client| Connection {
        from: port_end(&client.process),
        to: to.clone(),
        by: by.clone(),
        inodes: [client.inode; 2],
        bytes: client.bytes,
    });
    Some(connections.collect())
}

fn shared_memory(home: &str, guest: &str, entry: &SharedMemoryRate) -> Conversation {
    let [from, to] = [(&entry.process, guest), (&entry.sharer, home)].map(|((pid, command), at)| {
        ConversationEnd { home: home.to_owned(), pid: *pid, command: command.clone(), at: at.to_owned() }
    });
    Conversation {
        from,
        to,
        by: Conversation::SHARED_MEMORY.into(),
        connections: entry.objects,
        is_direct: false,
        crosses_nodes: true,
        bytes_per_s: entry.rate.map(|rate| rate.bytes_per_s),
        path: ConversationPath::ThroughHome,
        messages_per_s: entry.rate.map(|rate| rate.messages_per_s),
    }
}

/// The kind of the conversation between a body and its deputy.
pub(super) const FORWARDED_CALLS: &str = "calls";

fn forwarded_calls(process: &Process) -> Conversation {
    let program =
        process.command.split(' ').next().and_then(|path| path.rsplit('/').next()).unwrap_or_default();
    let [from, to] = [&process.at, &process.home].map(|at| ConversationEnd {
        home: process.home.clone(),
        pid: process.pid,
        command: program.into(),
        at: at.clone(),
    });
    Conversation {
        from,
        to,
        by: FORWARDED_CALLS.into(),
        connections: 1,
        is_direct: false,
        crosses_nodes: true,
        bytes_per_s: Some(process.call_bytes_per_s),
        path: ConversationPath::ThroughHome,
        messages_per_s: Some(process.calls_per_s),
    }
}
