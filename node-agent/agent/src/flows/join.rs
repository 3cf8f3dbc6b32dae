//! Combines the samples of all nodes: it pairs the ends of connections, and assigns the guests' rates to the homes' ends.

use std::collections::{BTreeMap, HashMap, HashSet};

use ipc_home::channels::protocol::ProcessFd;
use protocol::api::Connection;
use protocol::peer::{EndId, OpenEnd};
use protocol::rates::{ClusterRates, EndRate, HomeRates, LinkRate, NodeRates, Rate, SharedMemoryRate};
use protocol::view::ConversationEnd;
use transport::text;

use super::sampler::sum_links;
use super::shares::{Owners, Shares};
use super::{LISTED_SHARERS_MAX, OPEN_ENDS_MAX};

/// Returns a connection for each pair of processes that hold opposite ends. Users share the limit on their number.
pub(super) fn pair_ends(homes: &[(String, Vec<OpenEnd>)], owners: &Owners) -> Vec<Connection> {
    let mut holders: BTreeMap<_, Vec<(&String, &OpenEnd)>> = BTreeMap::new();
    for (home, ends) in homes {
        for holder in ends.iter().take(OPEN_ENDS_MAX) {
            let is_node_local =
                !matches!(holder.end, EndId::Tcp { remote, .. } if !remote.ip().is_loopback());
            holders.entry((is_node_local.then_some(home), holder.end)).or_default().push((home, holder));
        }
    }
    let one_end_of_each = holders.iter().filter(|((_, end), _)| *end > end.opposite());
    let mut partners = Vec::new();
    for ((home, end), holders_here) in one_end_of_each {
        let Some(opposite_holders) = holders.get(&(*home, end.opposite())) else { continue };
        for &from in holders_here {
            partners.push((owners.user_of(from.0, from.1.pid), from, opposite_holders));
        }
    }
    let demands = partners.iter().map(|(user, _, opposite_holders)| (*user, opposite_holders.len()));
    let mut shares = Shares::new(demands, LISTED_CONNECTIONS_MAX);
    let pairs = partners.into_iter().flat_map(|(user, from, opposite_holders)| {
        let granted = shares.take(&user, opposite_holders.len());
        let others = opposite_holders.iter().filter(move |to| (to.0, to.1.pid) != (from.0, from.1.pid));
        others.take(granted).map(move |to| (from, *to))
    });
    let endpoint = |(home, holder): (&String, &OpenEnd)| {
        let mut command = holder.command.clone();
        text::truncate(&mut command, COMMAND_BYTES_MAX);
        ConversationEnd { home: home.clone(), pid: holder.pid, command, at: home.clone() }
    };
    let connection = |(from, to): ((&String, &OpenEnd), (&String, &OpenEnd))| {
        let kind = match from.1.end {
            EndId::Pipe { .. } => "pipe",
            EndId::Unix { .. } => "unix",
            EndId::Tcp { .. } => "tcp",
        };
        let bytes =
            from.1.received_bytes.zip(to.1.received_bytes).map(|(one, other)| one.saturating_add(other));
        let inodes = [from.1.inode, to.1.inode];
        Connection { from: endpoint(from), to: endpoint(to), by: kind.into(), inodes, bytes }
    };
    pairs.map(connection).collect()
}

/// Joins the rates that the nodes report. Only the guest that home names is believed about a process.
pub(super) fn join_rates(nodes: &[(String, NodeRates)], owners: &Owners) -> ClusterRates {
    let (mut counted, mut by_descriptor) = (HashSet::new(), HashMap::new());
    for (guest, rates) in nodes {
        for family in &rates.hosted {
            let place = (&family.home, guest);
            counted.extend(family.pids.iter().map(|pid| (place, *pid)));
            by_descriptor
                .extend(family.descriptors.iter().map(|(descriptor, rate)| ((place, *descriptor), *rate)));
        }
    }
    let mut homes = Vec::new();
    for (home, rates) in nodes {
        let mut joined = HomeRates { home: home.clone(), ..HomeRates::default() };
        for process in &rates.away {
            let (place, pid) = ((home, &process.at), process.pid);
            if !counted.contains(&(place, pid)) {
                continue;
            }
            joined.counted_pids.push(pid);
            let ends = process.descriptors.iter().filter_map(|&descriptor| {
                let rate: Rate = *by_descriptor.get(&(place, ProcessFd { pid, fd: descriptor.fd }))?;
                rate.is_active().then_some(EndRate { pid, descriptor, rate })
            });
            joined.ends.extend(ends);
        }
        joined.tcp_received.extend(rates.tcp_received.iter().filter(|(_, rate)| rate.is_active()));
        joined.shared_memory =
            rates.shared_memory.iter().take(LISTED_SHARERS_MAX).cloned().map(sanitize).collect();
        homes.push(joined);
    }
    limit_rates(&mut homes, owners);
    limit_shared_memory(&mut homes, owners);
    let links = nodes.iter().flat_map(|(_, rates)| &rates.links);
    let has_valid_names = |link: &&LinkRate| link.from.len().max(link.to.len()) <= NODE_NAME_BYTES_MAX;
    ClusterRates { homes, links: sum_links(links.filter(has_valid_names).cloned()) }
}

/// The holder of a share of [`LISTED_RATES_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RateOwner<'a> {
    User(Option<&'a str>),
    /// The TCP rates of the home at this position. They name no process, but list that home's users in turn.
    TcpOfHome(usize),
}

/// Drops the entries that exceed their user's share of [`LISTED_RATES_MAX`].
fn limit_rates(homes: &mut [HomeRates], owners: &Owners) {
    let mut demands = Vec::new();
    for (position, rates) in homes.iter().enumerate() {
        let pids = rates.counted_pids.iter().copied().chain(rates.ends.iter().map(|end| end.pid));
        demands.extend(pids.map(|pid| (RateOwner::User(owners.user_of(&rates.home, pid)), 1)));
        demands.push((RateOwner::TcpOfHome(position), rates.tcp_received.len()));
    }
    let mut shares = Shares::new(demands, LISTED_RATES_MAX);
    for (position, HomeRates { home, counted_pids, ends, tcp_received, .. }) in homes.iter_mut().enumerate() {
        let mut has_room = |pid: u32| shares.take(&RateOwner::User(owners.user_of(home, pid)), 1) == 1;
        counted_pids.retain(|pid| has_room(*pid));
        ends.retain(|end| has_room(end.pid));
        let granted = shares.take(&RateOwner::TcpOfHome(position), tcp_received.len());
        tcp_received.truncate(granted);
    }
}

/// Limits the names in a peer's entry, and replaces a rate that is negative or not finite with zero.
fn sanitize(mut entry: SharedMemoryRate) -> SharedMemoryRate {
    text::truncate(&mut entry.process.1, COMMAND_BYTES_MAX);
    text::truncate(&mut entry.sharer.1, COMMAND_BYTES_MAX);
    entry.rate = entry.rate.map(|rate| if rate.is_active() { rate } else { Rate::default() });
    entry
}

/// Drops the entries that exceed their user's share of [`LISTED_SHARERS_MAX`].
fn limit_shared_memory(homes: &mut [HomeRates], owners: &Owners) {
    let demands = homes.iter().flat_map(|HomeRates { home, shared_memory, .. }| {
        shared_memory.iter().map(move |entry| (owners.user_of(home, entry.process.0), 1))
    });
    let mut shares = Shares::new(demands, LISTED_SHARERS_MAX);
    for HomeRates { home, shared_memory, .. } in homes {
        shared_memory.retain(|entry| shares.take(&owners.user_of(home, entry.process.0), 1) == 1);
    }
}

// These limits keep a reply within one message.
const LISTED_CONNECTIONS_MAX: usize = 2500;
const LISTED_RATES_MAX: usize = 12_500;
const COMMAND_BYTES_MAX: usize = 32;
const NODE_NAME_BYTES_MAX: usize = 64;

#[cfg(test)]
mod tests {
    use protocol::rates::{AwayProcess, HostedFamily, OpenDescriptor};
    use protocol::view::Process;

    use super::*;

    #[test]
    fn at_most_2500_connections_are_shown() {
        let shown = |pipes: u64| {
            let end = |pid, inode, writes| OpenEnd {
                pid,
                command: "cat".into(),
                end: EndId::Pipe { inode, writes },
                inode,
                received_bytes: None,
            };
            let ends = (0..pipes).flat_map(|inode| [end(7, inode, true), end(8, inode, false)]);
            pair_ends(&[("n1".into(), ends.collect())], &Owners::default()).len()
        };
        assert_eq!([shown(2499), shown(2500), shown(2501)], [2499, 2500, 2500]);
    }

    #[test]
    fn a_user_with_many_connections_does_not_hide_another() {
        let end = |pid, inode, writes| OpenEnd {
            pid,
            command: "cat".into(),
            end: EndId::Pipe { inode, writes },
            inode,
            received_bytes: None,
        };
        // Sixty writers and sixty readers of one pipe make 3600 pairs.
        let crowd = (0..120).map(|pid| end(pid, 1, pid < 60));
        let ends = crowd.chain([end(200, 2, true), end(201, 2, false)]).collect();
        let mut owners = Owners::default();
        owners
            .add_home("n1", &[200, 201].map(|pid| Process { pid, user: "ana".into(), ..Process::default() }));
        let listed = pair_ends(&[("n1".into(), ends)], &owners);
        assert_eq!(listed.len(), LISTED_CONNECTIONS_MAX);
        assert!(listed.iter().any(|connection| connection.inodes == [2, 2]));
    }

    #[test]
    fn a_process_gets_only_the_rates_of_its_current_guest() {
        let rate = |bytes_per_s| Rate { bytes_per_s, messages_per_s: 1.0 };
        let descriptor = |fd| OpenDescriptor { fd, inode: 90, peer_inode: None, is_write_end: None };
        let away =
            |pid| AwayProcess { pid, at: "n2".into(), descriptors: vec![descriptor(0), descriptor(1)] };
        let guest = |pids, rates: [f32; 3]| {
            let descriptors =
                (0..).zip(rates).map(|(fd, bytes)| (ProcessFd { pid: 7, fd }, rate(bytes))).collect();
            NodeRates {
                hosted: vec![HostedFamily { home: "n1".into(), pids, descriptors }],
                ..NodeRates::default()
            }
        };
        let joined = join_rates(
            &[
                ("n1".into(), NodeRates { away: vec![away(7), away(8)], ..NodeRates::default() }),
                ("n2".into(), guest(vec![7], [10.0, f32::NAN, 30.0])),
                ("n3".into(), guest(vec![7, 8], [99.0; 3])),
            ],
            &Owners::default(),
        );
        assert_eq!(joined.homes[0].counted_pids, [7]);
        assert_eq!(joined.homes[0].ends, [EndRate { pid: 7, descriptor: descriptor(0), rate: rate(10.0) }]);
    }
}
