//! Derives the rate of a connection from the rates that were measured at its ends.

use std::collections::{BTreeSet, HashMap, HashSet};

use protocol::api::Connection;
use protocol::rates::{ClusterRates, EndRate, Rate};

/// The measured rates, indexed by home and inode.
#[derive(Default)]
pub(super) struct RateIndex<'a> {
    measuring_homes: HashSet<&'a str>,
    counted_processes: HashSet<(&'a str, u32)>,
    /// The reads and writes of a process on a pipe or socket, through all its descriptors for it. The last field
    /// of the key is [`is_write_end`](protocol::rates::OpenDescriptor::is_write_end).
    by_process_and_end: HashMap<(&'a str, u32, u64, Option<bool>), Rate>,
    /// The reads and writes of all processes on a Unix socket.
    by_socket: HashMap<(&'a str, u64), Rate>,
    /// The same, by the inode of the socket's peer.
    by_peer_socket: HashMap<(&'a str, u64), Rate>,
    tcp_received: HashMap<(&'a str, u64), Rate>,
}

/// The processes that hold one end of a pipe or connection.
pub(super) struct EndHolders<'a> {
    pub(super) home: &'a str,
    pub(super) inode: u64,
    /// Whether this is the `from` end, which for a pipe is the writing end.
    pub(super) is_from: bool,
    pub(super) pids: &'a BTreeSet<u32>,
}

impl<'a> RateIndex<'a> {
    pub(super) fn new(rates: &'a ClusterRates) -> RateIndex<'a> {
        let mut index = RateIndex::default();
        for rates in &rates.homes {
            let home = rates.home.as_str();
            index.measuring_homes.insert(home);
            index.counted_processes.extend(rates.counted_pids.iter().map(|pid| (home, *pid)));
            index.tcp_received.extend(rates.tcp_received.iter().map(|&(inode, rate)| ((home, inode), rate)));
            for &EndRate { pid, descriptor, rate } in &rates.ends {
                let add = |sum: &mut Rate| *sum = *sum + rate;
                add(index
                    .by_process_and_end
                    .entry((home, pid, descriptor.inode, descriptor.is_write_end))
                    .or_default());
                if let Some(peer) = descriptor.peer_inode {
                    add(index.by_socket.entry((home, descriptor.inode)).or_default());
                    add(index.by_peer_socket.entry((home, peer)).or_default());
                }
            }
        }
        index
    }

    /// Returns whether a guest warden counts the reads and writes of this process.
    pub(super) fn is_counted(&self, home: &str, pid: u32) -> bool {
        self.counted_processes.contains(&(home, pid))
    }

    /// Returns the kernel's bytes per second of a TCP connection, if both its homes measure them.
    pub(super) fn tcp_bytes_per_s(&self, Connection { from, to, inodes, .. }: &Connection) -> Option<f32> {
        let received = |home: &str, inode: u64| {
            let rate = self.tcp_received.get(&(home, inode)).map_or(0.0, |rate| rate.bytes_per_s);
            self.measuring_homes.contains(home).then_some(rate)
        };
        Some(received(&from.home, inodes[0])? + received(&to.home, inodes[1])?)
    }

    /// Returns the rate of a connection to a port, as the wardens of its server and of a client of the same home count
    /// it. Its inode is that of the socket that is connected to the server.
    pub(super) fn port_rate(&self, Connection { from, to, inodes, .. }: &Connection) -> Option<Rate> {
        let socket = (to.home.as_str(), inodes[0]);
        let is_counted = self.is_counted(&to.home, to.pid)
            || from.home == to.home && self.is_counted(&from.home, from.pid);
        let rates =
            [self.by_socket.get(&socket), self.by_peer_socket.get(&socket)].into_iter().flatten().copied();
        rates
            .max_by(|one, other| one.bytes_per_s.total_cmp(&other.bytes_per_s))
            .or(is_counted.then(Rate::default))
    }

    /// Returns the rate between one holder of each end of a pipe or Unix connection, or `None` if neither is counted.
    pub(super) fn pair_rate(&self, from: (u32, &EndHolders<'_>), to: (u32, &EndHolders<'_>)) -> Option<Rate> {
        match (self.end_rate(from.0, from.1), self.end_rate(to.0, to.1)) {
            (None, None) => None,
            (Some(rate), None) => Some(self.uncounted_share(rate, to.1)),
            (None, Some(rate)) => Some(self.uncounted_share(rate, from.1)),
            // All that a process transfers is with its partner, if it has only one.
            (_, Some(rate)) if from.1.pids.len() == 1 => Some(rate),
            (Some(rate), _) if to.1.pids.len() == 1 => Some(rate),
            (Some(one), Some(other)) => Some(if one.bytes_per_s < other.bytes_per_s { one } else { other }),
        }
    }

    fn end_rate(&self, pid: u32, end: &EndHolders<'_>) -> Option<Rate> {
        let find = |is_write_end| self.by_process_and_end.get(&(end.home, pid, end.inode, is_write_end));
        let rate = find(Some(end.is_from)).or_else(|| find(None)).copied().unwrap_or_default();
        self.is_counted(end.home, pid).then_some(rate)
    }

    /// Divides evenly among the uncounted holders of an end what the counted ones leave of `total`.
    fn uncounted_share(&self, total: Rate, end: &EndHolders<'_>) -> Rate {
        let counted: Vec<Rate> = end.pids.iter().filter_map(|pid| self.end_rate(*pid, end)).collect();
        let uncounted = (end.pids.len() - counted.len()).max(1) as f32;
        let counted: Rate = counted.into_iter().sum();
        Rate {
            bytes_per_s: (total.bytes_per_s - counted.bytes_per_s).max(0.0) / uncounted,
            messages_per_s: (total.messages_per_s - counted.messages_per_s).max(0.0) / uncounted,
        }
    }
}
