//! Builds the list of this node's ports from the files in its directory.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{MetadataExt, lchown, symlink};
use std::path::Path;
use std::time::Duration;

use machine::procfs;
use machine::sockets;

use super::directory::user_dir;
use super::prober::{PortProber, ProbedPortFile};
use super::quota::{DIRECTORY_PORTS_MAX, LimitExceeded, PortCandidate, truncate_fairly};
use super::tree::{PortTree, may_be_port};
use crate::names::{PORTS_MAX, Port, PortName};

/// Finds the ports below `node_dir`, and adds its directories to the inotify instance `watcher`. `listed` is the result
/// of the previous scan. Returns the ports, sorted by name, and the limits that were exceeded.
pub(super) fn scan_ports(
    node_dir: &Path,
    watcher: Option<&OwnedFd>,
    listed: &[Port],
    prober: &mut PortProber,
) -> (Vec<Port>, BTreeSet<LimitExceeded>) {
    let Ok(tree) = PortTree::open(node_dir) else { return Default::default() };
    let mut by_directory: BTreeMap<PortName, BTreeSet<&PortName>> =
        tree.top_level_names(watcher).into_iter().map(|name| (name, BTreeSet::new())).collect();
    for port in listed {
        by_directory.entry(port.name.first_component()).or_default().insert(&port.name);
    }
    let (mut candidates, mut exceeded_limits) = (Vec::new(), BTreeSet::new());
    for (directory, listed) in &by_directory {
        candidates.extend(find_candidates(&tree, directory, listed, watcher, &mut exceeded_limits));
    }
    let over_limit = truncate_fairly(&mut candidates, PORTS_MAX);
    exceeded_limits.extend(over_limit.into_iter().map(LimitExceeded::PortsOnNode));

    let names = candidates.into_iter().map(|candidate| candidate.name).collect();
    let files = prober.probe_names(node_dir, names, SYMLINK_RESOLVE_TIMEOUT);
    let busy_files = LazyCell::new(sockets_with_backlog);
    let to_port = |(name, ProbedPortFile { socket_kind: kind, metadata: file })| {
        let is_busy = busy_files.contains(&sockets::SocketFileId::new(file.dev(), file.ino()));
        let mode = file.mode() & (0o777 | libc::S_IFIFO);
        Port { name, kind, inode: file.ino(), uid: file.uid(), gid: file.gid(), mode, has_backlog: is_busy }
    };
    let ports: Vec<Port> = files.into_iter().map(to_port).collect();
    exceeded_limits.extend(prober.stalled_symlink_uids().map(LimitExceeded::SymlinkTimeout));
    update_pid_symlinks(node_dir, &tree, by_directory.keys(), &ports);
    (ports, exceeded_limits)
}

/// Returns the files that may be ports in one top-level entry of the ports directory, up to the limit for a directory.
fn find_candidates(
    tree: &PortTree,
    directory: &PortName,
    listed: &BTreeSet<&PortName>,
    watcher: Option<&OwnedFd>,
    exceeded_limits: &mut BTreeSet<LimitExceeded>,
) -> Vec<PortCandidate> {
    let Some(owner) = tree.metadata(directory).map(|file| file.uid()) else { return Vec::new() };
    let mut walk = tree.walk(directory, watcher);
    if walk.is_truncated {
        exceeded_limits.insert(LimitExceeded::FilesInDirectory(directory.clone()));
    }
    // The walk may have stopped early, and readdir(3) may skip a name that is being replaced.
    for &name in listed {
        if !walk.entries.contains_key(name)
            && let Some(entry) = tree.metadata(name).filter(may_be_port)
        {
            walk.entries.insert(name.clone(), entry);
        }
    }
    let candidate = |(name, entry): (PortName, fs::Metadata)| PortCandidate {
        // A hard link to another user's file must not use up that user's quota.
        uid: if owner == 0 { entry.uid() } else { owner },
        is_published: listed.contains(&name),
        inode: entry.ino(),
        name,
    };
    let mut candidates = walk.entries.into_iter().map(candidate).collect();
    if !truncate_fairly(&mut candidates, DIRECTORY_PORTS_MAX).is_empty() {
        exceeded_limits.insert(LimitExceeded::PortsInDirectory(directory.clone()));
    }
    candidates
}

/// Returns the socket files of this node's listeners that have connections waiting in their backlog.
fn sockets_with_backlog() -> Vec<sockets::SocketFileId> {
    let busy = sockets::unix_sockets().into_iter().filter(|socket| socket.backlog > Some(0));
    busy.filter_map(|socket| socket.file).collect()
}

/// Maintains the symlinks `PID` to `USER/PID`, by which a process's own port (its mailbox) is found. Each exists as
/// long as its target is a port and the process belongs to the user.
fn update_pid_symlinks<'a>(
    node_dir: &Path,
    tree: &PortTree,
    top_level: impl Iterator<Item = &'a PortName>,
    ports: &[Port],
) {
    let mut missing: BTreeMap<u32, &Port> =
        ports.iter().filter_map(|port| Some((pid_of_mailbox(port)?, port))).collect();
    for name in top_level {
        let (Some(pid), path) = (parse_pid_name(name), node_dir.join(name.path())) else { continue };
        let Some(link) = tree.metadata(name).filter(fs::Metadata::is_symlink) else { continue };
        let is_stale = match link.uid() {
            // A root-owned link is a service with a numeric name, unless the agent exited before it could chown the
            // link.
            0 => !path.exists(),
            uid => missing.get(&pid).is_none_or(|port| port.uid != uid),
        };
        if is_stale {
            // If this fails, the next scan tries again.
            let _ = fs::remove_file(path);
        } else {
            missing.remove(&pid);
        }
    }
    for (pid, port) in missing.into_iter().filter(|(_, port)| port.kind.is_some()) {
        let link = node_dir.join(pid.to_string());
        // This fails if a service already has that name.
        let _ = symlink(port.name.path(), &link).and_then(|()| lchown(&link, Some(port.uid), None));
    }
}

/// Returns the PID if this port is a process's mailbox: a socket named `USER/PID`, where the process belongs to the
/// user.
fn pid_of_mailbox(port: &Port) -> Option<u32> {
    let pid = parse_pid_name(&port.name).filter(|_| port.uid != 0 && !port.is_fifo())?;
    let is_mailbox = port.name.path() == user_dir(port.uid).join(pid.to_string())
        && procfs::process(pid).is_some_and(|process| process.belongs_to(port.uid));
    is_mailbox.then_some(pid)
}

fn parse_pid_name(name: &PortName) -> Option<u32> {
    name.path().file_name()?.to_str()?.parse().ok()
}

/// How long a scan waits for symlinks to resolve. A later result goes into the next scan.
const SYMLINK_RESOLVE_TIMEOUT: Duration = Duration::from_millis(100);
