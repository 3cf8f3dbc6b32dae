//! Resolves port names to sockets and FIFOs, without blocking on the file systems that symlinks lead to.
//!
//! Each user's symlinks are followed on a separate thread. While that thread is overdue, the user's symlinks keep their
//! previous state, and no further thread is started.

use std::collections::{BTreeMap, HashMap};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use machine::user_files::PathFd;

use super::tree::PortTree;
use crate::names::{PortName, SocketKind};
use crate::unix;

/// The socket or FIFO that a port name resolves to.
#[derive(Clone, Debug)]
pub(crate) struct ProbedPortFile {
    /// The socket type, or `None` if no server is listening.
    pub(crate) socket_kind: Option<SocketKind>,
    pub(crate) metadata: Metadata,
}

/// Finds out which names are sockets or FIFOs, and whether a server is listening. It caches the targets of symlinks
/// from one scan to the next.
#[derive(Debug, Default)]
pub(crate) struct PortProber {
    symlinks: HashMap<u32, UserSymlinks>,
    has_scanned: bool,
}

/// The state of resolving one user's symlinks.
#[derive(Debug, Default)]
struct UserSymlinks {
    /// The targets of the user's symlinks, as the last finished thread resolved them.
    targets: HashMap<PortName, ProbedPortFile>,
    /// The result channel and start time of the thread that is resolving the user's symlinks, if one is running.
    resolver: Option<(Receiver<HashMap<PortName, ProbedPortFile>>, Instant)>,
}

impl PortProber {
    /// Returns those of `names` below `node_dir` that are sockets or FIFOs. Waits at most `symlink_timeout` for
    /// symlinks to resolve, or [`SYMLINK_STALL_TIMEOUT`] in the first scan, when no targets are cached.
    pub(crate) fn probe_names(
        &mut self,
        node_dir: &Path,
        names: Vec<PortName>,
        symlink_timeout: Duration,
    ) -> BTreeMap<PortName, ProbedPortFile> {
        let Ok(tree) = PortTree::open(node_dir) else { return BTreeMap::new() };
        let (mut ports, mut links) = (BTreeMap::new(), HashMap::<u32, Vec<PortName>>::new());
        for name in names {
            if let Some(resolved) = probe_file(|| tree.open_port_nofollow(&name)) {
                ports.insert(name, resolved);
            } else if let Some(uid) = symlink_quota_uid(&tree, &name) {
                links.entry(uid).or_default().push(name);
            }
        }
        self.symlinks.values_mut().for_each(|user| user.join_resolver(Instant::now()));
        self.symlinks.retain(|uid, user| links.contains_key(uid) || user.resolver.is_some());
        let start = |uid: &u32| self.symlinks.entry(*uid).or_default().spawn_resolver(node_dir, &links[uid]);
        let started: Vec<u32> = links.keys().copied().filter(start).collect();
        let has_scanned = std::mem::replace(&mut self.has_scanned, true);
        let deadline = Instant::now() + if has_scanned { symlink_timeout } else { SYMLINK_STALL_TIMEOUT };
        for (uid, names) in links {
            let user = self.symlinks.entry(uid).or_default();
            if started.contains(&uid) {
                user.join_resolver(deadline);
            }
            let with_result = |name: PortName| user.targets.get(&name).cloned().map(|file| (name, file));
            ports.extend(names.into_iter().filter_map(with_result));
        }
        ports
    }

    /// Returns the users who have a symlink whose resolution has stalled.
    pub(super) fn stalled_symlink_uids(&self) -> impl Iterator<Item = u32> {
        let running = self.symlinks.iter().filter_map(|(uid, user)| Some((*uid, user.resolver.as_ref()?.1)));
        running.filter(|(_, started_at)| started_at.elapsed() >= SYMLINK_STALL_TIMEOUT).map(|(uid, _)| uid)
    }
}

impl UserSymlinks {
    /// Starts a thread that resolves `names`. Returns false if the previous one is still running or none can be
    /// started.
    fn spawn_resolver(&mut self, node_dir: &Path, names: &[PortName]) -> bool {
        if self.resolver.is_some() {
            return false;
        }
        let ((done, result), node_dir, names) = (mpsc::channel(), node_dir.to_owned(), names.to_vec());
        // The receiver is gone only when the process ends.
        let resolve = move || drop(done.send(follow_symlinks(&node_dir, names)));
        let thread = thread::Builder::new().name("links".into()).spawn(resolve);
        self.resolver = thread.ok().map(|_| (result, Instant::now()));
        self.resolver.is_some()
    }

    fn join_resolver(&mut self, deadline: Instant) {
        let Some((result, _)) = &self.resolver else { return };
        match result.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(resolved) => (self.targets, self.resolver) = (resolved, None),
            Err(RecvTimeoutError::Disconnected) => self.resolver = None,
            Err(RecvTimeoutError::Timeout) => {}
        }
    }
}

/// Returns the user whom a symlink is charged to: the owner of its top-level directory or, if that is root, of the
/// symlink. Returns `None` for other file types.
fn symlink_quota_uid(tree: &PortTree, name: &PortName) -> Option<u32> {
    let link = tree.metadata(name).filter(Metadata::is_symlink)?;
    Some(Some(tree.metadata(&name.first_component())?.uid()).filter(|uid| *uid != 0).unwrap_or(link.uid()))
}

fn follow_symlinks(node_dir: &Path, names: Vec<PortName>) -> HashMap<PortName, ProbedPortFile> {
    let Ok(mut tree) = PortTree::open(node_dir) else { return HashMap::new() };
    let resolve = |name| probe_file(|| tree.open_port(&name)).map(|file| (name, file));
    names.into_iter().filter_map(resolve).collect()
}

fn probe_file(mut open: impl FnMut() -> Option<PathFd>) -> Option<ProbedPortFile> {
    let mut file = open()?;
    let mut kind = unix::probe_socket_kind(&file.proc_fd_path());
    // A server that has just renamed a new socket over its old one is not dead.
    for _ in 0..PROBE_RETRIES_MAX {
        if kind.is_some() {
            break;
        }
        let current = open()?;
        if current.is_same_file(&file) {
            break;
        }
        (kind, file) = (unix::probe_socket_kind(&current.proc_fd_path()), current);
    }
    Some(ProbedPortFile { socket_kind: kind, metadata: file.metadata().clone() })
}

/// Maximum number of times that a socket is probed again because its file was replaced meanwhile.
const PROBE_RETRIES_MAX: usize = 3;

/// A symlink that takes this long to resolve is reported as leading to a file system that hangs.
const SYMLINK_STALL_TIMEOUT: Duration = Duration::from_secs(2);
