//! The relay: one process of each node that joins programs to the ports of other homes.
//!
//! ```text
//! client ── mirror ── junction ══ line ══ junction ── server
//!           its node's relay      QUIC    home's relay
//! ```
//! It runs while the cluster has a port, on one thread. Connections go on without the agent, which only brings news of
//! names and of the other relays' keys.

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

/// What a relay is started with.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Settings {
    /// The directory of all homes.
    pub root: PathBuf,
    /// Where it is written down which control group it has gone to.
    pub records: PathBuf,
    /// This node.
    pub node_id: NodeId,
    /// This node.
    pub node_name: String,
    /// What its UDP socket is bound to.
    pub ip: IpAddr,
    /// It takes one of them.
    pub udp_ports: RangeInclusive<u16>,
    /// How long connections outlast a silent node.
    pub lease: Duration,
}

struct Relay {
    settings: Settings,
    endpoint: WardenEndpoint,
    trust: RefCell<Vec<Trust>>,
    nodes: nodes::Nodes,
    tickets: ticket::Tickets,
    memfds: memfds::Memfds,
    /// By these it knows a descriptor whose other end is its own.
    ends: RefCell<HashMap<EndId, Weak<Junction>>>,
    /// Ends that programs have given away.
    borrowed: RefCell<HashMap<EndId, Weak<End>>>,
    /// Shortcuts that were offered and not taken yet.
    offers: RefCell<HashMap<protocol::Token, oneshot::Sender<link::Stream>>>,
    /// Held while the usage of the ports is found out.
    looking: Arc<Mutex<Inspector>>,
    /// This machine has left its cluster, and is another node.
    dismissed: Notify,
    /// What was noted lately, and when.
    noted: RefCell<HashMap<String, Instant>>,
    /// Hears of each short message: the next one may follow sooner than a thread wakes.
    alert: mpsc::UnboundedSender<()>,
    notices: mpsc::Sender<Text>,
    /// Their other end; held while an agent is attached.
    agent: Mutex<mpsc::Receiver<Text>>,
}

/// Runs the verb until it is not needed, or until SIGTERM. A line on standard output says that it serves.
///
/// # Errors
/// When another relay runs, or a socket cannot be opened.
pub fn main(settings: &Settings) -> io::Result<()> {
    let lock = File::create(settings.records.join("relay.lock"))?;
    lock.try_lock().map_err(|_| io::Error::other("another relay is still there"))?;
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().max_blocking_threads(2 * blocking::THREADS_MAX).build()?;
    sweep(settings)?;
    let tasks = LocalSet::new();
    // As a task it is polled only when it is woken itself, not with each message.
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
        relay.note(format!("the ports below {OF_THE_NODE}/ are missing: {error}"));
    }
    if let Err(error) = bypass::listen(&relay) {
        relay.note(format!("ports of other homes have no direct ways: {error}"));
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
                self.note(format!("the relay has lost its address: {}", chain(&error)));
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

    /// Tells the users, but not the same again and again.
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

/// Removes all that a relay makes; its socket last, by which the agent knows that something is left.
fn sweep(settings: &Settings) -> io::Result<()> {
    mirror_files::sweep(&settings.root)?;
    // After a clean end they are not there.
    let _ = fs::remove_dir_all(own_ports(settings));
    let _ = fs::remove_file(control::socket(&settings.root));
    Ok(())
}

fn own_ports(settings: &Settings) -> PathBuf {
    settings.root.join(&settings.node_name).join(OF_THE_NODE)
}

const IDLE_MAX: Duration = Duration::from_secs(10);

/// After a cut the next packet comes no later than this.
const KEEP_ALIVE: Duration = Duration::from_secs(1);

const NOTED_MAX: usize = 16;
const NOTED_FOR: Duration = Duration::from_secs(60);
