//! `homing port queue`: a message queue server. `docs/ports.md` describes its protocol.
//!
//! Sockets limit data in flight by bytes, and the limit differs across nodes. Here a sender has one message in flight
//! until it gets a reply, so the bound is exact wherever the sender runs.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use homing_port::{BODY_BYTES_MAX, Listener, Message, Port};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{ioctl_fionbio, retry_on_intr};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use state::{Client, Letter, Outcome, Queue};

pub mod client;
mod state;

/// Capacity limits of a queue.
#[derive(Clone, Copy, Debug)]
pub struct Bounds {
    /// Maximum number of stored messages. Further senders block; with 0, each sender waits for a receiver.
    pub messages: u64,
    /// Maximum total size in bytes. Messages beyond it are refused.
    pub bytes: u64,
}

struct Server {
    queue: Queue<Message>,
    clients: BTreeMap<Client, Connection>,
}

struct Connection {
    port: Port,
    address: String,
    awaits_outcome: bool,
}

/// Runs the queue server forever.
///
/// # Errors
/// Fails if polling or setting up the clients' sockets fails.
pub fn serve(root: &Path, listener: &Listener, bounds: Bounds) -> io::Result<()> {
    let descriptors = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: descriptors.maximum, ..descriptors })?;
    let mut server = Server { queue: Queue::new(bounds), clients: BTreeMap::new() };
    // When descriptors run out, stop accepting until an existing client becomes ready.
    let mut accepts = PollFlags::IN;
    for next in 0.. {
        let clients = server.clients.values().map(|client| PollFd::new(&client.port, PollFlags::IN));
        let mut asked: Vec<_> = clients.chain([PollFd::new(&listener.0, accepts)]).collect();
        retry_on_intr(|| poll(&mut asked, None))?;
        let numbers = server.clients.keys().copied().chain([next]);
        let ready: Vec<Client> = numbers
            .zip(asked)
            .filter(|(_, asked)| !asked.revents().is_empty())
            .map(|(client, _)| client)
            .collect();
        accepts = PollFlags::IN;
        for client in ready {
            if client != next {
                server.attend(client);
            } else if let Ok(port) = listener.accept() {
                ioctl_fionbio(&port, true)?;
                server.clients.insert(
                    next,
                    Connection { address: super::address(root, &port), port, awaits_outcome: false },
                );
            } else {
                accepts = PollFlags::empty();
            }
        }
    }
    Ok(())
}

impl Server {
    fn attend(&mut self, client: Client) {
        if self.hear(client).is_none() {
            self.dismiss(client);
        }
        while let Some((client, outcome)) = self.queue.outcomes.pop_front() {
            if self.tell(client, outcome).is_none() {
                self.dismiss(client);
            }
        }
    }

    /// Handles one request. Returns `None` if the client has disconnected or did not wait for its previous reply.
    fn hear(&mut self, client: Client) -> Option<()> {
        let connection = self.clients.get_mut(&client)?;
        let mut message = connection.port.recv().ok()??;
        let head = take_line(&mut message.body);
        match head.split_once(' ').unwrap_or((&head, "")) {
            ("cancel", "") => {
                self.queue.cancel(client);
                return Some(());
            }
            _ if connection.awaits_outcome => return None,
            // Refuse a message that would be too large to deliver once the header is prepended.
            _ if message.body.len() as u64 + LETTER_BYTES > BODY_BYTES_MAX
                || message.rights.len() >= homing_port::RIGHTS_MAX =>
            {
                return connection.port.refuse("the message is too large for a queue").ok();
            }
            ("put", priority) if let Ok(priority @ ..=PRIORITY_MAX) = priority.parse() => {
                let (from, bytes) = (connection.address.clone(), message.body.len() as u64 + LETTER_BYTES);
                self.queue.put(client, Letter { priority, from, bytes, content: message });
            }
            ("get", from) => self.queue.get(client, from.to_owned()),
            ("done", "") => self.queue.done(client),
            _ => return connection.port.refuse("this port is a queue; use homing port send or homing port recv").ok(),
        }
        connection.awaits_outcome = true;
        Some(())
    }

    fn tell(&mut self, client: Client, outcome: Outcome) -> Option<()> {
        let Connection { port, awaits_outcome, .. } = self.clients.get_mut(&client)?;
        *awaits_outcome = false;
        let sent = match outcome {
            Outcome::Done => port.send(b"ok", &[]),
            Outcome::Cancelled => port.send(b"cancelled", &[]),
            Outcome::NoMemory => port.refuse("the queue has used up its memory"),
            Outcome::Lent => {
                let Letter { priority, from, content, .. } = self.queue.lent_to(client)?;
                let rights: Vec<_> = content.rights.iter().map(AsFd::as_fd).collect();
                port.send(
                    &[format!("message {priority} {from}\n").as_bytes(), &content.body].concat(),
                    &rights,
                )
            }
        };
        sent.ok()
    }

    fn dismiss(&mut self, client: Client) {
        self.clients.remove(&client);
        self.queue.leave(client);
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
const LETTER_BYTES: u64 = 256;
