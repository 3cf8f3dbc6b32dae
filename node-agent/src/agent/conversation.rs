//! Background tasks that communicate with wardens on behalf of the agent's event loop.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;
use transport::Epoch;
use wardens::control::{Accept, Offer, ToWarden, WardenRole, WardenStatus};

use super::Event;
use super::nursery::Nursery;
use super::peers::Peer;
use super::protocol::PeerResponse;
use crate::mover::{self, PREPARE_MAX, Refusal};

/// Relays commands and replies between a mover and the home warden for one move, starting the warden if necessary.
pub(super) async fn converse(
    nursery: Arc<Nursery>,
    (pid, start_ticks): (u32, u64),
    mut commands: mpsc::Receiver<ToWarden>,
    ticket: u64,
    events: mpsc::Sender<Event>,
) {
    let tell = async |event| {
        // Sending fails only if the agent is shutting down.
        let _ = events.send(Event::Move { ticket, event }).await;
    };
    let deadline = Instant::now() + PREPARE_MAX;
    let mut conversation = match nursery.home_warden(pid, start_ticks, deadline).await {
        Ok(conversation) => conversation,
        Err(error) => return tell(mover::Event::WardenLost(error.line())).await,
    };
    tell(mover::Event::WardenFound).await;
    // An idle warden whose family is at home exits, possibly just as we connect. In that case reconnect once.
    let mut first: Option<ToWarden> = None;
    let mut may_be_ending = true;
    loop {
        let heard = tokio::select! {
            command = commands.recv() => match command {
                None => return,
                Some(command) => {
                    let told = conversation.tell(&command).await.map(|()| None);
                    first.get_or_insert(command);
                    told
                }
            },
            heard = conversation.hear() => heard.map(Some),
        };
        match heard {
            Ok(None) => {}
            Ok(Some(said)) => {
                may_be_ending = false;
                tell(mover::Event::WardenSaid(said)).await;
            }
            Err(_) if may_be_ending && matches!(first, None | Some(ToWarden::Prepare)) => {
                may_be_ending = false;
                let again = async {
                    conversation = nursery.home_warden(pid, start_ticks, deadline).await?;
                    match &first {
                        Some(prepare) => conversation.tell(prepare).await,
                        None => Ok(()),
                    }
                };
                if let Err(error) = again.await {
                    return tell(mover::Event::WardenLost(error.line())).await;
                }
            }
            Err(error) => return tell(mover::Event::WardenLost(error.line())).await,
        }
    }
}

/// Returns the IP address of a node's wardens. This is the address from which its agent connected, unless that is of
/// another address family than `advertised`, the address that the node advertises.
pub(super) fn wardens_ip(home: Option<&Peer>, told: Option<IpAddr>) -> Option<IpAddr> {
    let seen = home.and_then(Peer::line).map(|line| line.remote_address().ip());
    seen.filter(|seen| told.is_none_or(|told| told.is_ipv4() == seen.is_ipv4())).or(told)
}

/// Handles a peer's request to start a guest warden here. `home_ip` is the address of the peer's wardens.
pub(super) async fn place(
    nursery: Arc<Nursery>,
    offer: Box<Offer>,
    home_ip: Option<IpAddr>,
    events: mpsc::Sender<Event>,
) -> PeerResponse {
    let deadline = Instant::now() + GUEST_START_MAX;
    match nursery.guest_warden(&offer, deadline).await {
        Ok((mut accept, pid, socket)) => {
            accept.addr.set_ip(nursery.reached_from(home_ip));
            // Register the warden now, so that its exit is noticed even before it reports its first status.
            let status = newborn(&nursery, &offer, accept, pid);
            // Sending fails only if the agent is shutting down.
            let _ = events.send(Event::WardenAnswered { socket, status: Ok(status) }).await;
            PeerResponse::Accepted(accept)
        }
        Err(error) => PeerResponse::Refused(vec![Refusal::Warden { reason: error.line().into() }]),
    }
}

/// Returns the status of a guest warden that has not received anything from home yet.
fn newborn(nursery: &Nursery, offer: &Offer, accept: Accept, pid: u32) -> WardenStatus {
    WardenStatus {
        pid,
        key: accept.key,
        role: WardenRole::Guest,
        process: offer.process,
        home_name: offer.home_name.clone(),
        at: nursery.node_name.clone(),
        epoch: Epoch(0),
        moving: true,
        processes: Vec::new(),
        calls: 0,
        call_bytes: 0,
        effects: 0,
        refused_calls: Vec::new(),
    }
}

/// Timeout for starting a guest warden. It is shorter than the requester's timeout, so that the error still reaches the
/// requester.
const GUEST_START_MAX: Duration = Duration::from_secs(4);
