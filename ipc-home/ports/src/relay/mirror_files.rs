//! Keeps the files for other nodes' ports in sync with the [layout](super::layout).
//!
//! A listening socket needs a worker process of its owner, and the owner can stop that process. So each owner's sockets
//! are created by a separate task, and the loop that renames them into place never waits for a worker.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use tokio::task::JoinSet;
use tokio::time::sleep;

use super::layout::{self, PortFile};
use super::mirror::{Mirror, MirrorHandle};
use super::{Relay, RelaySettings, fifos};
use crate::names::{HOME_SYMLINK_NAME, Port, SocketKind};
use crate::publisher::directory;
use crate::unix;
use crate::worker::{Worker, WorkerRequest};

/// The mirror files that exist or are pending. All paths are relative to the ports root.
struct MirrorFiles<'a> {
    relay: &'a Rc<Relay>,
    created: BTreeMap<PathBuf, (PortFile, Option<MirrorHandle>)>,
    /// Time of the last failed attempt to create each file.
    failed_at: HashMap<PathBuf, Instant>,
    /// UIDs of the port owners whose mirrors' listening sockets a background task is still creating.
    pending_owner_uids: HashSet<u32>,
    listener_tasks: JoinSet<(u32, PreparedListeners)>,
}

/// Listening sockets that wait to be renamed to their final path, each with the port that it was created for.
type PreparedListeners = HashMap<PathBuf, (Port, io::Result<PendingListener>)>;

/// A listening socket that does not have its final name yet.
struct PendingListener {
    socket: OwnedFd,
    temp_path: TempPath,
    worker: Rc<Worker>,
}

/// A temporary path that hides a half-initialized file. Dropping it removes the file unless that was renamed.
struct TempPath(PathBuf);

/// Creates and removes mirrors and symlinks whenever the cluster's ports change.
pub(super) async fn sync_loop(relay: &Rc<Relay>) {
    let (created, failed_at, busy_owners, tasks) = Default::default();
    let mut files =
        MirrorFiles { relay, created, failed_at, pending_owner_uids: busy_owners, listener_tasks: tasks };
    let mut finished = None;
    loop {
        let others = std::iter::from_fn(|| files.listener_tasks.try_join_next());
        let mut prepared = PreparedListeners::new();
        for task in finished.into_iter().chain(others) {
            let (uid, listeners) = Result::expect(task, "the task that prepares listeners must not panic");
            files.pending_owner_uids.remove(&uid);
            prepared.extend(listeners);
        }
        files.sync_files(prepared);
        finished = tokio::select! {
            Some(task) = files.listener_tasks.join_next() => Some(task),
            () = relay.nodes.changed.notified() => None,
            () = sleep(CREATE_RETRY_DELAY), if !files.failed_at.is_empty() => None,
        };
    }
}

/// Removes the files of all other nodes, and temporary files left by a killed relay.
pub(super) fn remove_all(root: &Path) -> io::Result<()> {
    let own = root.join(HOME_SYMLINK_NAME).read_link()?;
    for entry in fs::read_dir(root)?.flatten().filter(|entry| entry.file_name() != own) {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            fs::remove_dir_all(entry.path())?;
        } else if entry.file_name().to_string_lossy().starts_with(TEMP_PREFIX) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

impl MirrorFiles<'_> {
    fn sync_files(&mut self, mut prepared: PreparedListeners) {
        let RelaySettings { root, node_id, node_name, .. } = &self.relay.settings;
        let wanted = layout::wanted_files(self.relay.nodes.by_id.borrow().values(), (*node_id, node_name));
        for (path, _) in self.created.extract_if(.., |path, _| !wanted.contains_key(path)) {
            // Remove the file and any parent directories that become empty.
            let _ = fs::remove_file(root.join(&path));
            let _ = path.ancestors().skip(1).try_for_each(|directory| fs::remove_dir(root.join(directory)));
        }
        self.failed_at.retain(|_, at| at.elapsed() < CREATE_RETRY_DELAY);
        let mut to_prepare: HashMap<u32, Vec<(PathBuf, Port)>> = HashMap::new();
        // Create symlinks last, and only once their targets exist, so that a client that finds one reaches a live
        // server.
        let (links, others): (Vec<_>, Vec<_>) =
            wanted.iter().partition(|(_, file)| matches!(file, PortFile::Symlink(_)));
        for (path, file) in others.into_iter().chain(links) {
            let is_pending = |path| wanted.get(path).is_some_and(|file| !self.is_up_to_date(path, file));
            if self.is_up_to_date(path, file)
                || self.failed_at.contains_key(path)
                || matches!(file, PortFile::Symlink(target) if is_pending(target))
            {
                continue;
            }
            let result = match (self.created.get_mut(path), file) {
                (Some((previous, handle)), PortFile::Socket(_, port)) if can_keep_mirror(previous, file) => {
                    set_permissions(&root.join(path), port).map(|()| handle.take())
                }
                (_, PortFile::Socket(home, port)) if is_listener(port) => {
                    let Some((_, listener)) =
                        prepared.remove(path).filter(|(previous, _)| has_same_kind_and_owner(previous, port))
                    else {
                        to_prepare.entry(port.uid).or_default().push((path.clone(), port.clone()));
                        continue;
                    };
                    listener.and_then(|PendingListener { socket, temp_path, worker }| {
                        set_permissions(&temp_path.0, port)?;
                        temp_path.rename_to(&root.join(path))?;
                        Mirror::serve(self.relay, path, (*home, port), socket, worker).map(Some)
                    })
                }
                // The mirror would keep the wrong group, so wait for the name service.
                (_, PortFile::Socket(_, port))
                    if !machine::accounts::is_group_checked(port.uid, port.gid) =>
                {
                    self.failed_at.insert(path.clone(), Instant::now());
                    continue;
                }
                _ => create_file(self.relay, path, file),
            };
            match result {
                Ok(handle) => drop(self.created.insert(path.clone(), (file.clone(), handle))),
                Err(error) => {
                    let message = format!("cannot create the mirror of port {}: {error}", path.display());
                    self.relay.log_event(message);
                    self.failed_at.insert(path.clone(), Instant::now());
                }
            }
        }
        for (uid, ports) in to_prepare {
            if self.pending_owner_uids.insert(uid) {
                let relay = Rc::clone(self.relay);
                self.listener_tasks.spawn_local(async move { (uid, prepare_listeners(&relay, ports).await) });
            }
        }
    }

    fn is_up_to_date(&self, path: &Path, file: &PortFile) -> bool {
        self.created.get(path).is_some_and(|(created, _)| created == file)
    }
}

/// Returns whether an existing mirror can keep serving a changed port. Replacing it would reset the connections in its
/// backlog, and home resolves the name for each connection anyway. Datagram senders, in contrast, stay connected to the
/// previous server.
fn can_keep_mirror(previous: &PortFile, file: &PortFile) -> bool {
    let (PortFile::Socket(previous_home, previous), PortFile::Socket(home, port)) = (previous, file) else {
        return false;
    };
    previous_home == home
        && has_same_kind_and_owner(previous, port)
        && (is_listener(port) || previous.inode == port.inode)
}

fn has_same_kind_and_owner(one: &Port, other: &Port) -> bool {
    (one.kind, one.uid) == (other.kind, other.uid)
}

fn is_listener(port: &Port) -> bool {
    matches!(port.kind, Some(SocketKind::Stream | SocketKind::Seqpacket))
}

async fn prepare_listeners(relay: &Relay, ports: Vec<(PathBuf, Port)>) -> PreparedListeners {
    let mut prepared = PreparedListeners::new();
    for (path, port) in ports {
        let listener = async {
            crate::users::User::new(port.uid, port.gid).load_local_groups().await;
            let (worker, temp_path) = (relay.shared.worker(&Mirror::owner(&port))?, TempPath::new(relay));
            let socket = unix::bind_replacing(port.kind.unwrap_or(SocketKind::Stream), &temp_path.0)?;
            let [] = worker.call(WorkerRequest::Listen, &[&socket]).await?;
            Ok(PendingListener { socket, temp_path, worker })
        };
        prepared.insert(path, (port.clone(), listener.await));
    }
    prepared
}

/// Creates a FIFO mirror, a datagram mirror, a symlink, or an unbound socket file for a port without a server. None of
/// these waits for a port worker.
fn create_file(relay: &Rc<Relay>, name: &Path, file: &PortFile) -> io::Result<Option<MirrorHandle>> {
    let path = relay.settings.root.join(name);
    path.parent().map(directory::create_public_dir).transpose()?;
    match file {
        PortFile::Fifo(home, port) => fifos::start_mirror(relay, name, *home, port).map(Some),
        PortFile::Symlink(target) => {
            let temp_path = TempPath::new(relay);
            symlink(name.iter().skip(1).map(|_| "..").collect::<PathBuf>().join(target), &temp_path.0)?;
            temp_path.rename_to(&path).map(|()| None)
        }
        PortFile::Socket(home, port) if port.kind == Some(SocketKind::Datagram) => {
            let worker = relay.shared.worker(&Mirror::owner(port))?;
            // Bind to the final path directly, because replies carry the name that the socket was bound to.
            let socket = unix::bind_replacing(SocketKind::Datagram, &path)?;
            rustix::net::sockopt::set_socket_passcred(&socket, true)?;
            set_permissions(&path, port)?;
            Mirror::serve(relay, name, (*home, port), socket, worker).map(Some)
        }
        PortFile::Socket(_, dead) => {
            let temp_path = TempPath::new(relay);
            unix::bind_replacing(SocketKind::Stream, &temp_path.0)?;
            set_permissions(&temp_path.0, dead)?;
            temp_path.rename_to(&path).map(|()| None)
        }
    }
}

fn set_permissions(path: &Path, port: &Port) -> io::Result<()> {
    chown(path, Some(port.uid), Some(port.gid))?;
    fs::set_permissions(path, Permissions::from_mode(port.mode & 0o777))
}

impl TempPath {
    fn new(relay: &Relay) -> TempPath {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        TempPath(relay.settings.root.join(format!("{TEMP_PREFIX}{:x}", NEXT.fetch_add(1, Ordering::Relaxed))))
    }

    fn rename_to(self, path: &Path) -> io::Result<()> {
        path.parent().map(directory::create_public_dir).transpose()?;
        fs::rename(&self.0, path)
    }
}

impl Drop for TempPath {
    fn drop(&mut self) {
        // After `rename_to` the temporary path no longer exists, and this fails harmlessly.
        let _ = fs::remove_file(&self.0);
    }
}

const TEMP_PREFIX: &str = ".mirror";
const CREATE_RETRY_DELAY: Duration = Duration::from_secs(1);
