//! Startup of a guest warden: it reads the offer and waits for the home warden to connect.

use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use handoff::decide;
use ipc_home::guest::Terms;
use machine::spin::AdaptiveSpin;
use migration::arrive::cgroups::FamilyCgroups;
use migration::process::tracee::Waiter;
use tokio::sync::mpsc;
use transport::channel::Channel;
use transport::endpoint::WardenEndpoint;
use transport::identity::WardenKey;

use super::channels::Partners;
use super::lease::{LEASE_EXPIRED, LEASE_MAX, write_lease_expired_marker};
use super::requests::ReplyData;
use super::{Event, GuestWarden, Stage, call_streams};
use crate::backlog::Backlog;
use crate::common::{call_connection_options, listen};
use crate::control::Accept;
use crate::messages::ToGuest;
use crate::parts::Reassembler;
use crate::settings::Settings;
use crate::streams::{Outbox, spawn_reader};

/// Runs the guest warden until its family has exited or migrated away.
///
/// # Errors
/// Returns the reason for an abnormal exit, for the warden's log.
pub(crate) async fn run(settings: &Settings) -> Result<(), String> {
    let waiter = Rc::new(Waiter::new().map_err(|error| error.to_string())?);
    let offer = call_streams::read_offer().await?;
    let key = Arc::new(WardenKey::generate().map_err(|error| error.to_string())?);
    // Home's lease applies, regardless of the lease that this node uses for its own families.
    let (ports, options) = (settings.ports.clone(), call_connection_options(LEASE_MAX));
    let endpoint =
        WardenEndpoint::bind_with(&key, settings.ip, ports, options).map_err(|error| error.to_string())?;
    let endpoint = Rc::new(endpoint);
    endpoint.allow(offer.home_key);
    let (events, inbox) = mpsc::unbounded_channel();
    let request_events = events.clone();
    listen(
        &settings.control,
        move |agent_request| drop(request_events.send(Event::AgentRequest(agent_request))),
        |_| {},
    )
    .map_err(|error| format!("cannot listen on {}: {error}", settings.control.display()))?;
    call_streams::accept_offer(Accept { addr: endpoint.local_addr(), key: key.hash() }).await?;
    let joined = tokio::time::timeout(CONNECT_TIMEOUT, async {
        // Connect back to home. QUIC lets only the client change its address, and the endpoint follows changes of
        // home's.
        let incoming = endpoint.accept().await?;
        let dialled = endpoint.connect(incoming.remote_address(), offer.home_key).await;
        let connection =
            dialled.inspect_err(|error| tracing::warn!(%error, "cannot connect to the home warden")).ok()?;
        endpoint.follow(&connection);
        let (channel, sender, receiver) = connection.accept().await?;
        (channel == Channel::Control).then_some((connection, sender, receiver))
    });
    let (connection, sender, receiver) =
        joined.await.ok().flatten().ok_or("the home warden did not connect in time")?;
    let control = events.clone();
    let backlog = Backlog::for_connection(&connection);
    let control_backlog = backlog.stream();
    let mut assembly = Reassembler::default();
    spawn_reader(receiver, Arc::clone(&control_backlog), move |frame| {
        let message = match frame {
            Some((ToGuest::Part(part), _, charge)) => {
                let Some(message) = assembly.add(&part) else { return };
                Some((message, charge))
            }
            frame => frame.map(|(message, _, charge)| (message, charge)),
        };
        drop(control.send(Event::Control(message)));
    });
    let mut warden = GuestWarden {
        name: settings.node_name.clone(),
        process: offer.process,
        home_name: offer.home_name,
        home_vdso: None,
        terms: Terms::default(),
        nice: offer.needs.nice,
        waiter,
        key,
        settings: settings.clone(),
        home_key: offer.home_key,
        endpoint: Rc::clone(&endpoint),
        connection,
        link: None,
        control: Outbox::new(sender, control_backlog),
        backlog,
        fetches: None,
        calls: HashMap::new(),
        events,
        stage: Stage::Empty,
        preparation: None,
        decisions: decide::Guest::default(),
        exit_reason: None,
        reply_data: ReplyData::default(),
        pending_step: None,
        pending_since: Instant::now(),
        refused_reported: (0, Instant::now()),
        groups: FamilyCgroups::default(),
        oom_kills: 0,
        spinner: AdaptiveSpin::default(),
        partners: Partners::default(),
        sending: None,
        mapping_requests: VecDeque::new(),
        cancelled_transfers: VecDeque::new(),
    };

    let ended = warden.serve(inbox).await;
    warden.publish_cpu_time();
    if ended.as_ref().is_err_and(|reason| reason == LEASE_EXPIRED) {
        // Home is unreachable from here, but this node's agent may still reach home's agent.
        write_lease_expired_marker(&settings.control);
    } else {
        let _ = std::fs::remove_file(&settings.control);
    }
    // Kill the bodies first, then close the connection so that home learns of it immediately.
    drop(warden);
    endpoint.close().await;
    ended
}

/// Timeout from accepting the offer until the home warden has connected.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
