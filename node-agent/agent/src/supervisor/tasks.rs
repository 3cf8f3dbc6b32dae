//! Background tasks that communicate with wardens on behalf of the agent's event loop.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use machine::exit::error_chain;
use machine::reason::ReasonCode;
use protocol::control::{Offer, ToWarden, WardenStatus};
use protocol::peer::PeerResponse;
use tokio::sync::mpsc;
use tokio::time::Instant;
use transport::ProcessId;

use super::WardenSupervisor;
use crate::event::Event;
use crate::mover::{self, INSPECTION_TIMEOUT, Refusal};
use crate::warden_client::WardenError;

/// Passes commands and replies between the state machine of one migration and the home warden, starting the warden if
/// necessary.
pub(crate) async fn drive_home_warden(
    supervisor: Arc<WardenSupervisor>,
    ProcessId { pid, start_ticks, .. }: ProcessId,
    mut commands: mpsc::Receiver<ToWarden>,
    move_id: u64,
    events: mpsc::Sender<Event>,
) {
    let notify_mover = async |event| Event::Mover { move_id, event }.send_to(&events).await;
    let deadline = Instant::now() + INSPECTION_TIMEOUT;
    let relay = async {
        let mut connection = supervisor.connect_home_warden(pid, start_ticks, deadline).await?;
        notify_mover(mover::Event::HomeWardenConnected).await;
        // An idle warden whose family is at home exits, possibly just as we connect. In that case reconnect once.
        let mut first_command: Option<ToWarden> = None;
        let mut may_be_exiting = true;
        loop {
            let received = tokio::select! {
                command = commands.recv() => {
                    let Some(command) = command else { return Ok::<(), WardenError>(()) };
                    let sent = connection.send(&command).await.map(|()| None);
                    first_command.get_or_insert(command);
                    sent
                }
                received = connection.recv() => received.map(Some),
            };
            match received {
                Ok(None) => continue,
                Ok(Some(message)) => notify_mover(mover::Event::WardenMessage(message)).await,
                Err(_)
                    if may_be_exiting
                        && matches!(
                            first_command,
                            None | Some(ToWarden::Prepare | ToWarden::PrepareAlone)
                        ) =>
                {
                    connection = supervisor.connect_home_warden(pid, start_ticks, deadline).await?;
                    if let Some(prepare) = &first_command {
                        connection.send(prepare).await?;
                    }
                }
                Err(error) => return Err(error),
            }
            may_be_exiting = false;
        }
    };
    if let Err(error) = relay.await {
        notify_mover(mover::Event::WardenLost(error_chain(&error))).await;
    }
}

/// Handles a peer's request to start a guest warden here. `home_ip` is the address of the peer's wardens.
pub(crate) async fn start_guest_warden(
    supervisor: Arc<WardenSupervisor>,
    offer: Box<Offer>,
    home_ip: Option<IpAddr>,
    events: mpsc::Sender<Event>,
) -> PeerResponse {
    let deadline = Instant::now() + GUEST_WARDEN_START_TIMEOUT;
    match supervisor.start_guest_warden(&offer, deadline).await {
        Ok((mut accept, pid, socket)) => {
            accept.addr.set_ip(supervisor.ip_for_peer(home_ip));
            // Register the warden now, so that its exit is noticed even before it reports its first status.
            let status =
                WardenStatus::new(pid, accept.key, offer.process, &offer.home_name, &supervisor.node_name);
            let requested_at = Instant::now().into_std();
            Event::WardenStatusReceived { socket, requested_at, status: Ok(status) }.send_to(&events).await;
            PeerResponse::Accepted(accept)
        }
        Err(error) => {
            let has_no_ports = matches!(error, WardenError::NoUdpPorts(_));
            let code = if has_no_ports { ReasonCode::UdpPorts } else { ReasonCode::Other };
            PeerResponse::Refused(vec![Refusal::Warden { reason: error_chain(&error).into(), code }])
        }
    }
}

/// Timeout for starting a guest warden. It is shorter than the requester's timeout, so that the error still reaches the
/// requester.
const GUEST_WARDEN_START_TIMEOUT: Duration = Duration::from_secs(4);
