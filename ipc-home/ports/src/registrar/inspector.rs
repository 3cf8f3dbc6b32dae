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

use machine::user_files::Handle;

use super::tree::PortTree;
use crate::names::{Name, SocketKind};
use crate::unix;

/// The socket or the FIFO behind a name.
#[derive(Clone, Debug)]
pub(crate) struct ProbedFile {
    /// The socket type, or `None` if no server is listening.
    pub(crate) kind: Option<SocketKind>,
    pub(crate) file: Metadata,
}

/// Probes the files of ports. It caches the targets of symlinks from one scan to the next.
#[derive(Debug, Default)]
pub(crate) struct PortProber {
    users: HashMap<u32, UserSymlinks>,
    has_run: bool,
}

#[derive(Debug, Default)]
struct UserSymlinks {
    /// Result of the last thread that finished.
    found: HashMap<Name, ProbedFile>,
    /// The thread that is still running, with its start time.
    running: Option<(Receiver<HashMap<Name, ProbedFile>>, Instant)>,
}

impl PortProber {
    /// Returns the names below `node_dir` that are ports. Waits at most `symlink_timeout` for symlinks, or
    /// [`STALL_TIMEOUT`] the first time, when there is no previous state.
    pub(crate) fn inspect(
        &mut self,
        node_dir: &Path,
        names: Vec<Name>,
        symlink_timeout: Duration,
    ) -> BTreeMap<Name, ProbedFile> {
        let Ok(tree) = PortTree::open(node_dir) else { return BTreeMap::new() };
        let (mut ports, mut links) = (BTreeMap::new(), HashMap::<u32, Vec<Name>>::new());
        for name in names {
            if let Some(found) = probe(|| tree.open_port_nofollow(&name)) {
                ports.insert(name, found);
            } else if let Some(uid) = symlink_user(&tree, &name) {
                links.entry(uid).or_default().push(name);
            }
        }
        self.users.values_mut().for_each(|user| user.await_result(Instant::now()));
        self.users.retain(|uid, user| links.contains_key(uid) || user.running.is_some());
        let start = |uid: &u32| self.users.entry(*uid).or_default().start(node_dir, &links[uid]);
        let started: Vec<u32> = links.keys().copied().filter(start).collect();
        let has_run = std::mem::replace(&mut self.has_run, true);
        let deadline = Instant::now() + if has_run { symlink_timeout } else { STALL_TIMEOUT };
        for (uid, names) in links {
            let user = self.users.entry(uid).or_default();
            if started.contains(&uid) {
                user.await_result(deadline);
            }
            let with_result = |name: Name| user.found.get(&name).cloned().map(|found| (name, found));
            ports.extend(names.into_iter().filter_map(with_result));
        }
        ports
    }

    /// Returns the users who have a symlink whose resolution has stalled.
    pub(super) fn stalled_users(&self) -> impl Iterator<Item = u32> {
        let running = self.users.iter().filter_map(|(uid, user)| Some((*uid, user.running.as_ref()?.1)));
        running.filter(|(_, started_at)| started_at.elapsed() >= STALL_TIMEOUT).map(|(uid, _)| uid)
    }
}

impl UserSymlinks {
    /// Starts a thread that resolves `names`. Returns false if the previous one is still running or none can be
    /// started.
    fn start(&mut self, node_dir: &Path, names: &[Name]) -> bool {
        if self.running.is_some() {
            return false;
        }
        let ((done, result), node_dir, names) = (mpsc::channel(), node_dir.to_owned(), names.to_vec());
        // The receiver is gone only when the process ends.
        let resolve = move || drop(done.send(follow_symlinks(&node_dir, names)));
        let thread = thread::Builder::new().name("links".into()).spawn(resolve);
        self.running = thread.ok().map(|_| (result, Instant::now()));
        self.running.is_some()
    }

    fn await_result(&mut self, deadline: Instant) {
        let Some((result, _)) = &self.running else { return };
        match result.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(found) => (self.found, self.running) = (found, None),
            Err(RecvTimeoutError::Disconnected) => self.running = None,
            Err(RecvTimeoutError::Timeout) => {}
        }
    }
}

/// Returns the owner of a symlink's directory or, if that is root, of the symlink. Returns `None` for other file types.
fn symlink_user(tree: &PortTree, name: &Name) -> Option<u32> {
    let link = tree.metadata(name).filter(Metadata::is_symlink)?;
    Some(Some(tree.metadata(&name.first_component())?.uid()).filter(|uid| *uid != 0).unwrap_or(link.uid()))
}

fn follow_symlinks(node_dir: &Path, names: Vec<Name>) -> HashMap<Name, ProbedFile> {
    let Ok(mut tree) = PortTree::open(node_dir) else { return HashMap::new() };
    names.into_iter().filter_map(|name| probe(|| tree.open_port(&name)).map(|found| (name, found))).collect()
}

fn probe(mut open: impl FnMut() -> Option<Handle>) -> Option<ProbedFile> {
    let mut file = open()?;
    let mut kind = unix::probe(&file.path());
    // A server that has just renamed a new socket over its old one is not dead.
    for _ in 0..REPROBES_MAX {
        if kind.is_some() {
            break;
        }
        let current = open()?;
        if current.is_same_file(&file) {
            break;
        }
        (kind, file) = (unix::probe(&current.path()), current);
    }
    Some(ProbedFile { kind, file: file.metadata().clone() })
}

/// Bounds the time that a scan spends on a name that changes all the time.
const REPROBES_MAX: usize = 3;

const STALL_TIMEOUT: Duration = Duration::from_secs(2);
