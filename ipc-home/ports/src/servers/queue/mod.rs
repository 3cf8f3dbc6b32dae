//! `homing port queue`: a message queue server. `docs/reference/port-clients.md` describes its protocol.
//!
//! Sockets limit data in flight by bytes, and the limit differs across nodes. Here a sender has one message in flight
//! until it gets a reply, so the bound is exact wherever the sender runs.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use homing_port::{BODY_BYTES_MAX, Listener, Message, Port};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{ioctl_fionbio, retry_on_intr};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use gauge::DepthGauge;
use state::{ClientId, Queue, QueueReply, QueuedMessage};

pub mod client;
pub(crate) mod gauge;
mod state;

/// Capacity limits of a queue.
#[derive(Clone, Copy, Debug)]
pub struct QueueLimits {
    /// Maximum number of stored messages. Further senders block; with 0, each sender waits for a receiver.
    pub messages_max: u64,
    /// Maximum total size in bytes. Messages beyond it are refused.
    pub bytes_max: u64,
}

struct QueueServer {
    queue: Queue<Message>,
    clients: BTreeMap<ClientId, QueueClient>,
}

struct QueueClient {
    port: Port,
    address: String,
    awaits_reply: bool,
}

/// Runs the queue server forever.
///
/// # Errors
/// Fails if polling or setting up the clients' sockets fails.
pub fn serve(root: &Path, listener: &Listener, limits: QueueLimits) -> io::Result<()> {
    let descriptors = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: descriptors.maximum, ..descriptors })?;
    let mut server = QueueServer { queue: Queue::new(limits), clients: BTreeMap::new() };
    let mut gauge = DepthGauge::new(limits.messages_max)?;
    // When descriptors run out, stop accepting until an existing client becomes ready.
    let mut listener_events = PollFlags::IN;
    for next in 0.. {
        let clients = server.clients.values().map(|client| PollFd::new(&client.port, PollFlags::IN));
        let mut poll_fds: Vec<_> = clients.chain([PollFd::new(&listener.0, listener_events)]).collect();
        let timeout = gauge.update(server.queue.depth())?.and_then(|wait| Timespec::try_from(wait).ok());
        retry_on_intr(|| poll(&mut poll_fds, timeout.as_ref()))?;
        let numbers = server.clients.keys().copied().chain([next]);
        let ready = numbers.zip(poll_fds).filter(|(_, poll_fd)| !poll_fd.revents().is_empty());
        let ready: Vec<ClientId> = ready.map(|(client, _)| client).collect();
        listener_events = PollFlags::IN;
        for client in ready {
            if client != next {
                server.serve_client(client);
            } else if let Ok(port) = listener.accept() {
                ioctl_fionbio(&port, true)?;
                let address = super::client_address(root, &port);
                server.clients.insert(next, QueueClient { address, port, awaits_reply: false });
            } else {
                listener_events = PollFlags::empty();
            }
        }
    }
    Ok(())
}

impl QueueServer {
    fn serve_client(&mut self, client: ClientId) {
        if self.handle_request(client).is_none() {
            self.disconnect(client);
        }
        while let Some((client, reply)) = self.queue.replies.pop_front() {
            if self.send_reply(client, reply).is_none() {
                self.disconnect(client);
            }
        }
    }

    /// Handles one request. Returns `None` if the client has disconnected or did not wait for its previous reply.
    fn handle_request(&mut self, client: ClientId) -> Option<()> {
        let connection = self.clients.get_mut(&client)?;
        let mut message = connection.port.recv().ok()??;
        let header = take_line(&mut message.body);
        match header.split_once(' ').unwrap_or((&header, "")) {
            ("cancel", "") => {
                self.queue.cancel(client);
                return Some(());
            }
            _ if connection.awaits_reply => return None,
            // Refuse a message that would be too large to deliver once the header is prepended.
            _ if message.body.len() as u64 + MESSAGE_OVERHEAD_BYTES > BODY_BYTES_MAX
                || message.rights.len() >= homing_port::RIGHTS_MAX =>
            {
                return connection.port.refuse("the message is too large for a queue").ok();
            }
            ("put", priority) if let Ok(priority @ ..=PRIORITY_MAX) = priority.parse() => {
                let (from, bytes) =
                    (connection.address.clone(), message.body.len() as u64 + MESSAGE_OVERHEAD_BYTES);
                self.queue.put(client, QueuedMessage { priority, from, bytes, content: message });
            }
            ("get", from) => self.queue.get(client, from.to_owned()),
            ("done", "") => self.queue.acknowledge(client),
            _ => {
                let why = "this port is a queue; use homing port send or homing port recv";
                return connection.port.refuse(why).ok();
            }
        }
        connection.awaits_reply = true;
        Some(())
    }

    fn send_reply(&mut self, client: ClientId, reply: QueueReply) -> Option<()> {
        let QueueClient { port, awaits_reply, .. } = self.clients.get_mut(&client)?;
        *awaits_reply = false;
        let sent = match reply {
            QueueReply::Done => port.send(b"ok", &[]),
            QueueReply::Cancelled => port.send(b"cancelled", &[]),
            QueueReply::NoMemory => port.refuse("the queue has reached its memory limit"),
            QueueReply::Delivered => {
                let QueuedMessage { priority, from, content, .. } = self.queue.unacked_message(client)?;
                let rights: Vec<_> = content.rights.iter().map(AsFd::as_fd).collect();
                let header = format!("message {priority} {from}\n");
                port.send(&[header.as_bytes(), &content.body].concat(), &rights)
            }
        };
        sent.ok()
    }

    fn disconnect(&mut self, client: ClientId) {
        self.clients.remove(&client);
        self.queue.remove_client(client);
    }
}

/// Removes the first line from `body` and returns it.
fn take_line(body: &mut Vec<u8>) -> String {
    let length = body.iter().position(|byte| *byte == b'\n').map_or(body.len(), |at| at + 1);
    String::from_utf8_lossy(body.drain(..length).as_slice()).trim_end().to_owned()
}

/// The highest message priority, the same as for POSIX queues on Linux.
pub const PRIORITY_MAX: u16 = 32_767;

/// Overhead that is charged for each message in addition to its body.
const MESSAGE_OVERHEAD_BYTES: u64 = 256;
