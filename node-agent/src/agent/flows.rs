//! Finds the managed processes at the two ends of each pipe or connection. All their descriptors are at their homes,
//! which are queried only on demand.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use futures::future::join_all;
use machine::procfs;
use machine::sockets::{self, FdTarget};
use protocol::api::Connection;
use protocol::peer::{EndId, OpenEnd, PeerRequest, PeerResponse};
use protocol::view::ConversationEnd;
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use transport::text;

use super::{Agent, peers};

impl Agent {
    /// Returns the pipe and socket ends that this home's processes and all their descendants have open.
    pub(super) fn open_ends(&self) -> impl Future<Output = Vec<OpenEnd>> + use<> {
        static OPEN_ENDS_SCAN_LOCK: Mutex<()> = Mutex::const_new(());
        let listed = self.reporter.report.processes.iter().map(|process| process.pid);
        let pids = listed.chain(self.programs.managed.pids()).collect();
        async move {
            let _guard = OPEN_ENDS_SCAN_LOCK.lock().await;
            spawn_blocking(move || scan_open_ends(pids)).await.unwrap_or_default()
        }
    }

    /// Returns the connections between processes in the whole cluster, omitting nodes that do not reply.
    pub(super) fn connections(&self) -> impl Future<Output = Vec<Connection>> + use<> {
        let extract = |response| if let PeerResponse::OpenEnds(ends) = response { Some(ends) } else { None };
        let homes =
            self.collect_from_nodes((CAPABILITY_OPEN_ENDS, PeerRequest::OpenEnds), extract, self.open_ends());
        async move { pair_ends(&homes.await) }
    }

    /// Returns the inodes of the pipes and sockets that this node's home wardens have open, which include those
    /// offloaded to direct channels.
    pub(super) fn offloaded_ends(&self) -> impl Future<Output = Vec<u64>> + use<> {
        let wardens: Vec<u32> =
            self.programs.families.away_or_moving().map(|family| family.status.pid).collect();
        let scan = || {
            let targets = wardens.into_iter().flat_map(sockets::fd_targets);
            targets.filter_map(|(_, target)| target.inode()).take(OPEN_ENDS_MAX).collect()
        };
        async move { spawn_blocking(scan).await.unwrap_or_default() }
    }

    /// Returns, for every node that replies, the inodes of the pipes and sockets that its home wardens have open.
    pub(super) fn all_offloaded_ends(&self) -> impl Future<Output = Vec<(String, Vec<u64>)>> + use<> {
        let extract =
            |response| if let PeerResponse::OffloadedEnds(inodes) = response { Some(inodes) } else { None };
        let request = (CAPABILITY_OFFLOADED_ENDS, PeerRequest::OffloadedEnds);
        self.collect_from_nodes(request, extract, self.offloaded_ends())
    }

    /// Collects a list from this node and from every peer that has the given capability, each with the node's name.
    fn collect_from_nodes<T, F: Future<Output = Vec<T>>>(
        &self,
        (capability, request): (&str, PeerRequest),
        extract: fn(PeerResponse) -> Option<Vec<T>>,
        own: F,
    ) -> impl Future<Output = Vec<(String, Vec<T>)>> + use<T, F> {
        let others = self.peers.connections().filter(|(id, _)| self.peers.supports(*id, capability));
        let others: Vec<_> = others
            .map(|(id, connection)| (self.peers.name_of(id), connection.clone(), request.clone()))
            .collect();
        let me = self.node.me.name.clone();
        async move {
            let requests = others.into_iter().map(|(home, connection, request)| async move {
                let response = peers::send_request(&connection, &request).await;
                (home, response.ok().and_then(extract).unwrap_or_default())
            });
            let (mut homes, own) = tokio::join!(join_all(requests), own);
            homes.push((me, own));
            homes
        }
    }
}

fn scan_open_ends(mut pids: BTreeSet<u32>) -> Vec<OpenEnd> {
    if pids.is_empty() {
        return Vec::new();
    }
    let unix = sockets::unix_sockets().into_iter().filter_map(|socket| {
        Some((socket.inode.into(), (EndId::Unix { local: socket.inode, remote: socket.peer_inode? }, None)))
    });
    let tcp = sockets::established_tcp().into_iter().map(|socket| {
        let end = EndId::Tcp { local: socket.local_addr, remote: socket.remote_addr };
        (socket.inode.into(), (end, Some(socket.received_bytes)))
    });
    let sockets: HashMap<u64, _> = unix.chain(tcp).collect();
    let (mut processes, mut open_ends) = (procfs::processes(), Vec::new());
    // Sort by start time, so that parents come before their children.
    processes.sort_by_key(|process| (process.start_ticks, process.pid));
    for process in processes {
        if !pids.contains(&process.pid) && !pids.contains(&process.parent) {
            continue;
        }
        pids.insert(process.pid);
        let ends = sockets::fd_targets(process.pid).filter_map(|(_, open)| match open {
            FdTarget::Epoll => None,
            FdTarget::Pipe(inode, writes) => Some((EndId::Pipe { inode, writes }, (inode, None))),
            FdTarget::Socket(inode) => sockets.get(&inode).map(|(end, bytes)| (*end, (inode, *bytes))),
        });
        let ends: BTreeMap<EndId, _> = ends.collect();
        // Skip pairs of which the process has both ends: it communicates with itself, or created them only for other
        // processes.
        let outward = ends.iter().filter(|(end, _)| !ends.contains_key(&end.opposite()));
        open_ends.extend(outward.map(|(&end, &(inode, received_bytes))| OpenEnd {
            pid: process.pid,
            command: process.comm.clone(),
            end,
            inode,
            received_bytes,
        }));
    }
    open_ends.truncate(OPEN_ENDS_MAX);
    open_ends
}

fn pair_ends(homes: &[(String, Vec<OpenEnd>)]) -> Vec<Connection> {
    let mut holders: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (home, ends) in homes {
        for holder in ends.iter().take(OPEN_ENDS_MAX) {
            let is_node_local =
                !matches!(holder.end, EndId::Tcp { remote, .. } if !remote.ip().is_loopback());
            holders.entry((is_node_local.then_some(home), holder.end)).or_default().push((home, holder));
        }
    }
    let one_end_of_each = holders.iter().filter(|((_, end), _)| *end > end.opposite());
    let pairs = one_end_of_each.flat_map(|((home, end), holders_here)| {
        let opposite_holders = holders.get(&(*home, end.opposite())).into_iter().flatten();
        opposite_holders.flat_map(move |to| holders_here.iter().map(move |from| (*from, *to)))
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
    pairs.take(LISTED_CONNECTIONS_MAX).map(connection).collect()
}

/// Name of the capability with which a node advertises that it can list the pipe and socket ends of its processes.
pub(super) const CAPABILITY_OPEN_ENDS: &str = "tells ends";

/// Name of the capability with which a node advertises that it can list the pipe and socket ends that it has offloaded
/// to direct channels.
pub(super) const CAPABILITY_OFFLOADED_ENDS: &str = "tells lent ends";

// These limits keep a reply within one message.
const OPEN_ENDS_MAX: usize = 5000;
const LISTED_CONNECTIONS_MAX: usize = 2500;
const COMMAND_BYTES_MAX: usize = 32;

#[cfg(test)]
mod tests {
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
            pair_ends(&[("n1".into(), ends.collect())]).len()
        };
        assert_eq!([shown(2499), shown(2500), shown(2501)], [2499, 2500, 2500]);
    }
}
