//! The command line's client for the agent's socket.

use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use derive_more::TryIntoError;
use machine::exit::{ExitCode, Failure, error_chain};
use machine::procfs;
use machine::user_files::is_machines_root;
use tokio::net::UnixStream;
use tokio::net::unix::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::{sleep, timeout};
use transport::frame::{FrameError, Reader, Writer};
use transport::wire::stored::StorageFormat;

use super::{Greeting, Request, Response, VERSION};
use crate::exchange::{self, Encoding, Message};
use crate::legacy;

/// A connection to the agent that has completed the version handshake.
#[derive(Debug)]
pub struct Client {
    socket: PathBuf,
    /// PID of the agent in the client's PID namespace.
    agent_pid: Option<u32>,
    is_reply_pending: bool,
    /// The node that handles the requests, unless the agent does so itself.
    forwards_to: Option<String>,
    /// The encoding that the agent has announced in its greeting.
    encoding: Encoding,
    reader: Reader<OwnedReadHalf>,
    writer: Writer<OwnedWriteHalf>,
}

impl Client {
    /// Connects to the agent and negotiates the protocol version.
    ///
    /// # Errors
    /// `NoAgent` if no agent replies, `Version` if the agent has an unknown protocol version.
    pub async fn connect(socket: &Path) -> Result<Client, Failure> {
        Client::connect_within(socket, AGENT_BUSY_TIMEOUT, GREETING_TIMEOUT).await
    }

    /// Like [`Client::connect`], but waits these times while the agent has too many clients, and for its greeting.
    ///
    /// # Errors
    /// Fails like [`Client::connect`].
    pub async fn connect_within(
        socket: &Path,
        busy_timeout: Duration,
        greeting_timeout: Duration,
    ) -> Result<Client, Failure> {
        let started = Instant::now();
        let mut offered = Encoding::MessagePack;
        loop {
            match Client::handshake(socket, offered, greeting_timeout).await? {
                Some(client) if client.encoding == offered => return Ok(client),
                // An agent of an earlier release announces its version and disconnects, so offer that version next.
                Some(client) => offered = client.encoding,
                None => {}
            }
            if started.elapsed() > busy_timeout {
                let why = "the agent keeps closing the connection: too many commands are connected at the same time";
                let advice = "run fewer homing commands at the same time";
                return Err(connection_failure(socket, why).with_advice(advice));
            }
            sleep(AGENT_BUSY_RETRY_DELAY).await;
        }
    }

    /// Connects and exchanges greetings. Returns `None` if the agent closes the connection without a greeting, as it
    /// does when it is overloaded. No request has been sent at that point.
    async fn handshake(
        socket: &Path,
        offered: Encoding,
        greeting_timeout: Duration,
    ) -> Result<Option<Client>, Failure> {
        let stream = UnixStream::connect(socket).await.map_err(|error| no_agent_failure(socket, &error))?;
        let agent = stream.peer_cred().map_err(|error| connection_failure(socket, error))?;
        // Root would send its environment to that user, and act on the paths in the replies.
        if agent.uid() != 0 && is_machines_root() {
            let why =
                format!("the socket is served by uid {}, and root trusts only an agent of root", agent.uid());
            let refusal = Failure { code: ExitCode::NotAllowed, ..connection_failure(socket, why) };
            return Err(refusal.with_advice("run the command as that user"));
        }
        let agent_pid = agent.pid().and_then(|pid| u32::try_from(pid).ok());
        let (reader, writer) = stream.into_split();
        let mut client = Client {
            socket: socket.to_owned(),
            agent_pid,
            is_reply_pending: false,
            forwards_to: None,
            encoding: offered,
            reader: Reader::new(reader),
            writer: Writer::new(writer),
        };
        if client.writer.send(&Greeting::for_encoding(offered), &[]).await.is_err() {
            return Ok(None);
        }
        let Ok(received) = timeout(greeting_timeout, client.reader.recv::<Greeting>()).await else {
            let why = format!("the agent did not reply within {} s", greeting_timeout.as_secs());
            // The kernel accepts connections for an agent that exists but does not run. A second agent could not start.
            let pid =
                agent_pid.filter(|pid| *pid > 0).map_or_else(|| "PID".to_owned(), |pid| pid.to_string());
            return Err(connection_failure(socket, why).with_advice(format!(
                "the agent exists, but is stopped or hung: continue it (`kill -CONT {pid}`) or restart it"
            )));
        };
        let greeting = match received {
            Ok(None) | Err(FrameError::Read(_)) => return Ok(None),
            Err(error) => return Err(connection_failure(socket, error_chain(&error))),
            Ok(Some((greeting, _))) => greeting,
        };
        let Some(encoding) = greeting.encoding() else {
            let why = format!(
                "the agent is homing {} (interface {}), this command is homing {} (interface {VERSION})",
                greeting.program,
                greeting.version,
                env!("CARGO_PKG_VERSION"),
            );
            return Err(client.version_failure(why));
        };
        Ok(Some(Client { encoding, ..client }))
    }

    /// Sets the node to which the agent forwards all further requests. With `None`, it handles them itself.
    #[must_use]
    pub fn forwarding_to(self, node: Option<&str>) -> Client {
        Client { forwards_to: node.map(str::to_owned), ..self }
    }

    /// Sends a request and returns its final response. For each `Progress` response, `on_progress` gets the bytes sent
    /// and their total.
    ///
    /// # Errors
    /// The failure that the agent reports, `NoAgent` if the connection is lost, `Version` if the agent is too old
    /// for the request, or `Usage` if the request is too long for a message.
    pub async fn request(
        &mut self,
        request: &Request,
        mut on_progress: impl FnMut(u64, Option<u64>),
    ) -> Result<Response, Failure> {
        let forwarded =
            self.forwards_to.clone().map(|node| Request::AtNode { node, request: Box::new(request.clone()) });
        let request = forwarded.as_ref().unwrap_or(request);
        check_size(request)?;
        let format = legacy::required_format(request);
        if self.encoding == Encoding::LegacyBincode && format > StorageFormat::V1 {
            let option = legacy::unsupported_option(request);
            let why = format!("the agent's version of homing does not support {option}");
            return Err(self.version_failure(why));
        }
        // Stays set if the connection is lost before the final response.
        self.is_reply_pending = true;
        let sent = match format {
            StorageFormat::V1 => exchange::send(&mut self.writer, request, self.encoding).await,
            _ => exchange::send_in_format(&mut self.writer, request, format).await,
        };
        sent.map_err(|error| connection_failure(&self.socket, error_chain(&error)))?;
        let result = loop {
            match exchange::recv_reply(&mut self.reader).await {
                Ok(Some(Response::Progress { bytes_sent, bytes_total, .. })) => {
                    on_progress(bytes_sent, bytes_total)
                }
                Ok(Some(Response::Failed(failure))) => break Err(failure),
                Ok(Some(response)) => break Ok(request.legacy_reply_converter(self.encoding)(response)),
                Ok(None) => return Err(connection_failure(&self.socket, "the agent closed the connection")),
                Err(error @ FrameError::UnsupportedRequest) => break Err(self.version_failure(error)),
                Err(error) => return Err(connection_failure(&self.socket, error_chain(&error))),
            }
        };
        self.is_reply_pending = false;
        result
    }

    /// Returns whether the connection was lost before the agent replied to the last request. If so, it is unknown
    /// whether the request was executed.
    #[must_use]
    pub fn is_disconnected(&self) -> bool {
        self.is_reply_pending
    }

    /// Returns whether the client and the agent are in the same PID namespace.
    #[must_use]
    pub fn shares_pid_namespace(&self) -> bool {
        // A visible process is either in this namespace or in a descendant one, where its `NSpid` line has more
        // entries.
        let depth = |pid: &str| Some(procfs::status_value(pid, "NSpid").ok()?.split_whitespace().count());
        let Some(agent_pid) = self.agent_pid.filter(|&pid| pid > 0) else { return false };
        depth("self").is_some_and(|own| depth(&agent_pid.to_string()) == Some(own))
    }

    fn version_failure(&self, why: impl fmt::Display) -> Failure {
        Failure { code: ExitCode::Version, ..connection_failure(&self.socket, why) }
            .with_advice("restart the agent with the installed version; migrated programs are not affected")
    }
}

/// Refuses a request that no agent can decode. The agent would take it for a request of a later version.
fn check_size(request: &Request) -> Result<(), Failure> {
    let decoded = request.encode_current().and_then(|bytes| Request::decode_current(&bytes));
    decoded.map(drop).map_err(|error| {
        let why = std::error::Error::source(&error).map_or_else(|| error.to_string(), ToString::to_string);
        Failure::new(ExitCode::Usage, "an argument or a list is too long to be sent to the agent", why)
    })
}

/// Returns the failure for a connection to the agent that has broken or timed out.
fn connection_failure(socket: &Path, why: impl fmt::Display) -> Failure {
    let what = format!("cannot talk to the agent at {}", socket.display());
    Failure::new(ExitCode::NoAgent, what, why).with_advice(NO_AGENT_HINT)
}

impl Response {
    /// Returns the content of the variant that holds a `T`.
    ///
    /// # Errors
    /// Fails if this is another variant.
    pub fn content<T: TryFrom<Self, Error = TryIntoError<Self>>>(self) -> Result<T, Failure> {
        T::try_from(self).map_err(|error| unexpected_reply(&error.input))
    }
}

/// Returns the failure for a response that does not match its request, which indicates a bug in the client or the
/// agent.
#[must_use]
pub fn unexpected_reply(response: &Response) -> Failure {
    let what = "the agent sent an unexpected reply";
    Failure::new(ExitCode::Failed, what, format!("{response:?}").chars().take(200).collect::<String>())
}

fn no_agent_failure(socket: &Path, error: &io::Error) -> Failure {
    let what = format!("no agent at {}", socket.display());
    let why = match error.kind() {
        io::ErrorKind::NotFound => "the socket does not exist".into(),
        io::ErrorKind::ConnectionRefused => "the agent is no longer running".into(),
        _ => error.to_string(),
    };
    Failure::new(ExitCode::NoAgent, what, why).with_advice(NO_AGENT_HINT)
}

const NO_AGENT_HINT: &str = "start the agent (`homing agent`; on a new machine, `homing init` or `homing join`), or specify its socket with \
     --socket or HOMING_SOCKET";

/// How long to keep retrying while the agent is overloaded.
const AGENT_BUSY_TIMEOUT: Duration = Duration::from_secs(10);

const AGENT_BUSY_RETRY_DELAY: Duration = Duration::from_millis(20);

/// Timeout for the agent's greeting. An agent that does not send it immediately is stopped or hung.
const GREETING_TIMEOUT: Duration = Duration::from_secs(5);
