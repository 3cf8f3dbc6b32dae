//! When a descriptor from one node is passed on to another, its two relay connections are spliced here until their ends
//! connect directly.
//!
//! The program may have kept a copy of the descriptor and continue to send. Only when that copy is closed does the
//! splice become *transparent* and forward routing messages.

use std::io;
use std::ops::ControlFlow;
use std::pin::pin;
use std::rc::Rc;

use ipc_home::channels::protocol::PartnerMessage;
use tokio::task::spawn_local;

use super::context::ConnContext;
use super::export::next_hop;
use super::forwarder::{Forwarder, ForwarderRole, ForwarderState};
use super::protocol::{Frame, PassedFd, Route};
use super::relay_conn::{Incoming, RelayConnection};
use super::send_queue::{OutgoingFd, SendQueue};
use crate::end::{CloseKind, LocalEnd};

/// Splices `forwarder` to `relay_conn`. `passed_end` is the program's end of `forwarder`, and `relay_conn` leads to the
/// node that it was passed to.
pub(super) async fn splice_connections(
    forwarder: Rc<Forwarder>,
    passed_end: Rc<LocalEnd>,
    relay_conn: RelayConnection,
    context: ConnContext,
) {
    match redirect(&forwarder, &passed_end, &relay_conn.send_queue).await {
        Ok(true) => drop(passed_end),
        Ok(false) => {
            let role = ForwarderRole::passed(!forwarder.role.offers_shortcuts);
            return Forwarder::start(passed_end, relay_conn, context, role);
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
            announce_detour([&back, &onward]);
        }
    };
    let forwarding = forward(relay_conn, &back, &context, || *state.borrow() != ForwarderState::Open);
    let (close_kind, ()) = tokio::join!(forwarding, on_last_close);
    back.close(close_kind);
}

/// Redirects the forwarder to `onward`, after forwarding the unread data of both directions. Returns false if the
/// forwarder has closed in the meantime.
async fn redirect(forwarder: &Forwarder, passed_end: &LocalEnd, onward: &SendQueue) -> io::Result<bool> {
    let mut lock = pin!(forwarder.splice_target.lock());
    // Keep reading while waiting for the lock: a delivery in progress may be blocked on the very end that was passed.
    let mut splice_target = loop {
        tokio::select! {
            biased;
            splice_target = &mut lock => break splice_target,
            read = async { onward.wait_for_space().await; passed_end.read().await } => {
                if !forwarder.send(read?, onward, true)? {
                    break lock.await;
                }
            }
        }
    };
    if *forwarder.state.borrow() != ForwarderState::Open || forwarder.is_spliced.replace(true) {
        return Ok(false);
    }
    if drain(forwarder, passed_end, onward, true).await? {
        onward.send_control(Frame::HalfClose);
    }
    passed_end.consume_held()?;
    *splice_target = Some(onward.clone());
    drop(splice_target);
    drain(forwarder, &forwarder.end, &forwarder.send_queue, false).await?;
    Ok(true)
}

/// Forwards all data that can be read from `from` now. Returns true at EOF.
async fn drain(
    forwarder: &Forwarder,
    from: &LocalEnd,
    to: &SendQueue,
    counts_hops: bool,
) -> io::Result<bool> {
    while to.wait_for_space().await
        && let Some(read) = from.read_now().await?
    {
        if !forwarder.send(read, to, counts_hops)? {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn forward(
    mut from: RelayConnection,
    to: &SendQueue,
    context: &ConnContext,
    is_transparent: impl Fn() -> bool,
) -> CloseKind {
    loop {
        let received = from.recv().await;
        let flow = forward_item(received, &from, to, context, is_transparent()).await;
        if let ControlFlow::Break(close_kind) = flow {
            return close_kind.unwrap_or(CloseKind::Reset);
        }
    }
}

/// Forwards one received item. Breaks with the way the connection closed, or with `None` if the target is closed.
pub(super) async fn forward_item(
    received: Incoming,
    from: &RelayConnection,
    to: &SendQueue,
    context: &ConnContext,
    is_transparent: bool,
) -> ControlFlow<Option<CloseKind>> {
    match received {
        Incoming::Closed(close_kind) => return ControlFlow::Break(Some(close_kind)),
        Incoming::Control(Frame::Route(_)) if !is_transparent => {}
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

/// Forwards a descriptor found in a spliced message. No local program ever holds it.
fn forward_fd(passed_fd: PassedFd, inbound: RelayConnection, parent: &ConnContext) -> io::Result<OutgoingFd> {
    let context = parent.for_passed_fd()?;
    let start = move |outbound: RelayConnection| {
        spawn_local(async move {
            let (back, onward) = (inbound.send_queue.clone(), outbound.send_queue.clone());
            announce_detour([&back, &onward]);
            let pump = async |from, to: SendQueue| to.close(forward(from, &to, &context, || true).await);
            tokio::join!(pump(inbound, onward), pump(outbound, back));
        });
    };
    Ok((PassedFd { hops: next_hop(passed_fd.hops)?, ..passed_fd }, parent.uid(), Box::new(start)))
}

fn announce_detour(send_queues: [&SendQueue; 2]) {
    send_queues.iter().for_each(|send_queue| send_queue.send_control(Frame::Route(Route::Detour)));
}
