//! Startup and exit of a guest warden: it reads the offer, waits for the home warden to connect, and serves it.

use std::os::fd::AsFd;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use handoff::decide;
use migration::process::tracee::Waiter;
use tokio::net::unix::pipe;
use tokio::sync::mpsc;
use tokio::time::timeout;
use transport::endpoint::WardenEndpoint;
use transport::frame::{Reader, Writer};
use transport::identity::WardenKey;

use super::wakeup::Wakeup;
use super::{
    Arrivals, CallStreams, CountsSentHome, Departure, Event, FamilySetup, FamilyStage, GuestError,
    GuestWarden, HomeLink, PeerGuestLinks, WardenContext,
};
use crate::control::{GuestWardenEndpoint, Offer};
use crate::control_socket::{ActivityWatcher, listen};
use crate::endpoints::monitored_connection_options;
use crate::freezing;
use crate::settings::WardenSettings;

/// Runs the guest warden until its family has exited or migrated away.
///
/// # Errors
/// Returns the reason for an abnormal exit, for the warden's log.
pub(crate) async fn run(settings: &WardenSettings) -> Result<(), GuestError> {
    let waiter = Rc::new(Waiter::new().map_err(GuestError::WatchChildren)?);
    let offer = read_offer().await?;
    let key = Arc::new(WardenKey::generate()?);
    // Home's lease applies, regardless of the lease that this node uses for its own families.
    let (ports, options) = (settings.udp_ports.clone(), monitored_connection_options(LEASE_MAX));
    let endpoint = Rc::new(WardenEndpoint::bind(&key, settings.ip, ports, options)?);
    endpoint.allow_peer(offer.home_key);
    let (events, inbox) = mpsc::unbounded_channel();
    let agent_events = events.clone();
    let on_request = move |request| drop(agent_events.send(Event::AgentRequest(request)));
    listen(&settings.control_socket, on_request, |_| {})
        .map_err(|source| GuestError::Listen { path: settings.control_socket.clone(), source })?;
    accept_offer(GuestWardenEndpoint { addr: endpoint.local_addr(), key: key.hash() }).await?;
    let home =
        timeout(CONNECT_TIMEOUT, HomeLink::establish(Rc::clone(&endpoint), offer.home_key, events.clone()));
    let home = home.await.ok().flatten().ok_or(GuestError::ConnectTimeout)?;
    let extra_time = freezing::extra_time(offer.needs.processes as usize, offer.needs.threads as usize);
    let context = Rc::new(WardenContext { settings: settings.clone(), offer, key });
    let mut warden = GuestWarden {
        call_streams: CallStreams::new(&home, events.clone()),
        stage: FamilyStage::Empty,
        family_setup: FamilySetup::new(Rc::clone(&context), Rc::clone(&waiter), events.clone()),
        peer_guest_links: PeerGuestLinks::new(Rc::clone(&context), events.clone()),
        wakeup: Wakeup::new(events.clone()),
        departure: Departure::default(),
        arrivals: Arrivals::default(),
        reported_counts: CountsSentHome::default(),
        activity_watcher: ActivityWatcher::default(),
        state_machine: decide::GuestMachine::with_extra_start_time(extra_time),
        step_error: None,
        exit_reason: None,
        context,
        waiter,
        home,
    };

    let result = warden.serve(events, inbox).await;
    warden.context.publish_cpu_time(warden.stage.supervisor());
    if matches!(result, Err(GuestError::LeaseExpired)) {
        // Home is unreachable from here, but this node's agent may still reach home's agent.
        warden.context.publish_lease_expiry();
    } else {
        let _ = std::fs::remove_file(&settings.control_socket);
    }
    // Kill the bodies first, then close the connection so that home learns of it immediately.
    drop(warden);
    endpoint.close().await;
    result
}

/// Reads home's offer, which the agent writes to standard input.
async fn read_offer() -> Result<Offer, GuestError> {
    let pipe = pipe::Receiver::from_owned_fd(std::io::stdin().as_fd().try_clone_to_owned()?)
        .map_err(|source| GuestError::NotAPipe { stream: "input", source })?;
    let (offer, _) = Reader::new(pipe).recv::<Offer>().await?.ok_or(GuestError::NoOffer)?;
    Ok(offer)
}

async fn accept_offer(accept: GuestWardenEndpoint) -> Result<(), GuestError> {
    let pipe = pipe::Sender::from_owned_fd(std::io::stdout().as_fd().try_clone_to_owned()?)
        .map_err(|source| GuestError::NotAPipe { stream: "output", source })?;
    Ok(Writer::new(pipe).send(&accept, &[]).await?)
}

/// Timeout from accepting the offer until the home warden has connected.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Idle timeout of the connection to home. It is longer than any lease, so that only home's lease ends the family.
const LEASE_MAX: Duration = Duration::from_secs(7 * 86_400);
