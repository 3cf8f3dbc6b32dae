//! The agent's client for the control sockets of wardens.

use std::io;
use std::path::Path;
use std::time::Duration;

use machine::exit::chain;
use thiserror::Error;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::{Instant, timeout_at};
use transport::frame::{FrameError, Reader, Writer};
use wardens::control::{FromWarden, Requirements, ToWarden, WardenStatus};

/// A connection to a warden.
#[derive(Debug)]
pub(in crate::agent) struct Conversation {
    reader: Reader<OwnedReadHalf>,
    writer: Writer<OwnedWriteHalf>,
}

impl Conversation {
    /// Connects to a warden's control socket.
    ///
    /// # Errors
    /// If no warden is listening on the socket.
    pub(in crate::agent) async fn connect(socket: &Path) -> io::Result<Conversation> {
        let (reader, writer) = UnixStream::connect(socket).await?.into_split();
        Ok(Conversation { reader: Reader::new(reader), writer: Writer::new(writer) })
    }

    /// Sends a request to the warden.
    ///
    /// # Errors
    /// If the warden has closed the connection.
    pub(in crate::agent) async fn tell(&mut self, message: &ToWarden) -> Result<(), WardenError> {
        self.writer.send(message, &[]).await.map_err(WardenError::Talk)
    }

    /// Receives the next message from the warden.
    ///
    /// # Errors
    /// If the warden has closed the connection or its message cannot be decoded.
    pub(in crate::agent) async fn hear(&mut self) -> Result<FromWarden, WardenError> {
        let said = self.reader.recv().await.map_err(WardenError::Talk)?;
        said.map(|(said, _)| said).ok_or(WardenError::Closed)
    }
}

/// Connects to a warden and waits for its first reply. Returns `None` if there is no warden or it is exiting: the
/// socket of an exiting warden still queues connections after its last `accept`.
pub(super) async fn greet(socket: &Path, deadline: Instant) -> Result<Option<Conversation>, WardenError> {
    let Ok(mut conversation) = Conversation::connect(socket).await else { return Ok(None) };
    let greeting = async {
        conversation.tell(&ToWarden::Status).await?;
        conversation.hear().await
    };
    match timeout_at(deadline, greeting).await {
        Ok(Ok(_)) => Ok(Some(conversation)),
        Ok(Err(_)) => Ok(None),
        Err(_) => Err(WardenError::Late),
    }
}

/// Returns whether a warden is listening on `socket`. A new warden for a process reuses the socket path of the previous
/// one.
pub(in crate::agent) fn is_served(socket: &Path) -> bool {
    std::os::unix::net::UnixStream::connect(socket).is_ok()
}

/// Requests the status of a warden's family.
///
/// # Errors
/// [`WardenError::Gone`] if the warden no longer listens; another error if it listens but returns no status in time.
pub(in crate::agent) async fn status(socket: &Path) -> Result<WardenStatus, WardenError> {
    match ask(socket, &ToWarden::Status).await? {
        FromWarden::Status(status) => Ok(status),
        _ => Err(WardenError::Nonsense),
    }
}

/// Asks a guest warden which nodes its family has direct channels to. Returns an empty list if it does not reply.
pub(in crate::agent) async fn partners(socket: &Path) -> Vec<(String, f64)> {
    match ask(socket, &ToWarden::Partners).await {
        Ok(FromWarden::Partners(partners)) => partners,
        _ => Vec::new(),
    }
}

/// Asks a home warden which kernel features its family requires. Returns no requirements if it does not reply.
pub(in crate::agent) async fn requirements(socket: &Path, with_rseq: bool) -> Requirements {
    match ask(socket, &ToWarden::Requirements { with_rseq }).await {
        Ok(FromWarden::Requirements(requirements)) => requirements,
        _ => Requirements::default(),
    }
}

/// Notifies a warden of an event that happened elsewhere.
///
/// # Errors
/// The same errors as [`status`].
pub(in crate::agent) async fn tell(socket: &Path, word: &ToWarden) -> Result<(), WardenError> {
    ask(socket, word).await.map(drop)
}

async fn ask(socket: &Path, question: &ToWarden) -> Result<FromWarden, WardenError> {
    let exchange = async {
        let mut conversation = match Conversation::connect(socket).await {
            Ok(conversation) => conversation,
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => return Err(WardenError::Gone),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(WardenError::Gone),
            Err(error) => return Err(WardenError::Connect(error)),
        };
        conversation.tell(question).await?;
        conversation.hear().await
    };
    timeout_at(Instant::now() + STATUS_MAX, exchange).await.unwrap_or(Err(WardenError::Late))
}

/// A failure to start a warden or to communicate with it.
#[derive(Debug, Error)]
pub(in crate::agent) enum WardenError {
    /// The warden process could not be spawned.
    #[error("cannot start the warden")]
    Start(#[source] io::Error),
    /// The warden was not started because the user's share of UDP ports is used up.
    #[error(transparent)]
    NoUdpPorts(#[from] super::NoUdpPorts),
    /// The warden exited prematurely, with this message.
    #[error("the warden exited: {0}")]
    Ended(String),
    /// The warden did not start or reply before the deadline.
    #[error("the warden did not reply in time")]
    Late,
    /// No process is listening on the warden's socket.
    #[error("the warden is no longer running")]
    Gone,
    /// Connecting to the warden's socket failed for another reason.
    #[error("cannot connect to the warden")]
    Connect(#[source] io::Error),
    /// Sending or receiving a message failed.
    #[error("cannot communicate with the warden")]
    Talk(#[source] FrameError),
    /// The warden closed the connection.
    #[error("the warden closed the connection")]
    Closed,
    /// The reply does not match the request.
    #[error("the warden sent an unexpected reply")]
    Nonsense,
}

impl WardenError {
    /// Formats the error and its causes on one line.
    #[must_use]
    pub(in crate::agent) fn line(&self) -> String {
        chain(self)
    }
}

/// Timeout for a request to a warden. It is shorter than the interval at which the agent polls the status.
const STATUS_MAX: Duration = Duration::from_millis(900);
