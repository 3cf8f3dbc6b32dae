//! The agent's client for the control sockets of wardens.

use std::io;
use std::path::Path;
use std::time::Duration;

use ipc_home::traffic::FamilyTraffic;
use protocol::control::{FromWarden, KernelRequirements, ToWarden, WardenStatus};
use protocol::exchange;
use thiserror::Error;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::{Instant, timeout_at};
use transport::frame::{FrameError, Reader, Writer};

/// A connection to a warden's control socket.
#[derive(Debug)]
pub struct WardenConnection {
    reader: Reader<OwnedReadHalf>,
    writer: Writer<OwnedWriteHalf>,
}

impl WardenConnection {
    /// Connects to a warden.
    ///
    /// # Errors
    /// Fails if no warden listens there.
    pub async fn connect(socket: &Path) -> io::Result<WardenConnection> {
        let (reader, writer) = UnixStream::connect(socket).await?.into_split();
        Ok(WardenConnection { reader: Reader::new(reader), writer: Writer::new(writer) })
    }

    /// Sends a request.
    ///
    /// # Errors
    /// Fails if the connection has broken.
    pub async fn send(&mut self, message: &ToWarden) -> Result<(), WardenError> {
        exchange::send_to_warden(&mut self.writer, message).await.map_err(WardenError::Transport)
    }

    /// Waits for the next reply.
    ///
    /// # Errors
    /// Fails if the connection has broken or is closed.
    pub async fn recv(&mut self) -> Result<FromWarden, WardenError> {
        let message = exchange::recv_reply(&mut self.reader).await.map_err(WardenError::Transport)?;
        message.ok_or(WardenError::ConnectionClosed)
    }
}

/// Connects to a warden and waits for its first reply. Returns `None` if there is no warden or it is exiting: the
/// socket of an exiting warden still queues connections after its last `accept`.
pub(crate) async fn connect_if_alive(
    socket: &Path,
    deadline: Instant,
) -> Result<Option<WardenConnection>, WardenError> {
    let Ok(mut connection) = WardenConnection::connect(socket).await else { return Ok(None) };
    let first_reply = async {
        connection.send(&ToWarden::Status).await?;
        connection.recv().await
    };
    match timeout_at(deadline, first_reply).await {
        Ok(Ok(_)) => Ok(Some(connection)),
        Ok(Err(_)) => Ok(None),
        Err(_) => Err(WardenError::Timeout),
    }
}

/// Returns whether a warden is listening on `socket`. A new warden for a process reuses the socket path of the previous
/// one.
pub(crate) fn is_listening(socket: &Path) -> bool {
    std::os::unix::net::UnixStream::connect(socket).is_ok()
}

/// Requests the status of a warden's family.
///
/// # Errors
/// [`WardenError::Gone`] if the warden no longer listens; another error if it listens but returns no status in time.
pub(crate) async fn fetch_status(socket: &Path) -> Result<WardenStatus, WardenError> {
    match send_request(socket, &ToWarden::Status).await? {
        FromWarden::Status(status) => Ok(status),
        _ => Err(WardenError::UnexpectedReply),
    }
}

/// Asks a warden to report its family's next activity. Returns the current status, and the connection on which the
/// report will arrive.
///
/// # Errors
/// The same errors as [`fetch_status`], and one that [`WardenError::is_unknown_request`] accepts for an older warden.
pub(crate) async fn start_watching(socket: &Path) -> Result<(WardenStatus, WardenConnection), WardenError> {
    match connect_and_request(socket, &ToWarden::Watch).await? {
        (FromWarden::Status(status), connection) => Ok((status, connection)),
        _ => Err(WardenError::UnexpectedReply),
    }
}

/// Asks a guest warden which nodes its family has direct channels to. Returns an empty list if it does not reply.
pub(crate) async fn fetch_direct_channel_nodes(socket: &Path) -> Vec<(String, f64)> {
    match send_request(socket, &ToWarden::Partners).await {
        Ok(FromWarden::Partners(partners)) => partners,
        _ => Vec::new(),
    }
}

/// Requests a guest warden's traffic counters.
///
/// # Errors
/// The same errors as [`start_watching`].
pub(crate) async fn fetch_traffic(socket: &Path) -> Result<FamilyTraffic, WardenError> {
    match send_request(socket, &ToWarden::Traffic).await? {
        FromWarden::Traffic(traffic) => Ok(traffic),
        _ => Err(WardenError::UnexpectedReply),
    }
}

/// Asks a home warden which kernel features its family requires. Returns no requirements if it does not reply.
pub(crate) async fn fetch_requirements(socket: &Path, with_rseq: bool) -> KernelRequirements {
    match send_request(socket, &ToWarden::Requirements { with_rseq }).await {
        Ok(FromWarden::Requirements(requirements)) => requirements,
        _ => KernelRequirements::default(),
    }
}

/// Sets whether a home warden's family outlives its processes. Returns whether the warden has accepted that, which an older
/// one never does, or `None` if it is busy.
pub(crate) async fn set_lingering(socket: &Path, lingers: bool) -> Option<bool> {
    match send_request(socket, &ToWarden::Linger(lingers)).await {
        Err(WardenError::Timeout) => None,
        reply => Some(matches!(reply, Ok(FromWarden::Status(_)))),
    }
}

/// Notifies a warden of an event that happened elsewhere.
///
/// # Errors
/// The same errors as [`fetch_status`].
pub(crate) async fn notify(socket: &Path, message: &ToWarden) -> Result<(), WardenError> {
    send_request(socket, message).await.map(drop)
}

async fn send_request(socket: &Path, request: &ToWarden) -> Result<FromWarden, WardenError> {
    connect_and_request(socket, request).await.map(|(reply, _)| reply)
}

async fn connect_and_request(
    socket: &Path,
    request: &ToWarden,
) -> Result<(FromWarden, WardenConnection), WardenError> {
    let exchange = async {
        let mut connection = WardenConnection::connect(socket).await.map_err(|error| match error.kind() {
            io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound => WardenError::Gone,
            _ => WardenError::Connect(error),
        })?;
        connection.send(request).await?;
        let reply = connection.recv().await;
        reply.map(|reply| (reply, connection))
    };
    timeout_at(Instant::now() + WARDEN_REQUEST_TIMEOUT, exchange).await.unwrap_or(Err(WardenError::Timeout))
}

/// A failure to start a warden or to communicate with it.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum WardenError {
    #[error("cannot start the warden")]
    Spawn(#[source] io::Error),
    /// The warden was not started because the user's quota of UDP ports is used up.
    #[error(transparent)]
    NoUdpPorts(#[from] NoUdpPorts),
    #[error("cannot write to the run directory")]
    RunDirectory(#[source] io::Error),
    /// The warden exited prematurely, with this message.
    #[error("the warden exited: {0}")]
    Exited(String),
    #[error("the warden did not reply in time")]
    Timeout,
    /// No process is listening on the warden's socket.
    #[error("the warden is no longer running")]
    Gone,
    /// Connecting to the warden's socket failed for another reason.
    #[error("cannot connect to the warden")]
    Connect(#[source] io::Error),
    #[error("cannot communicate with the warden")]
    Transport(#[source] FrameError),
    #[error("the warden closed the connection")]
    ConnectionClosed,
    #[error("the warden refused: {0}")]
    Refused(String),
    #[error("the warden sent an unexpected reply")]
    UnexpectedReply,
}

impl WardenError {
    /// Returns whether this is how a warden of an older release reacts to a request that it does not know.
    pub(crate) fn is_unknown_request(&self) -> bool {
        matches!(self, WardenError::ConnectionClosed | WardenError::Transport(FrameError::UnsupportedRequest))
    }
}

/// Timeout for a request to a warden. It is shorter than the interval at which the agent polls the status.
const WARDEN_REQUEST_TIMEOUT: Duration = Duration::from_millis(900);

/// No warden can be started for a user, whose families already occupy as many UDP ports as one user may.
#[derive(Debug, Error)]
#[error(
    "{user} has {family_count} families that use this node's UDP ports, and no more ports are free for that user"
)]
pub struct NoUdpPorts {
    pub(crate) user: String,
    pub(crate) family_count: u64,
}
