//! Startup of a guest warden: it reads the offer and waits for the home warden to connect.

use std::collections::{HashMap, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ipc_home::guest::Terms;
use machine::alert::Alert;
use migration::arrive::groups::Groups;
use migration::process::tracee::Waiter;
use tokio::sync::mpsc;
use transport::channel::Channel;
use transport::endpoint::WardenEndpoint;
use transport::identity::WardenKey;

use super::lease::{LEASE_MAX, UNHEARD, leave_word};
use super::obey::Words;
use super::ways::Partners;
use super::{Event, GuestWarden, Stage, lines};
use crate::backlog::Backlog;
use crate::common::{for_calls, listen};
use crate::control::Accept;
use crate::decide;
use crate::handoff::ToGuest;
use crate::parts::Assembly;
use crate::settings::Settings;
use crate::streams::{Outbox, read};

/// Runs the guest warden until its family has exited or migrated away.
///
/// # Errors
/// Returns the reason for an abnormal exit, for the warden's log.
pub(crate) async fn run(settings: &Settings) -> Result<(), String> {
    let waiter = Rc::new(Waiter::new().map_err(|error| error.to_string())?);
    let offer = lines::read_offer().await?;
    let key = Arc::new(WardenKey::generate().map_err(|error| error.to_string())?);
    // Home's lease applies, regardless of the lease that this node uses for its own families.
    let (ports, options) = (settings.ports.clone(), for_calls(LEASE_MAX));
    let endpoint =
        WardenEndpoint::bind_with(&key, settings.ip, ports, options).map_err(|error| error.to_string())?;
    let endpoint = Rc::new(endpoint);
    endpoint.allow(offer.home_key);
    let (events, inbox) = mpsc::unbounded_channel();
    let ask = events.clone();
    listen(&settings.control, move |asked| drop(ask.send(Event::Asked(asked))), |_| {})
        .map_err(|error| format!("cannot listen on {}: {error}", settings.control.display()))?;
    lines::accept_offer(Accept { addr: endpoint.local_addr(), key: key.hash() }).await?;
    let joined = tokio::time::timeout(HOME_LIMIT, async {
        // Connect back to home. QUIC lets only the client change its address, and the endpoint follows changes of
        // home's.
        let knock = endpoint.accept().await?;
        let dialled = endpoint.connect(knock.remote_address(), offer.home_key).await;
        let connection = dialled.inspect_err(|error| tracing::warn!(%error, "cannot connect to the home warden")).ok()?;
        endpoint.follow(&connection);
        let (channel, sender, receiver) = connection.accept().await?;
        (channel == Channel::Control).then_some((connection, sender, receiver))
    });
    let (connection, sender, receiver) = joined.await.ok().flatten().ok_or("the home warden did not connect in time")?;
    let control = events.clone();
    let backlog = Backlog::of(&connection);
    let kept = backlog.stream();
    let mut assembly = Assembly::default();
    read(receiver, Arc::clone(&kept), move |frame| {
        let message = match frame {
            Some((ToGuest::Part(part), _, load)) => {
                let Some(message) = assembly.add(&part) else { return };
                Some((message, load))
            }
            frame => frame.map(|(message, _, load)| (message, load)),
        };
        drop(control.send(Event::Control(message)));
    });
    let mut warden = GuestWarden {
        name: settings.node_name.clone(),
        process: offer.process,
        home_name: offer.home_name,
        home_vdso: None,
        terms: Terms::default(),
        has_large_moves: false,
        supplements: Vec::new(),
        nice: offer.needs.nice,
        waiter,
        key,
        settings: settings.clone(),
        home_key: offer.home_key,
        endpoint: Rc::clone(&endpoint),
        connection,
        link: None,
        control: Outbox::new(sender, kept),
        backlog,
        fetches: None,
        calls: HashMap::new(),
        events,
        stage: Stage::Empty,
        preparation: None,
        decisions: decide::Guest::default(),
        end: None,
        words: Words::default(),
        wanted: None,
        wanted_since: Instant::now(),
        refused_told: (0, Instant::now()),
        groups: Groups::default(),
        memory_kills: 0,
        alert: Alert::default(),
        partners: Partners::default(),
        sending: None,
        orders: VecDeque::new(),
        given_up: VecDeque::new(),
    };

    let ended = warden.serve(inbox).await;
    warden.publish_cpu_time();
    if ended.as_ref().is_err_and(|reason| reason == UNHEARD) {
        // Home is unreachable from here, but this node's agent may still reach home's agent.
        leave_word(&settings.control);
    } else {
        let _ = std::fs::remove_file(&settings.control);
    }
    // Kill the bodies first, then close the connection so that home learns of it immediately.
    drop(warden);
    endpoint.close().await;
    ended
}

/// Timeout from accepting the offer until the home warden has connected.
const HOME_LIMIT: Duration = Duration::from_secs(10);
