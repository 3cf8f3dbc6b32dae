//! The Unix socket on which a warden receives its agent's requests.

use std::io;
use std::path::Path;
use std::time::Duration;

use ipc_messages::exchange;
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use transport::frame::{Reader, Writer};

use crate::control::{FromWarden, ToWarden};

/// A request from the agent, with the channel for its replies.
#[derive(Debug)]
pub(super) struct AgentRequest {
    /// The request message.
    pub request: ToWarden,
    /// Sender for the replies. Dropping it completes the request.
    pub replies: mpsc::UnboundedSender<FromWarden>,
}

impl AgentRequest {
    /// Returns whether the request only asks about the family, and so does not count as its activity.
    pub(super) fn is_query(&self) -> bool {
        matches!(self.request, ToWarden::Status | ToWarden::Partners | ToWarden::Watch | ToWarden::Traffic)
    }
}

/// The agent that waits for the family's next activity, if any. See [`ToWarden::Watch`].
#[derive(Debug, Default)]
pub(super) struct ActivityWatcher(Option<mpsc::UnboundedSender<FromWarden>>);

impl ActivityWatcher {
    /// Keeps a request open until the next activity. It ends the previous one, whose agent has probably exited.
    pub(super) fn replace(&mut self, replies: mpsc::UnboundedSender<FromWarden>) {
        self.notify();
        self.0 = Some(replies);
    }

    /// Completes the open request, if there is one.
    pub(super) fn notify(&mut self) {
        if let Some(replies) = self.0.take() {
            // Ignore the error if the agent has disconnected.
            let _ = replies.send(FromWarden::Active);
        }
    }
}

/// A change in the state of an agent's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AgentConnection {
    /// The connection was accepted.
    Opened,
    /// The connection was closed.
    Closed,
}

/// Listens on the warden's control socket. Each connection may send requests one at a time.
///
/// # Errors
/// Fails if the socket cannot be bound.
pub(super) fn listen(
    path: &Path,
    on_request: impl Fn(AgentRequest) + Clone + 'static,
    on_connection: impl Fn(AgentConnection) + Clone + 'static,
) -> io::Result<()> {
    let listener = UnixListener::bind(path)?;
    tokio::task::spawn_local(async move {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                // Most likely out of file descriptors, which is temporary.
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            let (on_request, on_connection) = (on_request.clone(), on_connection.clone());
            on_connection(AgentConnection::Opened);
            tokio::task::spawn_local(async move {
                let (reader, writer) = stream.into_split();
                let (mut reader, mut writer) = (Reader::new(reader), Writer::new(writer));
                while let Some((request, encoding)) = exchange::recv_request(&mut reader, &mut writer).await {
                    let (replies, mut reply_receiver) = mpsc::unbounded_channel();
                    on_request(AgentRequest { request, replies });
                    while let Some(reply) = reply_receiver.recv().await {
                        if exchange::send(&mut writer, &reply, encoding).await.is_err() {
                            break;
                        }
                    }
                }
                on_connection(AgentConnection::Closed);
            });
        }
    });
    Ok(())
}

/// Delay before retrying after `accept` has failed.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
