//! The agent's side of ports: lists this node's ports, and keeps the relay running and up to date while the cluster has
//! any port.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use machine::proc::unix_ms;
use migration::sys::readiness;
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
use crate::users::Trust;
use inspector::Inspector;

pub(crate) mod directory;
pub(crate) mod inspector;
mod mounts;
mod quota;
mod scan;
mod supervisor;
mod tree;

pub use mounts::{NO_MOUNTS_VARIABLE, unmount_all};
pub use quota::{Excess, check_limits};

/// The agent's handle to the task that lists ports and supervises the relay.
#[derive(Clone, Debug)]
pub struct Registrar {
    root: PathBuf,
    own: watch::Sender<Listing>,
    others: watch::Sender<Others>,
    inspector: Arc<Mutex<Inspector>>,
}

/// The agent's view of the cluster's members and their listings.
#[derive(Clone, Debug, Default)]
struct Others {
    /// All members, including this node.
    members: Vec<Member>,
    listings: BTreeMap<NodeId, Arc<Listing>>,
}

/// Configuration for starting the relay and attaching to it.
#[derive(Debug)]
pub struct Orders {
    /// Path of the `homing` binary.
    pub program: PathBuf,
    /// Path of the relay's log file.
    pub log: PathBuf,
    /// Settings that are fixed for the relay's lifetime.
    pub settings: Settings,
    /// The users on whose behalf other nodes may connect.
    pub trust: Vec<Trust>,
}

impl Registrar {
    /// Creates this node's directory below the ports root `root`.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn new(root: PathBuf, node: &str) -> io::Result<Registrar> {
        directory::prepare(&root, node)?;
        let own = watch::Sender::new(Listing { edition: (unix_ms(), 0), ..Listing::default() });
        Ok(Registrar { root, own, others: watch::Sender::default(), inspector: Arc::default() })
    }

    /// Runs forever. Sends this node's listing to `listings` for the other nodes, and messages for users to `notices`.
    pub async fn run(
        self,
        orders: Orders,
        listings: watch::Sender<Option<Listing>>,
        notices: mpsc::Sender<Text>,
    ) {
        let top = self.root.join(&orders.settings.node_name);
        let watcher = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).map_err(io::Error::from);
        let watcher = watcher.and_then(readiness::readable).ok().map(Arc::new);
        // Scan before publishing anything: an empty listing from a restarted agent would remove ports and break
        // connections.
        self.scan(top.clone(), watcher.clone()).await;
        tokio::join!(
            self.keep_scanning(top, watcher, &notices),
            supervisor::run(&self, &orders, &listings, &notices)
        );
    }

    /// Sets the member list, which includes this node.
    pub fn know(&self, members: Vec<Member>) {
        self.others.send_if_modified(|others| {
            if others.members == members {
                return false;
            }
            let has_left = |id: &NodeId| members.iter().all(|member| member.id != *id);
            for id in others.members.iter().map(|member| member.id).filter(has_left) {
                others.listings.remove(&id);
            }
            others.members = members;
            true
        });
    }

    /// Stores a listing received from another node, unless it is outdated.
    pub fn hear(&self, node: NodeId, mut listing: Listing) {
        listing.ports.truncate(PORTS_MAX);
        self.others.send_modify(|others| {
            let (born, number) = listing.edition;
            if others
                .listings
                .get(&node)
                .is_none_or(|known| known.edition.0 != born || known.edition.1 < number)
            {
                others.listings.insert(node, Arc::new(listing));
            }
        });
    }

    /// Creates a user's directory on demand. Only those of users in `/etc/passwd` are created in advance.
    pub fn admit(&self, uid: u32) {
        if let Err(error) = directory::admit(&self.root, uid) {
            tracing::warn!(uid, %error, "cannot create a user's ports directory");
        }
    }

    /// Rescans soon after each change and then every second, because no event reports that a server has started
    /// listening on its new file or has died.
    async fn keep_scanning(
        &self,
        top: PathBuf,
        watcher: Option<Arc<AsyncFd<OwnedFd>>>,
        notices: &mpsc::Sender<Text>,
    ) {
        let mut pause = SCAN_EVERY;
        let mut last_seen: BTreeMap<Excess, Instant> = BTreeMap::new();
        loop {
            let change = async {
                let Some(watcher) = &watcher else { return sleep(SCAN_EVERY).await };
                let read = |watcher: &OwnedFd| Ok(rustix::io::read(watcher, &mut [0; 1 << 14])?);
                // Ignore the event's content: the whole tree is rescanned.
                let _ = watcher.async_io(Interest::READABLE, read).await;
            };
            let longest = if self.own.borrow().ports.is_empty() { SCAN_NOTHING_EVERY } else { SCAN_EVERY };
            pause = if timeout(pause.min(longest), change).await.is_ok() {
                SCAN_SOON
            } else {
                (pause * 4).min(longest)
            };
            let began = Instant::now();
            last_seen.retain(|_, at| at.elapsed() < EXCESS_REMEMBERED);
            for excess in self.scan(top.clone(), watcher.clone()).await {
                let text = match excess {
                    Excess::Stalled(_) => excess.to_string(),
                    _ => format!("some ports are missing on other nodes: {excess}; remove unused ones"),
                };
                if last_seen.contains_key(&excess) || notices.try_send(text.as_str().into()).is_ok() {
                    last_seen.insert(excess, began);
                }
            }
            // Rate-limit the scans, so that a user who changes files constantly costs only a fraction of a CPU.
            sleep((began.elapsed() * 4).clamp(SCAN_SOON, SCAN_EVERY / 2)).await;
        }
    }

    /// Updates the listing, and returns the limits that were exceeded.
    async fn scan(&self, top: PathBuf, watcher: Option<Arc<AsyncFd<OwnedFd>>>) -> BTreeSet<Excess> {
        let listed = self.own.borrow().ports.clone();
        let inspector = Arc::clone(&self.inspector);
        let scanned = spawn_blocking(move || {
            let mut inspector = inspector.lock().unwrap_or_else(PoisonError::into_inner);
            scan::scan(&top, watcher.as_deref().map(AsyncFd::get_ref), &listed, &mut inspector)
        });
        let Ok(scan::Scan { ports, excesses }) = scanned.await else { return BTreeSet::new() };
        self.revise(|listing| listing.ports = ports);
        excesses
    }

    fn revise(&self, change: impl FnOnce(&mut Listing)) {
        self.own.send_if_modified(|listing| {
            let before = listing.clone();
            change(listing);
            let is_new = *listing != before;
            listing.edition.1 += u64::from(is_new);
            is_new
        });
    }
}

const SCAN_EVERY: Duration = Duration::from_secs(1);
const SCAN_NOTHING_EVERY: Duration = Duration::from_secs(30);
const SCAN_SOON: Duration = Duration::from_millis(15);

/// An exceeded limit is reported again only after it has been respected for this long.
const EXCESS_REMEMBERED: Duration = Duration::from_secs(60);
