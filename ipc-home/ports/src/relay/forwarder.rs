//! A forwarder copies data in both directions between a program's socket or pipe and a relay connection.

use std::cell::Cell;
use std::io;
use std::ops::ControlFlow;
use std::rc::Rc;

use rustix::net::Shutdown;
use tokio::sync::{Mutex, watch};
use tokio::task::spawn_local;

use super::context::ConnContext;
use super::direct_channel::DirectChannelState;
use super::protocol::Frame;
use super::relay_conn::{Incoming, RelayConnection};
use super::send_queue::SendQueue;
use super::{export, import, splice};
use crate::local_fd::{CloseKind, LocalFd, ReadOutcome};

/// Copies data in both directions between a local program's socket or pipe and a relay connection.
pub(super) struct Forwarder {
    pub(super) local_fd: Rc<LocalFd>,
    pub(super) send_queue: SendQueue,
    pub(super) context: ConnContext,
    pub(super) role: ForwarderRole,
    pub(super) state: watch::Sender<ForwarderState>,
    /// If the program has passed its socket or pipe to another node, the relay connection to that node, to which
    /// incoming data now goes. Locked while a message is delivered.
    pub(super) onward_send_queue: Mutex<Option<SendQueue>>,
    /// Whether the program has passed its socket or pipe to another node, so that the relay forwards between two relay
    /// connections. A close by the program then no longer closes the relay connection.
    pub(super) is_fd_passed_on: Cell<bool>,
    pub(super) direct_channel: DirectChannelState,
}

/// Where a forwarder's socket or pipe came from, and its part in rerouting the connection.
#[derive(Clone, Copy)]
pub(super) struct ForwarderRole {
    /// Whether this side offers to reroute the connection around nodes that only forward it. Exactly one of the two
    /// sides does.
    pub(super) offers_reroute: bool,
    /// How many relays have forwarded the passed descriptor that this forwarder serves.
    pub(super) fd_hops: u8,
    /// Whether a program passed the socket or pipe to the relay and may have kept a copy. Otherwise the relay created
    /// it.
    pub(super) is_passed_fd: bool,
}

impl ForwarderRole {
    pub(super) const CLIENT: ForwarderRole =
        ForwarderRole { offers_reroute: true, fd_hops: 0, is_passed_fd: false };
    pub(super) const SERVER: ForwarderRole = ForwarderRole { offers_reroute: false, ..ForwarderRole::CLIENT };

    pub(super) fn for_passed_fd(offers_reroute: bool) -> ForwarderRole {
        ForwarderRole { offers_reroute, fd_hops: 0, is_passed_fd: true }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ForwarderState {
    Open,
    /// The program has closed its socket or pipe, and all its data is queued on the relay connection.
    ClosedByProgram,
    /// The forwarder's task has ended.
    TaskEnded,
}

impl Forwarder {
    pub(super) fn start(
        local_fd: Rc<LocalFd>,
        relay_conn: RelayConnection,
        context: ConnContext,
        role: ForwarderRole,
    ) {
        let forwarder = Rc::new(Forwarder {
            local_fd,
            send_queue: relay_conn.send_queue.clone(),
            context,
            role,
            state: watch::Sender::new(ForwarderState::Open),
            onward_send_queue: Mutex::new(None),
            is_fd_passed_on: Cell::new(false),
            direct_channel: DirectChannelState::default(),
        });
        let relay = &forwarder.context.relay;
        relay.forwarders.borrow_mut().insert(forwarder.local_fd.id, Rc::downgrade(&forwarder));
        spawn_local(async move {
            let outbound = async {
                forwarder.forward_outbound().await?;
                std::future::pending().await
            };
            let result = tokio::select! {
                failed = outbound => failed,
                result = forwarder.forward_inbound(relay_conn) => result,
            };
            forwarder.state.send_replace(ForwarderState::TaskEnded);
            forwarder.direct_channel.abandon();
            if let Err(error) = result {
                forwarder.context.report_reset(&error);
                forwarder.send_queue.close(CloseKind::Reset);
                if let Some(splice_target) = &*forwarder.onward_send_queue.lock().await {
                    splice_target.close(CloseKind::Reset);
                }
            }
        });
    }

    async fn forward_outbound(&self) -> io::Result<()> {
        let mut reached_eof = false;
        while !reached_eof && self.send_queue.wait_for_space().await {
            let read = self.local_fd.read().await?;
            self.direct_channel.wait_until_may_send().await;
            reached_eof = !self.enqueue_read_outcome(read, &self.send_queue, self.role.is_passed_fd)?;
        }
        if !reached_eof {
            self.local_fd.shutdown(Shutdown::Read);
        } else if !self.local_fd.is_closed() {
            self.send_queue.send_control(Frame::HalfClose);
        }
        let close_kind = self.local_fd.wait_closed().await?;
        if reached_eof {
            // Consume the peeked data, because a program that has only shut down both directions may still be reading.
            self.local_fd.consume_peeked()?;
        }
        if !self.is_fd_passed_on.get() {
            self.send_queue.close(close_kind);
        }
        self.state.send_replace(ForwarderState::ClosedByProgram);
        Ok(())
    }

    /// Queues on `to` what was read from the program; returns false at EOF. `counts_hops` is true if a relay may have
    /// written the message, so that the hop counts of its descriptors must be incremented.
    pub(super) fn enqueue_read_outcome(
        &self,
        read: ReadOutcome,
        to: &SendQueue,
        counts_hops: bool,
    ) -> io::Result<bool> {
        let ReadOutcome::Message(bytes, fds) = read else { return Ok(false) };
        self.context.record_message(bytes.len());
        to.send(bytes, export::export_fds(fds, &self.context, counts_hops)?);
        Ok(true)
    }

    async fn forward_inbound(self: &Rc<Forwarder>, mut relay_conn: RelayConnection) -> io::Result<()> {
        loop {
            let Some(received) = self.divert_channel_message(relay_conn.recv().await).await else { continue };
            let splice_target = self.onward_send_queue.lock().await;
            let allows_reroute = *self.state.borrow() == ForwarderState::ClosedByProgram;
            let flow = match &*splice_target {
                Some(to) => {
                    splice::forward_item(received, &relay_conn, to, &self.context, allows_reroute).await
                }
                None => self.deliver(received, &mut relay_conn).await?,
            };
            match flow {
                ControlFlow::Continue(()) => {}
                ControlFlow::Break(Some(close_kind)) => {
                    splice_target.iter().for_each(|splice_target| splice_target.close(close_kind));
                    return if close_kind == CloseKind::Clean {
                        self.local_fd.consume_peeked()
                    } else {
                        Ok(())
                    };
                }
                ControlFlow::Break(None) => break,
            }
        }
        // Drop the receiving side now, so that the sender fails immediately and not after all remaining outbound data.
        drop(relay_conn);
        // This cannot fail, because the forwarder owns the sender.
        let _ = self.state.subscribe().wait_for(|state| *state != ForwarderState::Open).await;
        Ok(())
    }

    /// Delivers one item from the other relay to the program. Returns `Break(Some(_))` if the other relay has closed
    /// the connection, and `Break(None)` if the program has.
    async fn deliver(
        &self,
        received: Incoming,
        relay_conn: &mut RelayConnection,
    ) -> io::Result<ControlFlow<Option<CloseKind>>> {
        match received {
            Incoming::Message(bytes, fds) => {
                let fds = import::import_fds(fds, &self.context).await?;
                if self.local_fd.write(&bytes, fds, Some(self.context.worker.credentials)).await? {
                    relay_conn.mark_delivered();
                    self.context.record_message(bytes.len());
                } else if self.local_fd.is_closed() {
                    return Ok(ControlFlow::Break(None));
                } else if self.send_queue.delivery_state().has_one_undelivered() {
                    self.send_queue.send_control(Frame::StopReading);
                }
            }
            Incoming::Control(Frame::Route(route)) => {
                relay_conn.reroute(&self.context, route, self.role.offers_reroute).await
            }
            Incoming::Control(Frame::HalfClose) => self.local_fd.shutdown(Shutdown::Write),
            Incoming::Control(_) => self.local_fd.shutdown(Shutdown::Read),
            Incoming::Closed(close_kind) => return Ok(ControlFlow::Break(Some(close_kind))),
        }
        Ok(ControlFlow::Continue(()))
    }
}
