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
use crate::end::{CloseKind, LocalEnd, ReadOutcome};

pub(super) struct Forwarder {
    pub(super) end: Rc<LocalEnd>,
    pub(super) send_queue: SendQueue,
    pub(super) context: ConnContext,
    pub(super) role: ForwarderRole,
    pub(super) state: watch::Sender<ForwarderState>,
    /// The connection to which incoming data goes after the program has passed its end to another node. Locked while a
    /// message is delivered.
    pub(super) splice_target: Mutex<Option<SendQueue>>,
    /// Whether the connection was spliced to another one. If so, a close by the program no longer closes the relay
    /// connection.
    pub(super) is_spliced: Cell<bool>,
    pub(super) direct_channel: DirectChannelState,
}

#[derive(Clone, Copy)]
pub(super) struct ForwarderRole {
    /// Whether this end offers shortcuts, which bypass nodes that only forward the connection. Exactly one end does.
    pub(super) offers_shortcuts: bool,
    /// How many relays have forwarded the passed descriptor that this forwarder serves.
    pub(super) hops: u8,
    /// Whether a program passed this end to the relay and may have kept a copy. Otherwise the relay created it.
    pub(super) is_passed: bool,
}

impl ForwarderRole {
    pub(super) const CLIENT: ForwarderRole =
        ForwarderRole { offers_shortcuts: true, hops: 0, is_passed: false };
    pub(super) const SERVER: ForwarderRole =
        ForwarderRole { offers_shortcuts: false, ..ForwarderRole::CLIENT };

    pub(super) fn passed(offers_shortcuts: bool) -> ForwarderRole {
        ForwarderRole { offers_shortcuts, hops: 0, is_passed: true }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ForwarderState {
    Open,
    /// The program has closed its end, and all its data is queued on the relay connection.
    Closed,
    Finished,
}

impl Forwarder {
    pub(super) fn start(
        end: Rc<LocalEnd>,
        relay_conn: RelayConnection,
        context: ConnContext,
        role: ForwarderRole,
    ) {
        let forwarder = Rc::new(Forwarder {
            end,
            send_queue: relay_conn.send_queue.clone(),
            context,
            role,
            state: watch::Sender::new(ForwarderState::Open),
            splice_target: Mutex::new(None),
            is_spliced: Cell::new(false),
            direct_channel: DirectChannelState::default(),
        });
        forwarder.context.relay.forwarders.borrow_mut().insert(forwarder.end.id, Rc::downgrade(&forwarder));
        spawn_local(async move {
            let outbound = async {
                forwarder.forward_outbound().await?;
                std::future::pending().await
            };
            let result = tokio::select! {
                failed = outbound => failed,
                result = forwarder.forward_inbound(relay_conn) => result,
            };
            forwarder.state.send_replace(ForwarderState::Finished);
            if let Err(error) = result {
                forwarder.context.report_reset(&error);
                forwarder.send_queue.close(CloseKind::Reset);
                if let Some(splice_target) = &*forwarder.splice_target.lock().await {
                    splice_target.close(CloseKind::Reset);
                }
            }
        });
    }

    async fn forward_outbound(&self) -> io::Result<()> {
        let mut reached_eof = false;
        while !reached_eof && self.send_queue.wait_for_space().await {
            let read = self.end.read().await?;
            self.direct_channel.before_sending().await;
            reached_eof = !self.send(read, &self.send_queue, self.role.is_passed)?;
        }
        if !reached_eof {
            self.end.shutdown(Shutdown::Read);
        } else if !self.end.is_closed() {
            self.send_queue.send_control(Frame::HalfClose);
        }
        let close_kind = self.end.wait_closed().await?;
        if reached_eof {
            // Release the held data, because a program that has only shut down both directions may still be reading.
            self.end.consume_held()?;
        }
        if !self.is_spliced.get() {
            self.send_queue.close(close_kind);
        }
        self.state.send_replace(ForwarderState::Closed);
        Ok(())
    }

    /// Forwards one message; returns false at EOF. `counts_hops` means that a relay may have written the message, so its
    /// descriptors' hops are counted.
    pub(super) fn send(&self, read: ReadOutcome, to: &SendQueue, counts_hops: bool) -> io::Result<bool> {
        let ReadOutcome::Message(bytes, fds) = read else { return Ok(false) };
        self.context.record_message(bytes.len());
        to.send(bytes, export::export_all(fds, &self.context, counts_hops)?);
        Ok(true)
    }

    async fn forward_inbound(self: &Rc<Forwarder>, mut relay_conn: RelayConnection) -> io::Result<()> {
        loop {
            let Some(received) = self.filter_channel_message(relay_conn.recv().await).await else { continue };
            let splice_target = self.splice_target.lock().await;
            let is_transparent = *self.state.borrow() == ForwarderState::Closed;
            let flow = match &*splice_target {
                Some(to) => {
                    splice::forward_item(received, &relay_conn, to, &self.context, is_transparent).await
                }
                None => self.deliver(received, &mut relay_conn).await?,
            };
            match flow {
                ControlFlow::Continue(()) => {}
                ControlFlow::Break(Some(close_kind)) => {
                    splice_target.iter().for_each(|splice_target| splice_target.close(close_kind));
                    return if close_kind == CloseKind::Clean { self.end.consume_held() } else { Ok(()) };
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

    /// Delivers one received item to the program. Breaks with the way the connection closed, or with `None` if the
    /// program has closed its end.
    async fn deliver(
        &self,
        received: Incoming,
        relay_conn: &mut RelayConnection,
    ) -> io::Result<ControlFlow<Option<CloseKind>>> {
        match received {
            Incoming::Message(bytes, fds) => {
                let fds = import::import_all(fds, &self.context).await?;
                if self.end.write(&bytes, fds, Some(self.context.worker.credentials)).await? {
                    relay_conn.mark_delivered();
                    self.context.record_message(bytes.len());
                } else if self.end.is_closed() {
                    return Ok(ControlFlow::Break(None));
                } else if self.send_queue.delivery().is_first_undelivered() {
                    self.send_queue.send_control(Frame::StopReading);
                }
            }
            Incoming::Control(Frame::Route(route)) => {
                relay_conn.reroute(&self.context, route, self.role.offers_shortcuts).await
            }
            Incoming::Control(Frame::HalfClose) => self.end.shutdown(Shutdown::Write),
            Incoming::Control(_) => self.end.shutdown(Shutdown::Read),
            Incoming::Closed(close_kind) => return Ok(ControlFlow::Break(Some(close_kind))),
        }
        Ok(ControlFlow::Continue(()))
    }
}
