//! Imports descriptors passed from another node. The program gets a new descriptor of the same type, which is connected
//! to the relay.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use machine::procfs;
use machine::sys::untrusted::UntrustedFd;
use rustix::fs::{Mode, fchown};
use rustix::io::ioctl_fionbio;
use rustix::pipe::{PipeFlags, pipe_with};
use tokio::task::spawn_local;
use tokio::time::sleep;

use super::context::ConnContext;
use super::forwarder::{Forwarder, ForwarderRole};
use super::protocol::PassedFd;
use super::relay_conn::{Incoming, RelayConnection};
use super::slots::QuotaKind;
use crate::local_fd::{CloseKind, FdType, IpcKind, LocalFd};
use crate::names::SocketKind;
use crate::unix;
use crate::worker::WorkerRequest;

pub(super) async fn import_fds(
    fds: Vec<(PassedFd, RelayConnection)>,
    parent: &ConnContext,
) -> io::Result<Vec<UntrustedFd>> {
    let mut descriptors = Vec::new();
    for (PassedFd { fd_type, offers_reroute, hops }, relay_conn) in fds {
        let context = parent.for_passed_fd()?;
        descriptors.push(match fd_type {
            FdType::SocketOrPipe(ipc_kind) => {
                let (relay_fd, program_fd) = create_fd_pair(ipc_kind, &context).await?;
                let role = ForwarderRole { offers_reroute, fd_hops: hops, is_passed_fd: false };
                Forwarder::start(Rc::new(relay_fd), relay_conn, context, role);
                match ipc_kind {
                    IpcKind::Socket(_) => UntrustedFd::trusted(program_fd),
                    // The receiver can lock the pipe before the relay has closed its copy.
                    _ => UntrustedFd::new(program_fd).charge_to_user(parent.local_uid),
                }
            }
            FdType::Listener(kind) => UntrustedFd::trusted(import_listener(kind, relay_conn, context).await?),
            FdType::Memfd { position } => {
                UntrustedFd::trusted(import_memfd(position, relay_conn, &context).await?)
            }
            FdType::Accepted(_) => return Err(io::ErrorKind::InvalidData.into()),
        });
    }
    Ok(descriptors)
}

/// Creates a socket pair or pipe. Returns the relay's descriptor and the program's, which is of the kind `ipc_kind`.
async fn create_fd_pair(ipc_kind: IpcKind, context: &ConnContext) -> io::Result<(LocalFd, OwnedFd)> {
    let (relay_fd, program_fd, opposite) = match ipc_kind {
        IpcKind::Socket(kind) => {
            let [relay_fd, program_fd] = context.worker.call(WorkerRequest::SocketPair(kind), &[]).await?;
            let end = LocalFd::new(relay_fd, ipc_kind, context.local_uid)?;
            // Queue one byte to leave unread, so that even a program that never sends can be reset.
            unix::sendmsg(&program_fd, (&[0], &[] as &[OwnedFd]), None, None)?;
            end.try_read()?;
            return Ok((end, program_fd));
        }
        IpcKind::PipeReader => {
            pipe_with(PipeFlags::CLOEXEC).map(|(reader, writer)| (writer, reader, IpcKind::PipeWriter))?
        }
        // Use packet mode, so that a short write stays atomic among those of other writers.
        IpcKind::PipeWriter => pipe_with(PipeFlags::CLOEXEC | PipeFlags::DIRECT)
            .map(|(reader, writer)| (reader, writer, IpcKind::PipeReader))?,
    };
    ioctl_fionbio(&relay_fd, true)?;
    // Give the pipe to the user, because paths such as `/dev/stdin` reopen it.
    fchown(&relay_fd, Some(context.worker.credentials.uid), None)?;
    Ok((LocalFd::new(relay_fd, opposite, context.local_uid)?, program_fd))
}

async fn import_memfd(
    position: u64,
    mut relay_conn: RelayConnection,
    context: &ConnContext,
) -> io::Result<OwnedFd> {
    let mut copy = context.relay.memfds.create(context.client_uid()).await?;
    loop {
        match relay_conn.recv().await {
            Incoming::Message(bytes, _) => copy.append(&bytes).await?,
            Incoming::Control(_) => {}
            Incoming::Closed(CloseKind::Clean) => return copy.finish(position),
            Incoming::Closed(_) => return Err(io::Error::other("the transfer of a memfd was interrupted")),
        }
    }
}

/// Creates an unlinked listening socket to which only the relay can connect.
async fn import_listener(
    kind: SocketKind,
    relay_conn: RelayConnection,
    context: ConnContext,
) -> io::Result<OwnedFd> {
    let path = context.relay.settings.root.join(".listener");
    let (listener, file) = (unix::bind_replacing(kind, &path)?, unix::open_path(&path)?);
    fs::remove_file(&path)?;
    rustix::fs::chmod(procfs::fd_path(&file), Mode::from_raw_mode(0o666))?;
    let [] = context.worker.call(WorkerRequest::Listen, &[&listener]).await?;
    ioctl_fionbio(&listener, false)?;
    spawn_local(async move { connect_for_each_accept(relay_conn, kind, &file, &context).await });
    Ok(listener)
}

/// Connects to the imported listener `file` once for each connection that the original listener accepts on the other
/// node.
async fn connect_for_each_accept(
    mut relay_conn: RelayConnection,
    kind: SocketKind,
    file: &OwnedFd,
    parent: &ConnContext,
) {
    let mut closed = pin!(async {
        while unix::probe_socket_kind(&procfs::fd_path(file)).is_some() {
            sleep(LISTENER_CLOSE_POLL_INTERVAL).await
        }
    });
    loop {
        // Check for a closed listener only between connections: the program may accept one and then close the listener.
        let received = tokio::select! {
            received = relay_conn.recv() => received,
            () = &mut closed => return,
        };
        let accepted = match received {
            Incoming::Message(_, mut fds) => fds.pop(),
            Incoming::Control(_) => continue,
            Incoming::Closed(_) => None,
        };
        let Some((PassedFd { fd_type: FdType::Accepted(client), .. }, relay_conn)) = accepted else { return };
        let connected = async {
            let (relay, node) = (&parent.relay, relay_conn.peer_name());
            let permit = relay.shared.connection_quotas.try_acquire(client.user.uid, QuotaKind::Incoming)?;
            let mut context =
                relay.incoming_conn_context(&parent.traffic.port_name, permit, node, &client.user).await?;
            context.local_uid = parent.local_uid;
            let socket = UntrustedFd::new(unix::socket(kind)?);
            context.register_client(&socket, client, node)?;
            context.worker.connect(&socket, file).await?;
            let end = LocalFd::new(socket.into_inner(), IpcKind::Socket(kind), context.local_uid)?;
            Forwarder::start(Rc::new(end), relay_conn, context, ForwarderRole::SERVER);
            io::Result::Ok(())
        };
        connected.await.unwrap_or_else(|error| parent.report_reset(&error));
    }
}

/// Interval for checking whether the program has closed an imported listener, because no event reports that.
const LISTENER_CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(500);
