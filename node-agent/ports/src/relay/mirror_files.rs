//! Keeps the files for other nodes' ports in sync with the [layout](super::layout).
//!
//! A listening socket needs a worker process of its owner, and the owner can stop that process. So each owner's sockets
//! are prepared by a separate task, and the loop that installs them never waits for a worker.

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

use super::layout::{self, File};
use super::mirror::{Mirror, Served};
use super::{Relay, Settings, fifos};
use crate::names::{HOME, Kind, Port};
use crate::registrar::directory;
use crate::unix;
use crate::worker::{Errand, Worker};

/// The mirror files that exist or are pending. All paths are relative to the ports root.
struct Files<'a> {
    relay: &'a Rc<Relay>,
    made: BTreeMap<PathBuf, (File, Option<Served>)>,
    /// Time of the last failed attempt to create each file.
    failed: HashMap<PathBuf, Instant>,
    /// The owners for whom a task is preparing listeners.
    preparing: HashSet<u32>,
    tasks: JoinSet<(u32, Prepared)>,
}

/// Prepared listeners, each with the port that it was created for.
type Prepared = HashMap<PathBuf, (Port, io::Result<Listener>)>;

/// A listening socket that does not have its final name yet.
struct Listener {
    socket: OwnedFd,
    draft: Draft,
    worker: Rc<Worker>,
}

/// A temporary path that hides a half-initialized file. Dropping it removes the file unless that was renamed.
struct Draft(PathBuf);

pub(super) async fn keep(relay: &Rc<Relay>) {
    let mut files = Files {
        relay,
        made: BTreeMap::new(),
        failed: HashMap::new(),
        preparing: HashSet::new(),
        tasks: JoinSet::new(),
    };
    let mut finished = None;
    loop {
        let others = std::iter::from_fn(|| files.tasks.try_join_next());
        let mut prepared = Prepared::new();
        for task in finished.into_iter().chain(others) {
            let (uid, listeners) = Result::expect(task, "the task that prepares listeners must not panic");
            files.preparing.remove(&uid);
            prepared.extend(listeners);
        }
        files.update(prepared);
        finished = tokio::select! {
            Some(task) = files.tasks.join_next() => Some(task),
            () = relay.nodes.changed.notified() => None,
            () = sleep(RETRY), if !files.failed.is_empty() => None,
        };
    }
}

/// Removes the files of all other nodes, and temporary files left by a killed relay.
pub(super) fn sweep(root: &Path) -> io::Result<()> {
    let own = root.join(HOME).read_link()?;
    for entry in fs::read_dir(root)?.flatten().filter(|entry| entry.file_name() != own) {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            fs::remove_dir_all(entry.path())?;
        } else if entry.file_name().to_string_lossy().starts_with(DRAFT_PREFIX) {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

impl Files<'_> {
    fn update(&mut self, mut prepared: Prepared) {
        let Settings { root, node_id, node_name, .. } = &self.relay.settings;
        let wanted = layout::of(self.relay.nodes.known.borrow().values(), (*node_id, node_name));
        for (path, _) in self.made.extract_if(.., |path, _| !wanted.contains_key(path)) {
            // Remove the file and any parent directories that become empty.
            let _ = fs::remove_file(root.join(&path));
            let _ = path.ancestors().skip(1).try_for_each(|directory| fs::remove_dir(root.join(directory)));
        }
        self.failed.retain(|_, at| at.elapsed() < RETRY);
        let mut to_prepare: HashMap<u32, Vec<(PathBuf, Port)>> = HashMap::new();
        // Create symlinks last, and only once their targets exist, so that a client that finds one reaches a live
        // server.
        let (links, others): (Vec<_>, Vec<_>) =
            wanted.iter().partition(|(_, file)| matches!(file, File::Link(_)));
        for (path, file) in others.into_iter().chain(links) {
            let is_pending = |path| wanted.get(path).is_some_and(|file| !self.has(path, file));
            if self.has(path, file)
                || self.failed.contains_key(path)
                || matches!(file, File::Link(target) if is_pending(target))
            {
                continue;
            }
            let done = match (self.made.get_mut(path), file) {
                (Some((former, served)), File::Socket(_, port)) if can_stay(former, file) => {
                    set_permissions(&root.join(path), port).map(|()| served.take())
                }
                (_, File::Socket(home, port)) if listens(port) => {
                    let Some((_, listener)) =
                        prepared.remove(path).filter(|(former, _)| is_alike(former, port))
                    else {
                        to_prepare.entry(port.uid).or_default().push((path.clone(), port.clone()));
                        continue;
                    };
                    listener.and_then(|Listener { socket, draft, worker }| {
                        set_permissions(&draft.0, port)?;
                        draft.install(&root.join(path))?;
                        Mirror::serve(self.relay, path, (*home, port), socket, worker).map(Some)
                    })
                }
                _ => make(self.relay, path, file),
            };
            match done {
                Ok(served) => drop(self.made.insert(path.clone(), (file.clone(), served))),
                Err(error) => {
                    self.relay.note(format!("cannot create the mirror of port {}: {error}", path.display()));
                    self.failed.insert(path.clone(), Instant::now());
                }
            }
        }
        for (uid, ports) in to_prepare {
            if self.preparing.insert(uid) {
                let relay = Rc::clone(self.relay);
                self.tasks.spawn_local(async move { (uid, prepare(&relay, ports).await) });
            }
        }
    }

    fn has(&self, path: &Path, file: &File) -> bool {
        self.made.get(path).is_some_and(|(made, _)| made == file)
    }
}

/// Returns whether an existing mirror can keep serving a changed port. Replacing it would reset the connections in its
/// backlog, and home resolves the name for each connection anyway. Datagram senders, in contrast, stay connected to the
/// previous server.
fn can_stay(former: &File, file: &File) -> bool {
    let (File::Socket(former_home, former), File::Socket(home, port)) = (former, file) else { return false };
    former_home == home && is_alike(former, port) && (listens(port) || former.inode == port.inode)
}

fn is_alike(one: &Port, other: &Port) -> bool {
    (one.kind, one.uid) == (other.kind, other.uid)
}

fn listens(port: &Port) -> bool {
    matches!(port.kind, Some(Kind::Stream | Kind::Seqpacket))
}

async fn prepare(relay: &Relay, ports: Vec<(PathBuf, Port)>) -> Prepared {
    let mut prepared = Prepared::new();
    for (path, port) in ports {
        let listener = async {
            let (worker, draft) = (relay.tickets.worker(&Mirror::owner(&port))?, Draft::new(relay));
            let socket = unix::bound(port.kind.unwrap_or(Kind::Stream), &draft.0)?;
            let [] = worker.ask(Errand::Listen, &[&socket]).await?;
            Ok(Listener { socket, draft, worker })
        };
        let listener = listener.await;
        prepared.insert(path, (port, listener));
    }
    prepared
}

/// Creates a file that needs no request to a worker.
fn make(relay: &Rc<Relay>, name: &Path, file: &File) -> io::Result<Option<Served>> {
    let path = relay.settings.root.join(name);
    path.parent().map(directory::make).transpose()?;
    match file {
        File::Fifo(home, port) => fifos::mirror(relay, name, *home, port).map(Some),
        File::Link(target) => {
            let draft = Draft::new(relay);
            symlink(name.iter().skip(1).map(|_| "..").collect::<PathBuf>().join(target), &draft.0)?;
            draft.install(&path).map(|()| None)
        }
        File::Socket(home, port) if port.kind == Some(Kind::Datagram) => {
            let worker = relay.tickets.worker(&Mirror::owner(port))?;
            // Bind to the final path directly, because replies carry the name that the socket was bound to.
            let socket = unix::bound(Kind::Datagram, &path)?;
            rustix::net::sockopt::set_socket_passcred(&socket, true)?;
            set_permissions(&path, port)?;
            Mirror::serve(relay, name, (*home, port), socket, worker).map(Some)
        }
        File::Socket(_, dead) => {
            let draft = Draft::new(relay);
            unix::bound(Kind::Stream, &draft.0)?;
            set_permissions(&draft.0, dead)?;
            draft.install(&path).map(|()| None)
        }
    }
}

fn set_permissions(path: &Path, port: &Port) -> io::Result<()> {
    chown(path, Some(port.uid), Some(port.gid))?;
    fs::set_permissions(path, Permissions::from_mode(port.mode & 0o777))
}

impl Draft {
    fn new(relay: &Relay) -> Draft {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Draft(relay.settings.root.join(format!("{DRAFT_PREFIX}{:x}", NEXT.fetch_add(1, Ordering::Relaxed))))
    }

    fn install(self, path: &Path) -> io::Result<()> {
        path.parent().map(directory::make).transpose()?;
        fs::rename(&self.0, path)
    }
}

impl Drop for Draft {
    fn drop(&mut self) {
        // After `install` the temporary path no longer exists, and this fails harmlessly.
        let _ = fs::remove_file(&self.0);
    }
}

const DRAFT_PREFIX: &str = ".mirror";
const RETRY: Duration = Duration::from_secs(1);
