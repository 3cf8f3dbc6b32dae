//! Sums the traffic of each port and between each pair of nodes.

use std::collections::{BTreeMap, HashMap};

use itertools::Itertools;
use ports::control::{PortRow, QueueLevel};
use ports::names::NODE_INFO_DIR;
use protocol::rates::{LinkKind, LinkRate, Rate};
use protocol::view::{Conversation, ConversationEnd, NodeTraffic, PortStatus, QueueDepth};

use super::Replies;
use super::conversations::{port_end, sum_known};
use super::rates::RateIndex;

/// Returns the ports that `homing port ls` lists, by home and name.
pub(super) fn ports(replies: &Replies, conversations: &[Conversation]) -> Vec<PortStatus> {
    let by_port = conversations.iter().map(|one| (one.by.as_str(), one)).into_group_map();
    let locations: HashMap<_, _> =
        replies.processes.iter().map(|process| ((process.home.as_str(), process.pid), &process.at)).collect();
    let locate = |end: ConversationEnd| {
        let at = locations.get(&(end.home.as_str(), end.pid)).map_or(&end.at, |at| *at).clone();
        ConversationEnd { at, ..end }
    };
    let status = |PortRow { home, port, usage }: &PortRow| {
        let (path, usage) = (port.name.to_string(), usage.as_ref());
        let (user, name) = path.split_once('/').unwrap_or(("", path.as_str()));
        let visible = || by_port.get(format!("{home}/{path}").as_str()).into_iter().flatten();
        let queue = usage.and_then(|usage| usage.queue);
        // Relays count the messages of all users but only between homes, and wardens only those of visible programs.
        let counted_messages =
            sum_known(visible().map(|conversation| conversation.messages_per_s)).unwrap_or(0.0);
        PortStatus {
            home: home.clone(),
            user: user.to_owned(),
            name: name.to_owned(),
            kind: queue.map(|_| "queue").or(port.kind_name()).unwrap_or("none").to_owned(),
            server: usage.and_then(|usage| usage.server.as_ref()).map(port_end).map(locate),
            clients: usage.map_or(0, |usage| u32::try_from(usage.clients.len()).unwrap_or(u32::MAX)),
            queue: queue.map(|QueueLevel { depth, capacity }| QueueDepth { depth, capacity }),
            bytes_per_s: sum_known(visible().map(|conversation| conversation.bytes_per_s)),
            messages_per_s: usage.map(|usage| counted_messages.max(usage.messages_per_s as f32)),
        }
    };
    let rows = replies.ports.iter().filter(|row| !row.port.name.path().starts_with(NODE_INFO_DIR));
    rows.sorted_by_key(|&row| (&row.home, &row.port.name)).map(status).collect()
}

/// Returns the traffic of each ordered pair of nodes that has any.
pub(super) fn between_nodes(
    replies: &Replies,
    index: &RateIndex<'_>,
    conversations: &[Conversation],
) -> Vec<NodeTraffic> {
    // Wardens of earlier releases count only the sum of both directions of their calls.
    let away = replies.processes.iter().filter(|process| process.at != process.home);
    let uncounted =
        away.filter(|process| !index.is_counted(&process.home, process.pid)).map(|process| LinkRate {
            from: process.at.clone(),
            to: process.home.clone(),
            kind: LinkKind::Calls,
            rate: Rate { bytes_per_s: process.call_bytes_per_s, messages_per_s: process.calls_per_s },
        });
    let mut sums = BTreeMap::new();
    let links = replies.rates.links.iter().cloned().chain(uncounted);
    for LinkRate { from, to, kind, rate } in links.filter(|link| link.rate.is_active()) {
        let sum = pair_sum(&mut sums, &from, &to);
        let bytes_per_s = match kind {
            LinkKind::Calls => &mut sum.calls_bytes_per_s,
            LinkKind::Ports => &mut sum.ports_bytes_per_s,
            LinkKind::Direct => &mut sum.direct_bytes_per_s,
            LinkKind::Migration => &mut sum.migration_bytes_per_s,
        };
        *bytes_per_s += rate.bytes_per_s;
        if kind != LinkKind::Migration {
            sum.messages_per_s += rate.messages_per_s;
        }
    }
    for flow in conversations.iter().filter(|flow| flow.by == Conversation::SHARED_MEMORY) {
        if let Some(accesses) = flow.messages_per_s.filter(|accesses| *accesses > 0.0) {
            pair_sum(&mut sums, &flow.from.at, &flow.to.at).shm_accesses_per_s += accesses;
        }
    }
    sums.into_values().collect()
}

fn pair_sum<'a>(
    sums: &'a mut BTreeMap<[String; 2], NodeTraffic>,
    from: &str,
    to: &str,
) -> &'a mut NodeTraffic {
    let empty = || NodeTraffic { from: from.to_owned(), to: to.to_owned(), ..NodeTraffic::default() };
    sums.entry([from, to].map(str::to_owned)).or_insert_with(empty)
}
