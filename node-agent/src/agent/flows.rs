//! Which programs in homing's care have the two ends of a pipe or a connection. Their descriptors are all at their homes,
//! which are asked only while somebody looks.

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

/// An end that a process has open.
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
    /// Those of this node's processes and of all that they have started.
    pub(super) fn held_ends(&self) -> impl Future<Output = Vec<Held>> + use<> {
        static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());
        let listed = self.reporter.report.processes.iter().map(|process| process.pid);
        let pids = listed.chain(self.programs.care.pids()).collect();
        async move {
            let _alone = ONE_AT_A_TIME.lock().await;
            spawn_blocking(move || look(pids)).await.unwrap_or_default()
        }
    }

    /// Those of the whole cluster, but for nodes that do not answer.
    pub(super) fn connections(&self) -> impl Future<Output = Vec<Connection>> + use<> {
        let others = self.peers.connections().filter(|(id, _)| self.peers.affirms(*id, TELLS_ENDS));
        let others: Vec<_> = others.map(|(id, line)| (self.peers.name_of(id), line.clone())).collect();
        let (me, own) = (self.node.me.name.clone(), self.held_ends());
        async move {
            let asked = others.into_iter().map(|(home, line)| async move {
                let Ok(PeerResponse::Ends(ends)) = peers::ask(&line, &PeerRequest::Ends).await else {
                    return (home, Vec::new());
                };
                (home, ends)
            });
            let (mut homes, own) = tokio::join!(join_all(asked), own);
            homes.push((me, own));
            pair(&homes)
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
    // Parents come before their children.
    processes.sort_by_key(|process| (process.start_ticks, process.pid));
    for process in processes {
        if !pids.contains(&process.pid) && !pids.contains(&process.parent) {
            continue;
        }
        pids.insert(process.pid);
        let ends = sockets::open_in(process.pid).filter_map(|open| match open {
            Open::Pipe(inode, writes) => Some((End::Pipe { inode, writes }, (inode, None))),
            Open::Socket(inode) => sockets.get(&inode).map(|(end, bytes)| (*end, (inode, *bytes))),
        });
        let ends: BTreeMap<End, _> = ends.collect();
        // Who has both ends talks to himself, or has only made them for others.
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

/// The name of a fact: the node knows the question for its ends.
pub(super) const TELLS_ENDS: &str = "tells ends";

// So many fit a message.
const ENDS_MAX: usize = 8000;
const CONNECTIONS_MAX: usize = 2500;
const COMMAND_BYTES_MAX: usize = 32;
