//! The ports of other homes on this node: their files are kept as the layout says, and whoever connects is sent on.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{PermissionsExt, chown, symlink};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use migration::sys::readiness;
use rustix::net::{SocketFlags, accept_with};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::oneshot;
use tokio::task::spawn_local;
use tokio::time::{sleep, timeout};
use transport::NodeId;

use super::junction::{Junction, Role};
use super::layout::{self, File};
use super::line::Line;
use super::protocol::Opening;
use super::ticket::Ticket;
use super::{Relay, Settings, datagrams, fifos};
use crate::end::{End, Shape};
use crate::names::{HOME, Kind, Port};
use crate::registrar::directory;
use crate::unix;
use crate::users::{Party, User};
use crate::worker::{Errand, Worker};

/// A socket that stands for a port of another home.
pub(super) struct Mirror {
    pub(super) relay: Rc<Relay>,
    pub(super) socket: AsyncFd<OwnedFd>,
    pub(super) port: Port,
    /// `HOME/NAME`.
    pub(super) name: String,
    home: NodeId,
    owner: User,
    /// The process that clients see at the other end.
    _listener: Rc<Worker>,
}

/// Dropped, it ends the task that serves a mirror.
pub(super) type Served = oneshot::Sender<()>;

pub(super) async fn keep(relay: &Rc<Relay>) {
    let Settings { root, node_id, node_name, .. } = &relay.settings;
    let mut made: BTreeMap<PathBuf, (File, Option<Served>)> = BTreeMap::new();
    loop {
        let wanted = layout::of(relay.nodes.known.borrow().values(), (*node_id, node_name));
        for (path, _) in made.extract_if(.., |path, _| !wanted.contains_key(path)) {
            // Directories that have other files stay.
            let _ = fs::remove_file(root.join(&path));
            let _ = path.ancestors().skip(1).try_for_each(|directory| fs::remove_dir(root.join(directory)));
        }
        let mut patience = Duration::MAX;
        // Whoever finds a link finds its server alive.
        let (links, others): (Vec<_>, Vec<_>) =
            wanted.into_iter().partition(|(_, file)| matches!(file, File::Link(_)));
        for (path, file) in others.into_iter().chain(links) {
            let done = match (made.get_mut(&path), &file) {
                (Some((former, _)), _) if *former == file => continue,
                (Some((File::Socket(former_home, former), served)), File::Socket(home, port))
                    if (*former_home, former.inode, former.kind, former.uid)
                        == (*home, port.inode, port.kind, port.uid) =>
                {
                    permit(&root.join(&path), port).map(|()| served.take())
                }
                _ => make(relay, &path, &file).await,
            };
            match done {
                Ok(served) => drop(made.insert(path, (file, served))),
                Err(error) => {
                    relay.note(format!("port {} is missing here: {error}", path.display()));
                    patience = RETRY;
                }
            }
        }
        // Either is a reason to look again.
        let _ = timeout(patience, relay.nodes.changed.notified()).await;
    }
}

/// Removes the files of all other homes.
pub(super) fn sweep(root: &Path) -> io::Result<()> {
    let own = root.join(HOME).read_link()?;
    let others = fs::read_dir(root)?.flatten().filter(|entry| entry.file_name() != own);
    others
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .try_for_each(|entry| fs::remove_dir_all(entry.path()))
}

/// The file is made under another name, so that nobody finds it half done.
async fn make(relay: &Rc<Relay>, name: &Path, file: &File) -> io::Result<Option<Served>> {
    let (path, draft) = (relay.settings.root.join(name), relay.settings.root.join(".mirror"));
    path.parent().map(directory::make).transpose()?;
    // One is there only after a failure.
    let _ = fs::remove_file(&draft);
    let (home, port) = match file {
        File::Socket(home, port) => (*home, port.clone()),
        File::Fifo(home, port) => return fifos::mirror(relay, name, *home, port).map(Some),
        File::Link(target) => {
            symlink(name.iter().skip(1).map(|_| "..").collect::<PathBuf>().join(target), &draft)?;
            return fs::rename(draft, path).map(|()| None);
        }
    };
    let owner = User { uid: port.uid, gid: port.gid, groups: Vec::new() }.here();
    let worker = relay.tickets.worker(&owner)?;
    // Replies come from the name that it was bound to.
    let draft = if port.kind == Some(Kind::Datagram) { path.clone() } else { draft };
    let socket = unix::bound(port.kind.unwrap_or(Kind::Stream), &draft)?;
    match port.kind {
        Some(Kind::Datagram) => rustix::net::sockopt::set_socket_passcred(&socket, true)?,
        Some(_) => worker.ask(Errand::Listen, &[&socket]).await.map(|[]| ())?,
        None => {}
    }
    permit(&draft, &port)?;
    fs::rename(draft, path)?;
    let Some(kind) = port.kind else { return Ok(None) };
    let (socket, name) = (readiness::readable(socket)?, name.display().to_string());
    let mirror =
        Rc::new(Mirror { relay: Rc::clone(relay), socket, port, name, home, owner, _listener: worker });
    let (served, ended) = oneshot::channel();
    spawn_local(async move {
        tokio::select! {
            biased;
            () = datagrams::serve(&mirror), if kind == Kind::Datagram => {}
            () = mirror.accept_all(kind), if kind != Kind::Datagram => {}
            _ = ended => {}
        }
    });
    Ok(Some(served))
}

fn permit(path: &Path, port: &Port) -> io::Result<()> {
    chown(path, Some(port.uid), Some(port.gid))?;
    fs::set_permissions(path, Permissions::from_mode(port.mode & 0o777))
}

impl Mirror {
    async fn accept_all(self: &Rc<Mirror>, kind: Kind) {
        loop {
            let accepted = self
                .socket
                .async_io(Interest::READABLE, |socket| Ok(accept_with(socket, SocketFlags::CLOEXEC)?));
            match accepted.await {
                Ok(connection) => {
                    let mirror = Rc::clone(self);
                    spawn_local(async move {
                        mirror
                            .send_on(connection, kind)
                            .await
                            .unwrap_or_else(|error| mirror.relay.complain(&mirror.name, &error));
                    });
                }
                Err(error) => {
                    self.relay.complain(&self.name, &error);
                    sleep(RETRY).await;
                }
            }
        }
    }

    async fn send_on(&self, connection: OwnedFd, kind: Kind) -> io::Result<()> {
        let client = Party::behind(&connection, &self.relay.settings.node_name)?;
        let (line, ticket) = self.open(client, kind, false).await?;
        Junction::start(Rc::new(End::new(connection, Shape::Socket(kind))?), line, ticket, Role::CLIENT);
        Ok(())
    }

    pub(super) async fn open(
        &self,
        client: Party,
        kind: Kind,
        has_address: bool,
    ) -> io::Result<(Line, Ticket)> {
        let (traffic, home) =
            (self.relay.tickets.traffic(self.name.clone()), self.name.split('/').next().unwrap_or_default());
        let ticket = self.relay.send_off(traffic, client.user.uid, home, &self.owner)?;
        let opening = Opening::Connect { name: self.port.name.clone(), kind, client, has_address };
        Ok((Line::new(self.relay.open(self.home, opening).await?), ticket))
    }
}

const RETRY: Duration = Duration::from_secs(1);
