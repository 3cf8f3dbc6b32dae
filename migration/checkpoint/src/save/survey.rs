//! Predicts the obstacles to saving a tree that keeps running.
//!
//! It only reads `/proc` and the kernel's lists of sockets. A duplicate of a descriptor would outlast the program's `close`,
//! and with it a lock, a port or an epoll entry. So it misses the state that only a frozen process reveals.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};

use machine::pid::LocalPid;
use machine::procfs::{self, FdInfo, Process};
use machine::sockets;
use machine::user_files::Credentials;
use machine::user_process::PinnedProcess;

use super::services::Service;
use super::{SaveError, Saves, inspect, memory, notifiers, tree};
use crate::caller::Mounts;

/// A tree that runs.
#[derive(Clone, Copy, Debug)]
pub struct RunningTree<'a> {
    /// Its first process.
    pub program: LocalPid,
    /// The process that would start the helper.
    pub parent: LocalPid,
    /// All its processes.
    pub processes: &'a [Process],
    /// Those that are away, of which only the descriptors are here.
    pub deputies: &'a HashSet<u32>,
    /// Its user.
    pub user: &'a Credentials,
}

impl RunningTree<'_> {
    /// Returns the obstacles of this instant. What disappears during the search is none.
    #[must_use]
    pub fn find_obstacles(&self) -> Vec<String> {
        let mounts = PinnedProcess::open(self.parent).and_then(|parent| Mounts::of(&parent));
        let is_of_homing = |pid| tree::is_helper(pid) || tree::is_restored_init(pid);
        let members = self.processes.iter().filter(|process| !is_of_homing(LocalPid::new(process.pid)));
        let members: Vec<&Process> = members.collect();
        let (descriptors, mut reasons) = (Descriptors::read(&members), Vec::new());
        for process in members {
            let pid = LocalPid::new(process.pid);
            let at_home = mounts.iter().filter(|_| !self.deputies.contains(&process.pid));
            let own = at_home.filter_map(|mounts| self.check_process(process, mounts).err());
            for error in own.chain(descriptors.obstacles_of(process.pid)) {
                if let SaveError::Obstacles(more) = error.in_process(pid) {
                    reasons.extend(more);
                }
            }
        }
        reasons
    }

    fn check_process(&self, process: &Process, mounts: &Mounts) -> Result<(), SaveError> {
        let pid = LocalPid::new(process.pid);
        if let Some(why) = tree::foreign_reason(process, self.user, Saves::Everything) {
            return Err(SaveError::obstacle(why));
        }
        // homing's own tracers let go of it for a checkpoint.
        if process.tracer != 0 && !tree::is_helper(LocalPid::new(process.tracer)) {
            return Err(tree::traced_by(process.tracer));
        }
        inspect::check_process(pid, self.program, mounts)?;
        memory::check_mappings(pid, &procfs::maps_with_flags(pid)?).map(drop)
    }
}

/// The descriptors of a tree, each with the target of its link.
struct Descriptors {
    by_pid: HashMap<u32, Vec<(i32, PathBuf)>>,
    socket_inodes: HashSet<u32>,
    has_terminal_master: bool,
    tcp: Vec<sockets::TcpSocketInfo>,
}

impl Descriptors {
    fn read(processes: &[&Process]) -> Descriptors {
        let list = |pid| {
            procfs::descriptors(pid).filter_map(|(fd, link)| Some((fd, fs::read_link(link).ok()?))).collect()
        };
        let by_pid: HashMap<u32, Vec<(i32, PathBuf)>> =
            processes.iter().map(|process| (process.pid, list(process.pid))).collect();
        let targets = || by_pid.values().flatten().map(|(_, target)| target);
        let socket_inodes: HashSet<u32> = targets().filter_map(|target| socket_inode(target)).collect();
        let has_terminal_master = targets().any(|target| target.ends_with("ptmx"));
        let mut tcp = if socket_inodes.is_empty() { Vec::new() } else { sockets::established_tcp() };
        tcp.retain(|socket| socket_inodes.contains(&socket.inode));
        Descriptors { by_pid, socket_inodes, has_terminal_master, tcp }
    }

    fn obstacles_of(&self, pid: u32) -> impl Iterator<Item = SaveError> {
        self.by_pid.get(&pid).into_iter().flatten().filter_map(move |(fd, target)| {
            let clause = match socket_inode(target) {
                Some(inode) => self.check_socket(&format!("/proc/{pid}/fd/{fd}"), inode)?,
                None if target.as_os_str() == "anon_inode:inotify" => {
                    self.check_watches(pid, *fd)?.to_owned()
                }
                None => self.check_file(target.to_str()?)?.to_owned(),
            };
            Some(SaveError::obstacle(format!("descriptor {fd}: {}, {clause}", target.display())))
        })
    }

    fn check_watches(&self, pid: u32, fd: i32) -> Option<&'static str> {
        let inode = |pid: u32, fd: i32| FdInfo::read(pid, fd).ok()?.value("ino")?.parse::<u64>().ok();
        let open =
            self.by_pid.iter().flat_map(|(pid, table)| table.iter().filter_map(|(fd, _)| inode(*pid, *fd)));
        let (open, info): (HashSet<u64>, _) = (open.collect(), FdInfo::read(pid, fd).ok()?);
        let mut watched = info.lines("inotify wd").filter_map(|line| notifiers::watch_field(line, "ino:"));
        // Linux shows the inode of a descriptor only since 5.14.
        (!open.is_empty() && watched.any(|inode| !open.contains(&inode))).then_some(notifiers::FOREIGN_WATCH)
    }

    fn check_file(&self, name: &str) -> Option<&'static str> {
        if let Some(kind) = name.strip_prefix("anon_inode:") {
            return (!SAVED_ANONYMOUS_FILES.contains(&kind)).then_some("which cannot be saved");
        }
        let device = name.strip_prefix("/dev/")?;
        let is_saved = SAVED_DEVICES.contains(&device)
            || device.starts_with("shm/")
            || self.has_terminal_master && (device == "ptmx" || device.starts_with("pts/"));
        (!is_saved).then_some("which is a terminal outside the tree, a device or another special file")
    }

    fn check_socket(&self, link: &str, inode: u32) -> Option<String> {
        let mut protocol = [0; 32];
        let length = rustix::fs::getxattr(link, "system.sockprotoname", &mut protocol).ok()?;
        let protocol = &protocol[..length];
        if protocol.starts_with(b"TCP") {
            let Some(near) = self.tcp.iter().find(|socket| socket.inode == inode) else {
                return (!is_listed_tcp(inode)).then(|| super::tcp::UNCONNECTED.into());
            };
            let (address, peer) = (near.local_addr, near.remote_addr);
            let is_inside = self
                .tcp
                .iter()
                .any(|far| (far.local_addr.port(), far.remote_addr.port()) == (peer.port(), address.port()));
            return (!is_inside)
                .then(|| format!("a TCP connection from {address} to {peer} that leaves the tree"));
        }
        if !protocol.starts_with(b"UNIX") {
            return Some("which is neither a Unix nor a TCP socket".into());
        }
        let peer = sockets::unix_socket_by_inode(inode)?.peer_inode?;
        if self.socket_inodes.contains(&peer) {
            return None;
        }
        match unix_socket_name(peer).or_else(|| unix_socket_name(inode)) {
            Some(name) if Service::at(Path::new(&name)).is_some() => None,
            Some(name) => Some(format!("a connection through {name} that leaves the tree")),
            None => Some("whose other end is outside the tree".into()),
        }
    }
}

fn socket_inode(target: &Path) -> Option<u32> {
    target.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
}

/// Returns the name of a socket, which an accepted one inherits from its listener.
fn unix_socket_name(inode: u32) -> Option<String> {
    let (table, inode) = (fs::read("/proc/net/unix").ok()?, inode.to_string());
    String::from_utf8_lossy(&table).lines().find_map(|line| {
        let mut words = line.split_whitespace().skip(UNIX_INODE_COLUMN);
        (words.next()? == inode).then(|| words.next().map(str::to_owned))?
    })
}

/// Returns whether a TCP socket listens or has a connection.
fn is_listed_tcp(inode: u32) -> bool {
    let (mut tables, inode) =
        (["/proc/net/tcp", "/proc/net/tcp6"].into_iter().flat_map(fs::read_to_string), inode.to_string());
    tables
        .any(|table| table.lines().any(|line| line.split_whitespace().nth(TCP_INODE_COLUMN) == Some(&inode)))
}

const TCP_INODE_COLUMN: usize = 9;
const UNIX_INODE_COLUMN: usize = 6;

const SAVED_ANONYMOUS_FILES: [&str; 5] = ["[eventfd]", "[eventpoll]", "[signalfd]", "[timerfd]", "[pidfd]"];

const SAVED_DEVICES: [&str; 6] = ["null", "zero", "full", "random", "urandom", "shm"];
