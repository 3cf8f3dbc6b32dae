//! The relay: one process on each node that connects programs to the ports of other nodes.
//!
//! ```text
//! client ── mirror ── forwarder ══ relay connection ══ forwarder ── server
//!           its node's relay      QUIC    home's relay
//! ```
//! The relay is single-threaded and runs while the cluster has any port. Connections survive without the agent, which
//! only supplies updates of port names and of the other relays' keys.

use std::cell::RefCell;
use std::collections::HashMap;
use std::fs::{self, File, Permissions};
use std::io::{self, Write};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::{Duration, Instant};

use machine::alert::Alert;
use machine::exit::chain;
use migration::sys::sockopt::refuse_descriptors;
use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, Notify, mpsc, oneshot};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::sleep;
use transport::NodeId;
use transport::endpoint::{Options, Profile, Pulse, Tasks, WardenEndpoint};
use transport::identity::WardenKey;
use transport::text::Text;

use crate::end::{End, EndId};
use crate::names::OF_THE_NODE;
use crate::registrar::inspector::Inspector;
use crate::users::Trust;
use crate::{blocking, control};
use junction::Junction;

pub use ipc_home::ways::talk::RELAY_VERB;

mod bypass;
mod datagrams;
mod desk;
mod export;
mod fifos;
#[cfg(test)]
mod fuzz;
mod home;
mod import;
mod junction;
mod layout;
mod ledger;
mod line;
mod link;
mod memfds;
mod mirror;
mod mirror_files;
mod node_ports;
mod nodes;
mod outlet;
mod places;
mod protocol;
mod splice;
mod ticket;

/// Startup settings of a relay.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Settings {
    /// The ports root, which has a directory for each node.
    pub root: PathBuf,
    /// Directory for the relay's lock file and the record of the cgroup that it has moved to.
    pub records: PathBuf,
    /// This node's ID.
    pub node_id: NodeId,
    /// This node's name.
    pub node_name: String,
    /// IP address to bind the relay's UDP socket to.
    pub ip: IpAddr,
    /// UDP ports from which the relay picks one.
    pub udp_ports: RangeInclusive<u16>,
    /// How long connections survive while the other node is unreachable.
    pub lease: Duration,
}

struct Relay {
    settings: Settings,
    endpoint: WardenEndpoint,
    trust: RefCell<Vec<Trust>>,
    nodes: nodes::Nodes,
    tickets: ticket::Tickets,
    memfds: memfds::Memfds,
    /// The forwarders by their local end, used to recognize a passed descriptor whose other end the relay holds.
    ends: RefCell<HashMap<EndId, Weak<Junction>>>,
    /// Socket and pipe ends that programs have passed to other nodes.
    borrowed: RefCell<HashMap<EndId, Weak<End>>>,
    /// Shortcuts that were offered but not accepted yet.
    offers: RefCell<HashMap<protocol::Token, oneshot::Sender<link::Stream>>>,
    /// Lock that serializes scans of all processes' descriptors.
    looking: Arc<Mutex<Inspector>>,
    /// Signalled when this machine has left its cluster and has a new node ID, which stops the relay.
    dismissed: Notify,
    /// Recently sent notices with their times, used to suppress duplicates.
    noted: RefCell<HashMap<String, Instant>>,
    /// Signalled for each short message to keep the relay spinning, since the next one may arrive faster than a thread
    /// wakes up.
    alert: mpsc::UnboundedSender<()>,
    notices: mpsc::Sender<Text>,
    /// Receiving end of `notices`; locked while an agent is attached.
    agent: Mutex<mpsc::Receiver<Text>>,
}

/// Runs the relay until it is no longer needed or receives SIGTERM. Writes a line to standard output when it is ready.
///
/// # Errors
/// Fails if another relay is running or a socket cannot be opened.
pub fn main(settings: &Settings) -> io::Result<()> {
    let lock = File::create(settings.records.join("relay.lock"))?;
    lock.try_lock().map_err(|_| io::Error::other("another relay is already running"))?;
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().max_blocking_threads(2 * blocking::THREADS_MAX).build()?;
    sweep(settings)?;
    let tasks = LocalSet::new();
    // As a separate task, `serve` is polled only when it is woken itself, not for every message.
    let served = tasks.block_on(&runtime, tasks.spawn_local(serve(settings.clone())))?;
    runtime.block_on(async { drop(tasks) });
    runtime.shutdown_background();
    served.and(sweep(settings))
}

async fn serve(settings: Settings) -> io::Result<()> {
    let pulse = Pulse { keep_alive: KEEP_ALIVE.min(settings.lease / 4), silence_max: settings.lease };
    let options = Options { profile: Profile::Relay, tasks: Tasks::Local, pulse, ..Options::default() };
    let key = WardenKey::generate().map_err(io::Error::other)?;
    let endpoint = WardenEndpoint::bind_with(&key, settings.ip, settings.udp_ports.clone(), options);
    let endpoint = endpoint.map_err(|error| io::Error::other(chain(&error)))?;
    let mut terminate = signal(SignalKind::terminate())?;
    let listener = UnixListener::bind(control::socket(&settings.root))?;
    refuse_descriptors(listener.as_fd());
    fs::set_permissions(control::socket(&settings.root), Permissions::from_mode(0o666))?;
    let (notices, agent) = mpsc::channel(NOTED_MAX);
    let (alert, mut messages) = mpsc::unbounded_channel();
    spawn_local(async move {
        let mut alert = Alert::default();
        while alert.next(&mut messages).await.is_some() {}
    });
    let relay = Rc::new(Relay {
        settings,
        endpoint,
        trust: RefCell::default(),
        nodes: nodes::Nodes::default(),
        tickets: ticket::Tickets::default(),
        memfds: memfds::Memfds::default(),
        ends: RefCell::default(),
        borrowed: RefCell::default(),
        offers: RefCell::default(),
        looking: Arc::default(),
        dismissed: Notify::new(),
        noted: RefCell::default(),
        alert,
        notices,
        agent: Mutex::new(agent),
    });
    if let Err(error) = node_ports::serve(&relay, &own_ports(&relay.settings)) {
        relay.note(format!("cannot serve the ports below {OF_THE_NODE}/: {error}"));
    }
    if let Err(error) = bypass::listen(&relay) {
        relay.note(format!("direct channels to ports of other nodes are unavailable: {error}"));
    }
    writeln!(io::stdout())?;
    tokio::select! {
            () = desk::serve(&relay, listener) => {}
            () = mirror_files::keep(&relay) => {}
            () = relay.accept_links() => {}
            () = relay.while_needed() => {}
            () = relay.dismissed.notified() => {}
    _ = terminate.recv() => {}
        }
    relay.endpoint.close().await;
    Ok(())
}

impl Relay {
    async fn while_needed(&self) {
        let (mut needed_at, mut attached_at) = (Instant::now(), Instant::now());
        while needed_at.elapsed() < IDLE_MAX {
            sleep(Duration::from_secs(1)).await;
            self.ends.borrow_mut().retain(|_, junction| junction.strong_count() > 0);
            self.borrowed.borrow_mut().retain(|_, end| end.strong_count() > 0);
            self.offers.borrow_mut().retain(|_, offer| !offer.is_closed());
            self.noted.borrow_mut().retain(|_, at| at.elapsed() < NOTED_FOR);
            if let Err(error) = self.endpoint.follow_address() {
                self.note(format!("the relay has lost its IP address: {}", chain(&error)));
            }
            if self.agent.try_lock().is_err() {
                attached_at = Instant::now();
            }
            let has_names =
                self.nodes.tidy(self.settings.lease) && attached_at.elapsed() < self.settings.lease;
            self.memfds.collect();
            if self.tickets.tidy() || has_names {
                needed_at = Instant::now();
            }
        }
    }

    fn complain(&self, port: &str, error: &io::Error) {
        self.note(format!("a connection to port {port} was reset: {error}"));
    }

    /// Sends a notice to the event log, suppressing recent duplicates.
    fn note(&self, text: String) {
        let mut noted = self.noted.borrow_mut();
        if noted.len() < NOTED_MAX
            && !noted.contains_key(&text)
            && self.notices.try_send(text.as_str().into()).is_ok()
        {
            noted.insert(text, Instant::now());
        }
    }
}

/// Removes all files that a relay creates. The control socket goes last, because it shows the agent that cleanup is
/// still needed.
fn sweep(settings: &Settings) -> io::Result<()> {
    mirror_files::sweep(&settings.root)?;
    // These do not exist after a clean exit.
    let _ = fs::remove_dir_all(own_ports(settings));
    let _ = fs::remove_file(control::socket(&settings.root));
    Ok(())
}

fn own_ports(settings: &Settings) -> PathBuf {
    settings.root.join(&settings.node_name).join(OF_THE_NODE)
}

const IDLE_MAX: Duration = Duration::from_secs(10);

/// Keep-alive interval, which bounds the delay until the next packet after a network outage.
const KEEP_ALIVE: Duration = Duration::from_secs(1);

const NOTED_MAX: usize = 16;
const NOTED_FOR: Duration = Duration::from_secs(60);
