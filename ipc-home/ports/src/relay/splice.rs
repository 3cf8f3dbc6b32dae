//! When a program passes a socket or pipe that leads to one node on to another node, the relay splices the two relay
//! connections: it forwards frames between them until the outer relays [reroute](Route) the connection around it.
//!
//! The program may have kept a copy of the descriptor and continue to send. So the relay forwards the messages for
//! rerouting only once that copy is closed.

use std::io;
use std::ops::ControlFlow;
use std::pin::pin;
use std::rc::Rc;

use ipc_home::channels::protocol::PartnerMessage;
use tokio::task::spawn_local;

use super::context::ConnContext;
use super::export::increment_hops;
use super::forwarder::{Forwarder, ForwarderRole, ForwarderState};
use super::protocol::{Frame, PassedFd, RerouteMessage};
use super::relay_conn::{Incoming, RelayConnection};
use super::send_queue::{OutgoingFd, SendQueue};
use crate::local_fd::{CloseKind, LocalFd};

/// Forwards frames between the relay connection of `forwarder` and `relay_conn`. `passed_fd` is the program's side of
/// the forwarder's socket or pipe, and `relay_conn` leads to the node that the program passed it to.
pub(super) async fn splice_connections(
    forwarder: Rc<Forwarder>,
    passed_fd: Rc<LocalFd>,
    relay_conn: RelayConnection,
    context: ConnContext,
) {
    match redirect_input(&forwarder, &passed_fd, &relay_conn.send_queue).await {
        Ok(true) => drop(passed_fd),
        Ok(false) => {
            let role = ForwarderRole::for_passed_fd(!forwarder.role.offers_reroute);
            return Forwarder::start(passed_fd, relay_conn, context, role);
        }
        Err(error) => {
            forwarder.send_queue.close(CloseKind::Reset);
            relay_conn.send_queue.close(CloseKind::Reset);
            return context.report_reset(&error);
        }
    }
    let (back, onward, state) =
        (forwarder.send_queue.clone(), relay_conn.send_queue.clone(), forwarder.state.subscribe());
    drop(forwarder);
    let on_last_close = async {
        if state.clone().wait_for(|state| *state != ForwarderState::Open).await.is_ok() {
            request_reroute([&back, &onward]);
        }
    };
    let forwarding = forward_all(relay_conn, &back, &context, || *state.borrow() != ForwarderState::Open);
    let (close_kind, ()) = tokio::join!(forwarding, on_last_close);
    back.close(close_kind);
}

/// Makes the forwarder send its incoming data to `onward` and no longer to the program, after forwarding the unread
/// data of both directions. Returns false if the forwarder has closed in the meantime.
async fn redirect_input(forwarder: &Forwarder, passed_fd: &LocalFd, onward: &SendQueue) -> io::Result<bool> {
    let mut lock = pin!(forwarder.onward_send_queue.lock());
    // Keep reading while waiting for the lock: a delivery in progress may be blocked on the very socket that was
    // passed.
    let mut splice_target = loop {
        tokio::select! {
            biased;
            splice_target = &mut lock => break splice_target,
            read = async { onward.wait_for_space().await; passed_fd.read().await } => {
                if !forwarder.enqueue_read_outcome(read?, onward, true)? {
                    break lock.await;
                }
            }
        }
    };
    if *forwarder.state.borrow() != ForwarderState::Open || forwarder.is_fd_passed_on.replace(true) {
        return Ok(false);
    }
    if drain(forwarder, passed_fd, onward, true).await? {
        onward.send_control(Frame::HalfClose);
    }
    passed_fd.consume_peeked()?;
    *splice_target = Some(onward.clone());
    drop(splice_target);
    drain(forwarder, &forwarder.local_fd, &forwarder.send_queue, false).await?;
    Ok(true)
}

/// Forwards all data that can be read from `from` now. Returns true at EOF.
async fn drain(forwarder: &Forwarder, from: &LocalFd, to: &SendQueue, counts_hops: bool) -> io::Result<bool> {
    while to.wait_for_space().await
        && let Some(read) = from.read_now().await?
    {
        if !forwarder.enqueue_read_outcome(read, to, counts_hops)? {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn forward_all(
    mut from: RelayConnection,
    to: &SendQueue,
    context: &ConnContext,
    allows_reroute: impl Fn() -> bool,
) -> CloseKind {
    loop {
        let received = from.recv().await;
        let flow = forward_item(received, &from, to, context, allows_reroute()).await;
        if let ControlFlow::Break(close_kind) = flow {
            return close_kind.unwrap_or(CloseKind::Reset);
        }
    }
}

/// Forwards one item between two spliced relay connections. Returns `Break(Some(_))` if `from` has closed, and
/// `Break(None)` if `to` has.
pub(super) async fn forward_item(
    received: Incoming,
    from: &RelayConnection,
    to: &SendQueue,
    context: &ConnContext,
    allows_reroute: bool,
) -> ControlFlow<Option<CloseKind>> {
    match received {
        Incoming::Closed(close_kind) => return ControlFlow::Break(Some(close_kind)),
        Incoming::Control(Frame::Route(_)) if !allows_reroute => {}
        // Decline direct channels: other processes may also send on a spliced connection.
        Incoming::Control(Frame::DirectChannel(Some(PartnerMessage::Offer { .. }))) => {
            from.send_queue.send_control(Frame::DirectChannel(None))
        }
        Incoming::Control(Frame::DirectChannel(_)) => {}
        Incoming::Control(frame) => {
            to.wait_for_space().await;
            to.send_control(frame);
        }
        Incoming::Message(..) if !to.wait_for_space().await => return ControlFlow::Break(None),
        Incoming::Message(bytes, fds) => {
            match fds.into_iter().map(|(fd, inbound)| forward_fd(fd, inbound, context)).collect() {
                Ok(fds) => {
                    to.send(bytes, fds);
                    from.mark_delivered();
                }
                Err(error) => {
                    context.report_reset(&error);
                    return ControlFlow::Break(Some(CloseKind::Reset));
                }
            }
        }
    }
    ControlFlow::Continue(())
}

/// Forwards a descriptor that is passed in a message between two spliced relay connections. No local program ever holds
/// it.
fn forward_fd(passed_fd: PassedFd, inbound: RelayConnection, parent: &ConnContext) -> io::Result<OutgoingFd> {
    let context = parent.for_passed_fd()?;
    let start = move |outbound: RelayConnection| {
        spawn_local(async move {
            let (back, onward) = (inbound.send_queue.clone(), outbound.send_queue.clone());
            request_reroute([&back, &onward]);
            let pump = async |from, to: SendQueue| to.close(forward_all(from, &to, &context, || true).await);
            tokio::join!(pump(inbound, onward), pump(outbound, back));
        });
    };
    let hops = increment_hops(passed_fd.hops)?;
    Ok((PassedFd { hops, ..passed_fd }, parent.client_uid(), Box::new(start)))
}

/// Tells the relays on both sides that this node only forwards their connection, so that they reroute it.
fn request_reroute(send_queues: [&SendQueue; 2]) {
    send_queues.iter().for_each(|send_queue| send_queue.send_control(Frame::Route(RerouteMessage::Detour)));
}
