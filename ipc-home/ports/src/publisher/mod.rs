//! The agent's side of ports: finds this node's ports and publishes their list, and keeps the relay running and up to
//! date while the cluster has any port.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use machine::clock::unix_ms;
use machine::sys::readiness;
use rustix::fs::inotify::{self, CreateFlags};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::{mpsc, watch};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};
use transport::NodeId;
use transport::text::Text;

use crate::control::Member;
use crate::names::{PORTS_MAX, PortList};
use crate::relay::RelaySettings;
use crate::users::TrustRule;
use parking_lot::Mutex;
use prober::PortProber;
use supervisor::RelaySupervisor;

pub(crate) mod directory;
mod mounts;
pub(crate) mod prober;
mod quota;
mod scan;
mod supervisor;
mod tree;

pub use mounts::{NO_MOUNTS_VARIABLE, unmount_all};
pub use quota::{LimitExceeded, check_limits};

/// The agent's handle to the task that publishes this node's ports and supervises the relay.
#[derive(Clone, Debug)]
pub struct PortPublisher {
    root: PathBuf,
    own_list: watch::Sender<PortList>,
    cluster: watch::Sender<ClusterPorts>,
    prober: Arc<Mutex<PortProber>>,
}

/// The inotify instance that watches this node's ports directory, if one could be created.
type Inotify = Option<Arc<AsyncFd<OwnedFd>>>;

/// The agent's view of the cluster's members and their port lists.
#[derive(Clone, Debug, Default)]
struct ClusterPorts {
    /// All members, including this node.
    members: Vec<Member>,
    port_lists: BTreeMap<NodeId, Arc<PortList>>,
}

/// Configuration for starting the relay and attaching to it.
#[derive(Debug)]
pub struct RelayConfig {
    /// Path of the `homing` binary.
    pub program: PathBuf,
    /// Path of the relay's log file.
    pub log: PathBuf,
    /// Settings that are fixed for the relay's lifetime.
    pub settings: RelaySettings,
    /// The rules that say on behalf of which users other nodes may connect.
    pub trust_rules: Vec<TrustRule>,
}

impl PortPublisher {
    /// Creates this node's directory below the ports root `root`.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn new(root: PathBuf, node: &str) -> io::Result<PortPublisher> {
        directory::create_node_dir(&root, node)?;
        let own_list = watch::Sender::new(PortList { version: (unix_ms(), 0), ..PortList::default() });
        Ok(PortPublisher { root, own_list, cluster: watch::Sender::default(), prober: Arc::default() })
    }

    /// Returns the ports root, which has a directory for each node.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Scans for ports and supervises the relay, forever. Sends this node's port list to `port_lists` for the other
    /// nodes, and warnings for the event log to `notices`.
    pub async fn run(
        self,
        config: RelayConfig,
        port_lists: watch::Sender<Option<PortList>>,
        notices: mpsc::Sender<Text>,
    ) {
        let node_dir = self.root.join(&config.settings.node_name);
        let watcher = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).map_err(io::Error::from);
        let watcher = watcher.and_then(readiness::register_readable).ok().map(Arc::new);
        // Scan before publishing anything: an empty port list from a restarted agent would remove ports and break
        // connections.
        self.scan(node_dir.clone(), watcher.clone()).await;
        let (own_list, cluster) = (self.own_list.subscribe(), self.cluster.subscribe());
        let supervisor =
            RelaySupervisor { publisher: &self, config, port_lists, warnings: &notices, own_list, cluster };
        tokio::join!(self.scan_loop(node_dir, watcher, &notices), supervisor.run());
    }

    /// Sets the member list, which includes this node.
    pub fn set_members(&self, members: Vec<Member>) {
        self.cluster.send_if_modified(|cluster| {
            if cluster.members == members {
                return false;
            }
            let has_left = |id: &NodeId| members.iter().all(|member| member.id != *id);
            for id in cluster.members.iter().map(|member| member.id).filter(has_left) {
                cluster.port_lists.remove(&id);
            }
            cluster.members = members;
            true
        });
    }

    /// Stores a port list received from another node, unless it is outdated.
    pub fn on_port_list(&self, node: NodeId, mut port_list: PortList) {
        port_list.ports.truncate(PORTS_MAX);
        self.cluster.send_modify(|cluster| {
            let (agent_started_ms, number) = port_list.version;
            let is_newer =
                |stored: &Arc<PortList>| stored.version.0 != agent_started_ms || stored.version.1 < number;
            if cluster.port_lists.get(&node).is_none_or(is_newer) {
                cluster.port_lists.insert(node, Arc::new(port_list));
            }
        });
    }

    /// Creates a user's directory on demand. Only those of users in `/etc/passwd` are created in advance.
    pub fn ensure_user_dir(&self, uid: u32) {
        if let Err(error) = directory::ensure_user_dir(&self.root, uid) {
            tracing::warn!(uid, %error, "cannot create a user's ports directory");
        }
    }

    /// Rescans the ports directory soon after each change and then every second, because no event reports that a server
    /// has started listening on its new file or has died.
    async fn scan_loop(&self, node_dir: PathBuf, watcher: Inotify, notices: &mpsc::Sender<Text>) {
        let mut pause = SCAN_INTERVAL;
        let mut last_seen: BTreeMap<LimitExceeded, Instant> = BTreeMap::new();
        loop {
            let change = async {
                let Some(watcher) = &watcher else { return sleep(SCAN_INTERVAL).await };
                let read = |watcher: &OwnedFd| Ok(rustix::io::read(watcher, &mut [0; 1 << 14])?);
                // Ignore the event's content: the whole tree is rescanned.
                let _ = watcher.async_io(Interest::READABLE, read).await;
            };
            let max_pause =
                if self.own_list.borrow().ports.is_empty() { NO_PORTS_SCAN_INTERVAL } else { SCAN_INTERVAL };
            let has_changed = timeout(pause.min(max_pause), change).await.is_ok();
            pause = if has_changed { RESCAN_DELAY } else { (pause * 4).min(max_pause) };
            let started = Instant::now();
            last_seen.retain(|_, at| at.elapsed() < LIMIT_REPORT_COOLDOWN);
            for limit in self.scan(node_dir.clone(), watcher.clone()).await {
                let text = match limit {
                    LimitExceeded::SymlinkTimeout(_) => limit.to_string(),
                    _ => format!("some ports are missing on other nodes: {limit}; remove unused ones"),
                };
                if last_seen.contains_key(&limit) || notices.try_send(text.as_str().into()).is_ok() {
                    last_seen.insert(limit, started);
                }
            }
            // Rate-limit the scans, so that a user who changes files constantly costs only a fraction of a CPU.
            sleep((started.elapsed() * 4).clamp(RESCAN_DELAY, SCAN_INTERVAL / 2)).await;
        }
    }

    /// Scans the ports directory once and updates this node's port list. Returns the limits that were exceeded.
    async fn scan(&self, node_dir: PathBuf, watcher: Inotify) -> BTreeSet<LimitExceeded> {
        let listed = self.own_list.borrow().ports.clone();
        let prober = Arc::clone(&self.prober);
        let scanned = spawn_blocking(move || {
            let mut prober = prober.lock();
            scan::scan_ports(&node_dir, watcher.as_deref().map(AsyncFd::get_ref), &listed, &mut prober)
        });
        let Ok((ports, exceeded_limits)) = scanned.await else { return BTreeSet::new() };
        self.update_port_list(|port_list| port_list.ports = ports);
        exceeded_limits
    }

    /// Applies `change` to this node's port list, and increments its version if it differs.
    fn update_port_list(&self, change: impl FnOnce(&mut PortList)) {
        self.own_list.send_if_modified(|port_list| {
            let before = port_list.clone();
            change(port_list);
            let is_new = *port_list != before;
            port_list.version.1 += u64::from(is_new);
            is_new
        });
    }
}

const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between scans while this node has no port.
const NO_PORTS_SCAN_INTERVAL: Duration = Duration::from_secs(30);
const RESCAN_DELAY: Duration = Duration::from_millis(15);

/// An exceeded limit on the number of ports is logged again only after the node has stayed within it for this long.
const LIMIT_REPORT_COOLDOWN: Duration = Duration::from_secs(60);
