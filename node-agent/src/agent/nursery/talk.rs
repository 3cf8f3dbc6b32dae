//! Conversations with wardens over their sockets.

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
    /// Connects.
    ///
    /// # Errors
    /// When nobody listens.
    pub(in crate::agent) async fn connect(socket: &Path) -> io::Result<Conversation> {
        let (reader, writer) = UnixStream::connect(socket).await?.into_split();
        Ok(Conversation { reader: Reader::new(reader), writer: Writer::new(writer) })
    }

    /// Asks.
    ///
    /// # Errors
    /// When the warden is gone.
    pub(in crate::agent) async fn tell(&mut self, message: &ToWarden) -> Result<(), WardenError> {
        self.writer.send(message, &[]).await.map_err(WardenError::Talk)
    }

    /// The next word of the warden.
    ///
    /// # Errors
    /// When the warden is gone or says what nobody understands.
    pub(in crate::agent) async fn hear(&mut self) -> Result<FromWarden, WardenError> {
        let said = self.reader.recv().await.map_err(WardenError::Talk)?;
        said.map(|(said, _)| said).ok_or(WardenError::Closed)
    }
}

/// Connects to a warden and waits for a first word of it; nothing if there is none, or one that is just ending: its
/// socket still takes connections when it has looked for callers for the last time.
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

/// True if a warden listens there: the next one of a process has the socket of the last one.
pub(in crate::agent) fn is_served(socket: &Path) -> bool {
    std::os::unix::net::UnixStream::connect(socket).is_ok()
}

/// Asks a warden how its family is.
///
/// # Errors
/// [`WardenError::Gone`] if nobody listens any more; others if it is there but gives no status in time.
pub(in crate::agent) async fn status(socket: &Path) -> Result<WardenStatus, WardenError> {
    match ask(socket, &ToWarden::Status).await? {
        FromWarden::Status(status) => Ok(status),
        _ => Err(WardenError::Nonsense),
    }
}

/// Asks a guest warden with which nodes its family has direct ways; none if it does not say.
pub(in crate::agent) async fn partners(socket: &Path) -> Vec<(String, f64)> {
    match ask(socket, &ToWarden::Partners).await {
        Ok(FromWarden::Partners(partners)) => partners,
        _ => Vec::new(),
    }
}

/// Asks a home warden what its family requires of a kernel; nothing if it does not say.
pub(in crate::agent) async fn requirements(socket: &Path, with_rseq: bool) -> Requirements {
    match ask(socket, &ToWarden::Requirements { with_rseq }).await {
        Ok(FromWarden::Requirements(requirements)) => requirements,
        _ => Requirements::default(),
    }
}

/// Tells a warden of something that happened elsewhere.
///
/// # Errors
/// As [`status`].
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

/// A warden that cannot be used.
#[derive(Debug, Error)]
pub(in crate::agent) enum WardenError {
    /// The process could not be started.
    #[error("cannot start it")]
    Start(#[source] io::Error),
    /// It was not started.
    #[error(transparent)]
    NoUdpPorts(#[from] super::NoUdpPorts),
    /// It started and ended.
    #[error("it ended: {0}")]
    Ended(String),
    /// It is not there in time.
    #[error("it gave no answer in time")]
    Late,
    /// Nobody listens at its socket.
    #[error("it is gone")]
    Gone,
    /// Its socket cannot be used.
    #[error("cannot connect to it")]
    Connect(#[source] io::Error),
    /// The conversation broke.
    #[error("cannot talk to it")]
    Talk(#[source] FrameError),
    /// It closed the conversation.
    #[error("it closed the connection")]
    Closed,
    /// It answered something else.
    #[error("it answered something else than was asked")]
    Nonsense,
}

impl WardenError {
    /// In one line, with causes.
    #[must_use]
    pub(in crate::agent) fn line(&self) -> String {
        chain(self)
    }
}

/// A status must be there before the next one is asked for.
const STATUS_MAX: Duration = Duration::from_millis(900);
