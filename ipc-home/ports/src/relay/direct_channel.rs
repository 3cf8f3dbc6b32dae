//! Sets up a direct channel between programs of two homes. Each relay acts as a proxy for the other home's warden, and
//! forwards its own warden's messages over the relay connection.
//!
//! A warden sends [`PartnerMessage::CallsPaused`] once its program has stopped using the socket. The relay forwards it after
//! all of the program's data, so when it arrives that data is already in the receiver's socket. From then until its
//! warden disconnects, the forwarder does not touch the socket. Each relay ends with `Frame::DirectChannel(None)`, and
//! no new channel is set up until both have sent it.

use std::cell::{Cell, RefCell};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use ipc_home::channels::partner;
use ipc_home::channels::protocol::{PartnerMessage, ProcessFd};
use machine::procfs;
use machine::sockets::{self, FdTarget};
use machine::sys::untrusted::close_backlog_since;
use tokio::net::UnixStream;
use tokio::sync::{Notify, mpsc};
use tokio::task::{spawn_blocking, spawn_local};
use tokio::time::sleep;

use super::Relay;
use super::forwarder::{Forwarder, ForwarderState};
use super::protocol::Frame;
use super::relay_conn::Incoming;
use crate::local_fd::{CloseKind, IpcKind};
use crate::names::SocketKind;

/// The progress of setting up a direct channel for one relayed connection.
#[derive(Default)]
pub(super) struct DirectChannelState {
    /// Whether this relay takes part in a direct channel: true from the start of the setup until it has sent the other
    /// relay its last message about the channel.
    is_active: Cell<bool>,
    /// Signals that `is_active` has become false. It can be true again by the time a waiter runs.
    ended: Notify,
    /// True from the start of a direct channel until the other relay has sent its last message about it.
    is_active_at_peer: Cell<bool>,
    to_warden: RefCell<Option<mpsc::Sender<PartnerMessage>>>,
    /// Whether the local warden has reported that its program has stopped using the socket.
    is_local_end_held: Cell<bool>,
    /// Whether the remote warden has reported that its program has stopped using the socket.
    is_remote_end_held: Cell<bool>,
}

/// The connection to the local home warden.
struct WardenConnection {
    /// Sends messages to the warden. When this is dropped, the warden falls back from the direct channel and
    /// disconnects.
    outgoing: Option<mpsc::UnboundedSender<PartnerMessage>>,
    incoming: mpsc::UnboundedReceiver<Option<PartnerMessage>>,
    /// The program's descriptor and socket inode, for a warden that did not initiate the channel.
    program_socket: Option<(ProcessFd, u64)>,
}

impl WardenConnection {
    fn new(stream: UnixStream, program_socket: Option<(ProcessFd, u64)>) -> WardenConnection {
        let (incoming_tx, incoming) = mpsc::unbounded_channel();
        let outgoing = partner::spawn_connection(stream, move |message| drop(incoming_tx.send(message)));
        WardenConnection { outgoing: Some(outgoing), incoming, program_socket }
    }

    fn send(&self, mut message: PartnerMessage) {
        if let PartnerMessage::Offer { receiver_descriptor, inode, .. } = &mut message
            && let Some(end) = self.program_socket
        {
            (*receiver_descriptor, *inode) = end;
        }
        // A disconnect is detected on the receiving side.
        let _ = self.outgoing.as_ref().map(|outgoing| outgoing.send(message).is_ok());
    }
}

/// Starts accepting direct channel offers from this node's wardens.
pub(super) fn listen(relay: &Rc<Relay>) -> io::Result<()> {
    let relay = Rc::clone(relay);
    partner::listen(relay.settings.node_id, move |stream, _| {
        let (relay, mut warden) = (Rc::clone(&relay), WardenConnection::new(stream, None));
        spawn_local(async move {
            let Some(Some(offer @ PartnerMessage::Offer { inode, .. })) = warden.incoming.recv().await else {
                return;
            };
            let find_forwarder =
                |kind| relay.forwarders.borrow().get(&(inode, IpcKind::Socket(kind)))?.upgrade();
            let forwarder = [SocketKind::Stream, SocketKind::Seqpacket].into_iter().find_map(find_forwarder);
            let Some(forwarder) = forwarder else { return };
            let has_ended = *forwarder.state.borrow() == ForwarderState::TaskEnded;
            if !has_ended && forwarder.direct_channel.is_idle() && forwarder.is_sole_socket_user() {
                forwarder.send_queue.send_control(Frame::DirectChannel(Some(offer)));
                forwarder.start_direct_channel(Some(warden));
            }
        });
    })
}

impl DirectChannelState {
    fn is_idle(&self) -> bool {
        !self.is_active.get() && !self.is_active_at_peer.get()
    }

    /// If the local warden has taken the socket for a direct channel, waits until that channel has ended, so that the
    /// program's later data and EOF follow the channel's messages.
    pub(super) async fn wait_until_may_send(&self) {
        if self.is_local_end_held.get() {
            self.wait_for_end().await;
        }
    }

    /// Disconnects the local warden from the other relay, so that it falls back. An offer has no timeout, and keeps the program's
    /// connection open.
    pub(super) fn abandon(&self) {
        self.to_warden.take();
    }

    /// Waits until the current channel has ended, if there is one. Waiting for a later channel too would deadlock, because the
    /// caller must forward that channel's messages.
    async fn wait_for_end(&self) {
        if self.is_active.get() {
            self.ended.notified().await;
        }
    }

    /// Records the start of a channel, and returns the other relay's messages for it.
    fn begin(&self) -> mpsc::Receiver<PartnerMessage> {
        let (to_warden, from_peer) = mpsc::channel(WARDEN_QUEUE_CAPACITY);
        self.to_warden.replace(Some(to_warden));
        self.is_active.set(true);
        self.is_active_at_peer.set(true);
        from_peer
    }

    /// Records that this relay has sent its last message about the channel.
    fn end(&self) {
        self.abandon();
        self.is_local_end_held.set(false);
        self.is_remote_end_held.set(false);
        self.is_active.set(false);
        self.ended.notify_waiters();
    }
}

impl Forwarder {
    /// Diverts an item about a direct channel to the local home warden, and returns `None`. Any other item from the
    /// other relay is returned, as soon as it may be written to the program's socket.
    pub(super) async fn divert_channel_message(self: &Rc<Forwarder>, received: Incoming) -> Option<Incoming> {
        let direct_channel = &self.direct_channel;
        match received {
            Incoming::Control(Frame::DirectChannel(Some(message))) => {
                if matches!(message, PartnerMessage::Offer { .. }) && direct_channel.is_idle() {
                    self.start_direct_channel(None);
                }
                let to_warden = direct_channel.to_warden.borrow().clone()?;
                direct_channel.is_remote_end_held.update(|has| has || message == PartnerMessage::CallsPaused);
                // A warden never sends more messages than the queue holds.
                let _ = to_warden.try_send(message);
                None
            }
            Incoming::Control(Frame::DirectChannel(None)) => {
                direct_channel.is_active_at_peer.set(false);
                direct_channel.abandon();
                None
            }
            Incoming::Control(Frame::Route(_)) => Some(received),
            _ if direct_channel.is_remote_end_held.get() || matches!(received, Incoming::Closed(_)) => {
                direct_channel.abandon();
                direct_channel.wait_for_end().await;
                Some(received)
            }
            _ => Some(received),
        }
    }

    /// Returns whether this forwarder is the only user of its socket and its relay connection.
    fn is_sole_socket_user(&self) -> bool {
        !self.is_fd_passed_on.get() && Rc::strong_count(&self.local_fd) == 1
    }

    fn start_direct_channel(self: &Rc<Forwarder>, warden: Option<WardenConnection>) {
        let (forwarder, from_peer) = (Rc::clone(self), self.direct_channel.begin());
        spawn_local(async move {
            let warden = if warden.is_some() { warden } else { forwarder.connect_to_warden().await };
            if let Some(warden) = warden {
                forwarder.proxy_messages(warden, from_peer).await;
            }
            forwarder.send_queue.send_control(Frame::DirectChannel(None));
            forwarder.direct_channel.end();
        });
    }

    /// Connects to the home warden of this forwarder's program, if that program is away.
    async fn connect_to_warden(&self) -> Option<WardenConnection> {
        let inode = self.local_fd.peer_inode().filter(|_| self.is_sole_socket_user())?;
        let _guard = self.context.relay.port_prober.lock().await;
        let find = move || {
            procfs::processes().into_iter().find_map(|process| {
                let warden = procfs::tracer(process.pid)?;
                let (fd, _) =
                    sockets::fd_targets(process.pid).find(|(_, open)| *open == FdTarget::Socket(inode))?;
                Some((warden, ProcessFd { pid: process.pid, fd }))
            })
        };
        let (warden, descriptor) = spawn_blocking(find).await.ok()??;
        let stream = partner::connect(self.context.relay.settings.node_id, warden)?;
        Some(WardenConnection::new(stream, Some((descriptor, inode))))
    }

    /// Forwards messages between the warden and the other relay until the warden disconnects.
    async fn proxy_messages(
        &self,
        mut warden: WardenConnection,
        mut from_peer: mpsc::Receiver<PartnerMessage>,
    ) {
        let DirectChannelState { is_local_end_held, is_remote_end_held, .. } = &self.direct_channel;
        loop {
            let should_continue = tokio::select! {
                message = warden.incoming.recv() => match message.flatten() {
                    None => return,
                    // Give up: nothing is offloaded yet, and the reply could be stuck behind messages that the program
                    // is kept from reading.
                    Some(PartnerMessage::FinalData(_)) if !is_remote_end_held.get() => false,
                    Some(PartnerMessage::CallsPaused) if !self.flush_program_data() => false,
                    Some(message) => {
                        is_local_end_held.update(|held| held || message == PartnerMessage::CallsPaused);
                        self.send_queue.send_control(Frame::DirectChannel(Some(message)));
                        true
                    }
                },
                message = from_peer.recv() => message.map(|message| warden.send(message)).is_some(),
                // Give up if delivery is blocked: the relay connection may hold more data than the socket accepts.
                () = sleep(BLOCKED_WRITE_TIMEOUT), if is_local_end_held.get() && !is_remote_end_held.get() => self.onward_send_queue.try_lock().is_ok(),
            };
            if !should_continue {
                break;
            }
        }
        warden.outgoing = None;
        while let Some(Some(_)) = warden.incoming.recv().await {}
    }

    /// Forwards all data that the program has sent. Returns false if a direct channel is not possible.
    fn flush_program_data(&self) -> bool {
        let send = || {
            while let Some(read) = self.local_fd.try_read()? {
                if !self.enqueue_read_outcome(read, &self.send_queue, self.role.is_passed_fd)?
                    || self.send_queue.is_over_limit()
                {
                    return Ok(false);
                }
            }
            Ok(true)
        };
        self.is_sole_socket_user()
            && close_backlog_since(self.context.local_uid).is_none()
            && send().unwrap_or_else(|error| {
                self.context.report_reset(&error);
                self.send_queue.close(CloseKind::Reset);
                false
            })
    }
}

/// Capacity of the queue to the warden. A warden sends at most six messages.
const WARDEN_QUEUE_CAPACITY: usize = 8;

/// How long a blocked write to the program may delay a direct channel before its setup is abandoned.
const BLOCKED_WRITE_TIMEOUT: Duration = Duration::from_millis(5);

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn a_forwarder_does_not_wait_for_the_next_channel() {
        let (state, mut context) = (DirectChannelState::default(), Context::from_waker(Waker::noop()));
        state.begin();
        let mut waiter = pin!(state.wait_for_end());
        assert!(waiter.as_mut().poll(&mut context).is_pending());
        state.end();
        state.begin();
        assert!(waiter.poll(&mut context).is_ready());
    }
}
