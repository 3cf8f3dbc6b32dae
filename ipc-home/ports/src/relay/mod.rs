//! The relay: one process on each node that connects programs to the ports of other nodes.
//!
//! ```text
//! client ── mirror ── forwarder ══ relay connection ══ forwarder ── server
//!           its node's relay      QUIC    home's relay
//! ```
//! The relay is single-threaded and runs while the cluster has any port. Connections survive without the agent, which
//! only supplies updates of the port lists and of the other relays' keys.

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

use machine::exit::error_chain;
use machine::spin::AdaptiveSpin;
use machine::sys::sockopt::refuse_passed_fds;
use serde::{Deserialize, Serialize};
use tokio::net::UnixListener;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Mutex, Notify, mpsc, oneshot};
use tokio::task::{LocalSet, spawn_local};
use tokio::time::{sleep, timeout};
use transport::NodeId;
use transport::endpoint::{Executor, Liveness, Options, TrafficProfile, WardenEndpoint};
use transport::identity::WardenKey;
use transport::text::Text;

use crate::local_fd::{LocalFd, LocalFdId};
use crate::names::NODE_INFO_DIR;
use crate::publisher::prober::PortProber;
use crate::users::TrustRule;
use crate::{blocking, control};
use forwarder::Forwarder;

pub use ipc_home::channels::partner::RELAY_SUBCOMMAND;

mod context;
mod control_server;
mod datagrams;
mod delivery;
mod direct_channel;
mod export;
mod fifos;
mod forwarder;
#[cfg(test)]
mod fuzz;
mod holders;
mod home;
mod import;
mod layout;
mod link;
mod memfds;
mod mirror;
mod mirror_files;
mod node_ports;
mod nodes;
mod protocol;
mod relay_conn;
mod send_queue;
mod slots;
mod splice;

/// Startup settings of a relay. The JSON names must not change: during an upgrade, an old agent may start a new binary.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RelaySettings {
    /// The ports root, which has a directory for each node.
    pub root: PathBuf,
    /// Directory for the relay's lock file, and for the file that names the cgroup that the relay has moved to.
    #[serde(rename = "records")]
    pub state_dir: PathBuf,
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

impl RelaySettings {
    /// Returns this node's ports directory.
    pub(crate) fn node_dir(&self) -> PathBuf {
        self.root.join(&self.node_name)
    }
}

/// The state of the relay process, which all its tasks share.
struct Relay {
    settings: RelaySettings,
    endpoint: WardenEndpoint,
    trust_rules: RefCell<Vec<TrustRule>>,
    nodes: nodes::Nodes,
    shared: context::SharedResources,
    memfds: memfds::MemfdCopies,
    /// The forwarders by their local socket or pipe, used to recognize a passed descriptor that is connected to the
    /// relay itself.
    forwarders: RefCell<HashMap<LocalFdId, Weak<Forwarder>>>,
    /// The sockets and pipes that local programs have passed to other nodes.
    passed_fds: RefCell<HashMap<LocalFdId, Weak<LocalFd>>>,
    /// This relay's unanswered offers to reroute a connection, by token. Each receives the stream that the other relay
    /// opens.
    reroute_offers: RefCell<HashMap<protocol::RerouteToken, oneshot::Sender<link::Stream>>>,
    /// Lock that serializes the scans of all processes' descriptors. It also guards the cache of resolved symlinks.
    port_prober: Arc<Mutex<PortProber>>,
    socket_holders: Arc<Mutex<holders::SocketHolders>>,
    /// Signalled when this machine has left its cluster and has a new node ID, which stops the relay.
    node_id_changed: Notify,
    /// Recently sent notices with their times, used to suppress duplicates.
    recent_warnings: RefCell<HashMap<String, Instant>>,
    /// Signalled for each short message to keep the relay busy-polling, since the next one may arrive faster than a
    /// thread wakes up.
    busy_poll_trigger: mpsc::UnboundedSender<()>,
    /// Warnings for the event log, which are sent to the agent.
    warnings: mpsc::Sender<Text>,
    /// The queue of warnings for the event log. It is locked while an agent is connected.
    warning_receiver: Mutex<mpsc::Receiver<Text>>,
}

/// Runs the relay until it is no longer needed or receives SIGTERM. Writes a line to standard output when it is ready.
///
/// # Errors
/// Fails if another relay is running or a socket cannot be opened.
pub fn main(settings: &RelaySettings) -> io::Result<()> {
    let lock = File::create(settings.state_dir.join("relay.lock"))?;
    lock.try_lock().map_err(|_| io::Error::other("another relay is already running"))?;
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().max_blocking_threads(2 * blocking::BLOCKING_THREADS_MAX).build()?;
    remove_files(settings)?;
    let tasks = LocalSet::new();
    // As a separate task, `serve` is polled only when it is woken itself, not for every message.
    let result = tasks.block_on(&runtime, tasks.spawn_local(serve(settings.clone())))?;
    runtime.block_on(async { drop(tasks) });
    runtime.shutdown_background();
    result.and(remove_files(settings))
}

async fn serve(settings: RelaySettings) -> io::Result<()> {
    let liveness = Liveness { keep_alive: KEEP_ALIVE.min(settings.lease / 4), idle_timeout: settings.lease };
    let options =
        Options { profile: TrafficProfile::Relay, executor: Executor::Local, liveness, ..Options::default() };
    let key = WardenKey::generate().map_err(io::Error::other)?;
    let endpoint = WardenEndpoint::bind(&key, settings.ip, settings.udp_ports.clone(), options);
    let endpoint = endpoint.map_err(|error| io::Error::other(error_chain(&error)))?;
    let mut terminate = signal(SignalKind::terminate())?;
    let listener = UnixListener::bind(control::socket_path(&settings.root))?;
    refuse_passed_fds(listener.as_fd());
    fs::set_permissions(control::socket_path(&settings.root), Permissions::from_mode(0o666))?;
    let (notices, notice_receiver) = mpsc::channel(QUEUED_WARNINGS_MAX);
    let (spinner, mut messages) = mpsc::unbounded_channel();
    spawn_local(async move {
        let mut spinner = AdaptiveSpin::for_relay();
        while spinner.next_event(&mut messages).await.is_some() {}
    });
    let relay = Rc::new(Relay {
        settings,
        endpoint,
        trust_rules: RefCell::default(),
        nodes: nodes::Nodes::default(),
        shared: context::SharedResources::default(),
        memfds: memfds::MemfdCopies::default(),
        forwarders: RefCell::default(),
        passed_fds: RefCell::default(),
        reroute_offers: RefCell::default(),
        port_prober: Arc::default(),
        socket_holders: Arc::default(),
        node_id_changed: Notify::new(),
        recent_warnings: RefCell::default(),
        busy_poll_trigger: spinner,
        warnings: notices,
        warning_receiver: Mutex::new(notice_receiver),
    });
    if let Err(error) = node_ports::serve(&relay, &relay.settings.node_dir().join(NODE_INFO_DIR)) {
        relay.log_event(format!("cannot serve the ports below {NODE_INFO_DIR}/: {error}"));
    }
    if let Err(error) = direct_channel::listen(&relay) {
        relay.log_event(format!("direct channels to ports of other nodes are unavailable: {error}"));
    }
    writeln!(io::stdout())?;
    tokio::select! {
        () = control_server::serve(&relay, listener) => {}
        () = mirror_files::sync_loop(&relay) => {}
        () = relay.accept_links() => {}
        () = relay.run_until_idle() => {}
        () = relay.node_id_changed.notified() => {}
        _ = terminate.recv() => {}
    }
    relay.endpoint.close().await;
    Ok(())
}

impl Relay {
    /// Does periodic cleanup, and returns once the relay has had no connections and the cluster no ports for a while.
    async fn run_until_idle(&self) {
        let (mut needed_at, mut attached_at) = (Instant::now(), Instant::now());
        while needed_at.elapsed() < IDLE_EXIT_TIMEOUT {
            sleep(Duration::from_secs(1)).await;
            self.forwarders.borrow_mut().retain(|_, forwarder| forwarder.strong_count() > 0);
            self.passed_fds.borrow_mut().retain(|_, end| end.strong_count() > 0);
            self.reroute_offers.borrow_mut().retain(|_, offer| !offer.is_closed());
            self.recent_warnings.borrow_mut().retain(|_, at| at.elapsed() < WARNING_DEDUP_WINDOW);
            if let Err(error) = self.endpoint.handle_address_change() {
                self.log_event(format!("the relay has lost its IP address: {}", error_chain(&error)));
            }
            if self.warning_receiver.try_lock().is_err() {
                attached_at = Instant::now();
            }
            let has_ports =
                self.nodes.tick(self.settings.lease) && attached_at.elapsed() < self.settings.lease;
            self.memfds.release_closed();
            if self.shared.tick() || has_ports {
                needed_at = Instant::now();
            }
        }
    }

    fn report_reset(&self, port: &str, error: &io::Error) {
        self.log_event(format!("a connection to port {port} was reset: {error}"));
    }

    /// Sends a warning to the event log, unless the same text was sent recently.
    fn log_event(&self, text: String) {
        let mut recent_notices = self.recent_warnings.borrow_mut();
        if recent_notices.len() < QUEUED_WARNINGS_MAX
            && !recent_notices.contains_key(&text)
            && self.warnings.try_send(text.as_str().into()).is_ok()
        {
            recent_notices.insert(text, Instant::now());
        }
    }
}

/// Removes all files that a relay creates. The control socket goes last, because it shows the agent that cleanup is
/// still needed.
fn remove_files(settings: &RelaySettings) -> io::Result<()> {
    mirror_files::remove_all(&settings.root)?;
    // These do not exist after a clean exit.
    let _ = fs::remove_dir_all(settings.node_dir().join(NODE_INFO_DIR));
    let _ = fs::remove_file(control::socket_path(&settings.root));
    Ok(())
}

/// Calls `attempt` every `interval` until it returns a value. Returns `None` after `max_wait`.
async fn poll_until_some<T>(
    interval: Duration,
    max_wait: Duration,
    attempt: impl AsyncFn() -> Option<T>,
) -> Option<T> {
    let poll = async {
        loop {
            match attempt().await {
                Some(value) => return value,
                None => sleep(interval).await,
            }
        }
    };
    timeout(max_wait, poll).await.ok()
}

const IDLE_EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Keep-alive interval, which bounds the delay until the next packet after a network outage.
const KEEP_ALIVE: Duration = Duration::from_secs(1);

const QUEUED_WARNINGS_MAX: usize = 16;
const WARNING_DEDUP_WINDOW: Duration = Duration::from_secs(60);
