//! The daemon's connection to a frontend, the `homing dev` command in the user's terminal.

use std::io;
use std::time::Duration;

use tokio::net::UnixStream;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;
use transport::frame::Writer;

use super::protocol::{FromDaemon, ToDaemon, spawn_receiver};

#[derive(Debug)]
pub(super) struct CliConnection {
    pub(super) pid: u32,
    requests: mpsc::Receiver<ToDaemon>,
    outgoing: mpsc::Sender<FromDaemon>,
    writer_task: JoinHandle<()>,
}

impl CliConnection {
    pub(super) fn new(stream: UnixStream) -> io::Result<CliConnection> {
        let pid = stream.peer_cred()?.pid().and_then(|pid| u32::try_from(pid).ok()).unwrap_or(0);
        let (reader, writer) = stream.into_split();
        let (requests, mut writer) = (spawn_receiver(reader, QUEUED_REQUESTS_MAX), Writer::new(writer));
        let (outgoing, mut to_write) = mpsc::channel(QUEUED_MESSAGES_MAX);
        let writer_task = tokio::spawn(async move {
            while let Some(message) = to_write.recv().await
                && writer.send::<FromDaemon>(&message, &[]).await.is_ok()
            {}
        });
        Ok(CliConnection { pid, requests, outgoing, writer_task })
    }

    /// Receives the next request of the connected `homing dev` command, or `None` once it has disconnected.
    pub(super) async fn recv(&mut self) -> Option<ToDaemon> {
        self.requests.recv().await
    }

    /// Queues a message for the connected `homing dev` command. It is dropped if the command is not reading or has
    /// disconnected.
    pub(super) fn send(&self, message: FromDaemon) {
        let _ = self.outgoing.try_send(message);
    }

    /// Sends a last message to the `homing dev` command, waits until all messages are written, and closes the
    /// connection.
    pub(super) async fn send_and_close(self, message: FromDaemon) {
        self.send(message);
        drop(self.outgoing);
        // Give up if the frontend is not reading.
        let _ = timeout(FINAL_MESSAGE_TIMEOUT, self.writer_task).await;
    }
}

const QUEUED_REQUESTS_MAX: usize = 4;
const QUEUED_MESSAGES_MAX: usize = 1024;
const FINAL_MESSAGE_TIMEOUT: Duration = Duration::from_secs(1);
