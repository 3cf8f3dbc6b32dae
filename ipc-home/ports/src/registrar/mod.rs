//! The agent's side of ports: lists this node's ports, and keeps the relay running and up to date while the cluster has
//! any port.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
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
use crate::names::{Listing, PORTS_MAX};
use crate::relay::Settings;
use crate::users::TrustRule;
use inspector::PortProber;
use supervisor::Supervisor;

pub(crate) mod directory;
pub(crate) mod inspector;
mod mounts;
mod quota;
mod scan;
mod supervisor;
mod tree;

pub use mounts::{NO_MOUNTS_VARIABLE, unmount_all};
pub use quota::{LimitExceeded, check_limits};

/// The agent's handle to the task that lists ports and supervises the relay.
#[derive(Clone, Debug)]
pub struct Registrar {
    root: PathBuf,
    own_listing: watch::Sender<Listing>,
    cluster: watch::Sender<ClusterPorts>,
    inspector: Arc<Mutex<PortProber>>,
}

/// The inotify instance that watches this node's ports directory, if one could be created.
type Inotify = Option<Arc<AsyncFd<OwnedFd>>>;

/// The agent's view of the cluster's members and their listings.
#[derive(Clone, Debug, Default)]
struct ClusterPorts {
    /// All members, including this node.
    members: Vec<Member>,
    listings: BTreeMap<NodeId, Arc<Listing>>,
}

/// Configuration for starting the relay and attaching to it.
#[derive(Debug)]
pub struct RelayConfig {
    /// Path of the `homing` binary.
    pub program: PathBuf,
    /// Path of the relay's log file.
    pub log: PathBuf,
    /// Settings that are fixed for the relay's lifetime.
    pub settings: Settings,
    /// The users on whose behalf other nodes may connect.
    pub trust: Vec<TrustRule>,
}

impl Registrar {
    /// Creates this node's directory below the ports root `root`.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn new(root: PathBuf, node: &str) -> io::Result<Registrar> {
        directory::prepare(&root, node)?;
        let own_listing = watch::Sender::new(Listing { version: (unix_ms(), 0), ..Listing::default() });
        Ok(Registrar { root, own_listing, cluster: watch::Sender::default(), inspector: Arc::default() })
    }

    /// Runs forever. Sends this node's listing to `listings` for the other nodes, and messages for users to `notices`.
    pub async fn run(
        self,
        config: RelayConfig,
        listings: watch::Sender<Option<Listing>>,
        notices: mpsc::Sender<Text>,
    ) {
        let node_dir = self.root.join(&config.settings.node_name);
        let watcher = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).map_err(io::Error::from);
        let watcher = watcher.and_then(readiness::readable).ok().map(Arc::new);
        // Scan before publishing anything: an empty listing from a restarted agent would remove ports and break
        // connections.
        self.scan(node_dir.clone(), watcher.clone()).await;
        let (own_listing, cluster) = (self.own_listing.subscribe(), self.cluster.subscribe());
        let supervisor =
            Supervisor { registrar: &self, config, listings, notices: &notices, own_listing, cluster };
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
                cluster.listings.remove(&id);
            }
            cluster.members = members;
            true
        });
    }

    /// Stores a listing received from another node, unless it is outdated.
    pub fn on_listing(&self, node: NodeId, mut listing: Listing) {
        listing.ports.truncate(PORTS_MAX);
        self.cluster.send_modify(|cluster| {
            let (agent_started_ms, number) = listing.version;
            let is_newer =
                |stored: &Arc<Listing>| stored.version.0 != agent_started_ms || stored.version.1 < number;
            if cluster.listings.get(&node).is_none_or(is_newer) {
                cluster.listings.insert(node, Arc::new(listing));
            }
        });
    }

    /// Creates a user's directory on demand. Only those of users in `/etc/passwd` are created in advance.
    pub fn ensure_user_dir(&self, uid: u32) {
        if let Err(error) = directory::ensure_user_dir(&self.root, uid) {
            tracing::warn!(uid, %error, "cannot create a user's ports directory");
        }
    }

    /// Rescans soon after each change and then every second, because no event reports that a server has started
    /// listening on its new file or has died.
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
                if self.own_listing.borrow().ports.is_empty() { EMPTY_SCAN_INTERVAL } else { SCAN_INTERVAL };
            let has_changed = timeout(pause.min(max_pause), change).await.is_ok();
            pause = if has_changed { RESCAN_DELAY } else { (pause * 4).min(max_pause) };
            let started = Instant::now();
            last_seen.retain(|_, at| at.elapsed() < LIMIT_REPORT_COOLDOWN);
            for excess in self.scan(node_dir.clone(), watcher.clone()).await {
                let text = match excess {
                    LimitExceeded::SymlinkTimeout(_) => excess.to_string(),
                    _ => format!("some ports are missing on other nodes: {excess}; remove unused ones"),
                };
                if last_seen.contains_key(&excess) || notices.try_send(text.as_str().into()).is_ok() {
                    last_seen.insert(excess, started);
                }
            }
            // Rate-limit the scans, so that a user who changes files constantly costs only a fraction of a CPU.
            sleep((started.elapsed() * 4).clamp(RESCAN_DELAY, SCAN_INTERVAL / 2)).await;
        }
    }

    /// Updates the listing, and returns the limits that were exceeded.
    async fn scan(&self, node_dir: PathBuf, watcher: Inotify) -> BTreeSet<LimitExceeded> {
        let listed = self.own_listing.borrow().ports.clone();
        let inspector = Arc::clone(&self.inspector);
        let scanned = spawn_blocking(move || {
            let mut inspector = inspector.lock().unwrap_or_else(PoisonError::into_inner);
            scan::scan(&node_dir, watcher.as_deref().map(AsyncFd::get_ref), &listed, &mut inspector)
        });
        let Ok((ports, exceeded_limits)) = scanned.await else { return BTreeSet::new() };
        self.update_listing(|listing| listing.ports = ports);
        exceeded_limits
    }

    fn update_listing(&self, change: impl FnOnce(&mut Listing)) {
        self.own_listing.send_if_modified(|listing| {
            let before = listing.clone();
            change(listing);
            let is_new = *listing != before;
            listing.version.1 += u64::from(is_new);
            is_new
        });
    }
}

const SCAN_INTERVAL: Duration = Duration::from_secs(1);
const EMPTY_SCAN_INTERVAL: Duration = Duration::from_secs(30);
const RESCAN_DELAY: Duration = Duration::from_millis(15);

/// An exceeded limit is reported again only after it has been respected for this long.
const LIMIT_REPORT_COOLDOWN: Duration = Duration::from_secs(60);
