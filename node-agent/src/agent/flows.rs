//! Finds the managed processes at the two ends of each pipe or connection. All their descriptors are at their homes,
//! which are queried only on demand.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;

use futures::future::join_all;
use machine::proc;
use machine::sockets::{self, Open};
use serde::{Deserialize, Serialize};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use transport::text;
use tui::model::Talker;

use super::protocol::{PeerRequest, PeerResponse};
use super::{Agent, peers};
use crate::api::Connection;

/// One end of a pipe or connection that a process has open.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Held {
    pid: u32,
    command: String,
    end: End,
    inode: u64,
    received_bytes: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
enum End {
    Pipe { inode: u64, writes: bool },
    Unix { near: u32, far: u32 },
    Tcp { near: SocketAddr, far: SocketAddr },
}

impl End {
    fn opposite(self) -> End {
        match self {
            End::Pipe { inode, writes } => End::Pipe { inode, writes: !writes },
            End::Unix { near, far } => End::Unix { near: far, far: near },
            End::Tcp { near, far } => End::Tcp { near: far, far: near },
        }
    }
}

impl Agent {
    /// Returns the open ends of this home's processes and of all their descendants.
    pub(super) fn held_ends(&self) -> impl Future<Output = Vec<Held>> + use<> {
        static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());
        let listed = self.reporter.report.processes.iter().map(|process| process.pid);
        let pids = listed.chain(self.programs.care.pids()).collect();
        async move {
            let _alone = ONE_AT_A_TIME.lock().await;
            spawn_blocking(move || look(pids)).await.unwrap_or_default()
        }
    }

    /// Returns the connections between processes in the whole cluster, omitting nodes that do not reply.
    pub(super) fn connections(&self) -> impl Future<Output = Vec<Connection>> + use<> {
        let list = |response| if let PeerResponse::Ends(ends) = response { Some(ends) } else { None };
        let homes = self.of_each_node((TELLS_ENDS, PeerRequest::Ends), list, self.held_ends());
        async move { pair(&homes.await) }
    }

    /// Returns the inodes of the pipes and sockets that this node's home wardens have open, which include those
    /// offloaded to direct channels.
    pub(super) fn lent_ends(&self) -> impl Future<Output = Vec<u64>> + use<> {
        let wardens: Vec<u32> = self.programs.families.homes().map(|family| family.status.pid).collect();
        let look = || {
            wardens
                .into_iter()
                .flat_map(sockets::open_in)
                .filter_map(|(_, open)| open.inode())
                .take(ENDS_MAX)
                .collect()
        };
        async move { spawn_blocking(look).await.unwrap_or_default() }
    }

    /// Returns the result of `offloaded_ends` for every node that replies.
    pub(super) fn all_lent_ends(&self) -> impl Future<Output = Vec<(String, Vec<u64>)>> + use<> {
        let list = |response| if let PeerResponse::LentEnds(inodes) = response { Some(inodes) } else { None };
        self.of_each_node((TELLS_LENT_ENDS, PeerRequest::LentEnds), list, self.lent_ends())
    }

    /// Collects a list from this node and from every peer that has the given capability, each with the node's name.
    fn of_each_node<T, F: Future<Output = Vec<T>>>(
        &self,
        (fact, request): (&str, PeerRequest),
        list: fn(PeerResponse) -> Option<Vec<T>>,
        own: F,
    ) -> impl Future<Output = Vec<(String, Vec<T>)>> + use<T, F> {
        let others = self.peers.connections().filter(|(id, _)| self.peers.affirms(*id, fact));
        let others: Vec<_> =
            others.map(|(id, line)| (self.peers.name_of(id), line.clone(), request.clone())).collect();
        let me = self.node.me.name.clone();
        async move {
            let asked = others.into_iter().map(|(home, line, request)| async move {
                (home, peers::ask(&line, &request).await.ok().and_then(list).unwrap_or_default())
            });
            let (mut homes, own) = tokio::join!(join_all(asked), own);
            homes.push((me, own));
            homes
        }
    }
}

fn look(mut pids: BTreeSet<u32>) -> Vec<Held> {
    if pids.is_empty() {
        return Vec::new();
    }
    let unix = sockets::all()
        .into_iter()
        .filter_map(|it| Some((it.inode.into(), (End::Unix { near: it.inode, far: it.peer? }, None))));
    let tcp = sockets::tcp()
        .into_iter()
        .map(|it| (it.inode.into(), (End::Tcp { near: it.near, far: it.far }, Some(it.received_bytes))));
    let (sockets, mut processes, mut held) =
        (unix.chain(tcp).collect::<HashMap<u64, _>>(), proc::processes(), Vec::new());
    // Sort by start time, so that parents come before their children.
    processes.sort_by_key(|process| (process.start_ticks, process.pid));
    for process in processes {
        if !pids.contains(&process.pid) && !pids.contains(&process.parent) {
            continue;
        }
        pids.insert(process.pid);
        let ends = sockets::open_in(process.pid).filter_map(|(_, open)| match open {
            Open::Epoll => None,
            Open::Pipe(inode, writes) => Some((End::Pipe { inode, writes }, (inode, None))),
            Open::Socket(inode) => sockets.get(&inode).map(|(end, bytes)| (*end, (inode, *bytes))),
        });
        let ends: BTreeMap<End, _> = ends.collect();
        // Skip pairs of which the process has both ends: it communicates with itself, or created them only for other
        // processes.
        let outward = ends.iter().filter(|(end, _)| !ends.contains_key(&end.opposite()));
        held.extend(outward.map(|(&end, &(inode, received_bytes))| Held {
            pid: process.pid,
            command: process.comm.clone(),
            end,
            inode,
            received_bytes,
        }));
    }
    held.truncate(ENDS_MAX);
    held
}

fn pair(homes: &[(String, Vec<Held>)]) -> Vec<Connection> {
    let mut holders: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (home, held) in
        homes.iter().flat_map(|(home, ends)| ends.iter().take(ENDS_MAX).map(move |held| (home, held)))
    {
        let is_of_one_node = !matches!(held.end, End::Tcp { far, .. } if !far.ip().is_loopback());
        holders.entry((is_of_one_node.then_some(home), held.end)).or_default().push((home, held));
    }
    let pairs =
        holders.iter().filter(|((_, end), _)| *end > end.opposite()).flat_map(|((home, end), these)| {
            let those = holders.get(&(*home, end.opposite())).into_iter().flatten();
            those.flat_map(move |to| these.iter().map(move |from| (*from, *to)))
        });
    let talker = |(home, held): (&String, &Held)| {
        let mut command = held.command.clone();
        text::cut(&mut command, COMMAND_BYTES_MAX);
        Talker { home: home.clone(), pid: held.pid, command, at: home.clone() }
    };
    let connection = |(from, to): ((&String, &Held), (&String, &Held))| {
        let by = match from.1.end {
            End::Pipe { .. } => "pipe",
            End::Unix { .. } => "unix",
            End::Tcp { .. } => "tcp",
        };
        let bytes =
            from.1.received_bytes.zip(to.1.received_bytes).map(|(one, other)| one.saturating_add(other));
        Connection {
            from: talker(from),
            to: talker(to),
            by: by.into(),
            inodes: [from.1.inode, to.1.inode],
            bytes,
        }
    };
    pairs.take(CONNECTIONS_MAX).map(connection).collect()
}

/// Capability of a node that supports the request for its open ends.
pub(super) const TELLS_ENDS: &str = "tells ends";

/// Capability of a node that supports the request for its offloaded ends.
pub(super) const TELLS_LENT_ENDS: &str = "tells lent ends";

// These limits keep a reply within one message.
const ENDS_MAX: usize = 8000;
const CONNECTIONS_MAX: usize = 2500;
const COMMAND_BYTES_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn at_most_2500_connections_are_shown() {
        let shown = |pipes: u64| {
            let end = |pid, inode, writes| Held {
                pid,
                command: "cat".into(),
                end: End::Pipe { inode, writes },
                inode,
                received_bytes: None,
            };
            let ends = (0..pipes).flat_map(|inode| [end(7, inode, true), end(8, inode, false)]);
            pair(&[("n1".into(), ends.collect())]).len()
        };
        assert_eq!([shown(2499), shown(2500), shown(2501)], [2499, 2500, 2500]);
    }
}
