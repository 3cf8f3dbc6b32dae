//! The agent's part: it lists this node's ports, and keeps the relay running and told while the cluster has any.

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

/// The agent's hold on it.
#[derive(Clone, Debug)]
pub struct Registrar {
    root: PathBuf,
    own: watch::Sender<Listing>,
    others: watch::Sender<Others>,
    inspector: Arc<Mutex<Inspector>>,
}

/// What the agent knows.
#[derive(Clone, Debug, Default)]
struct Others {
    /// With this node itself.
    members: Vec<Member>,
    listings: BTreeMap<NodeId, Arc<Listing>>,
}

/// How the relay is started and what it is told first.
#[derive(Debug)]
pub struct Orders {
    /// The `homing` binary.
    pub program: PathBuf,
    /// Where it logs.
    pub log: PathBuf,
    /// What holds for its life.
    pub settings: Settings,
    /// Whom other nodes may speak for.
    pub trust: Vec<Trust>,
}

impl Registrar {
    /// Makes the directory of this node below `root`, that of all homes.
    ///
    /// # Errors
    /// When it cannot be made.
    pub fn new(root: PathBuf, node: &str) -> io::Result<Registrar> {
        directory::prepare(&root, node)?;
        let own = watch::Sender::new(Listing { edition: (unix_ms(), 0), ..Listing::default() });
        Ok(Registrar { root, own, others: watch::Sender::default(), inspector: Arc::default() })
    }

    /// Does its work for good. `listings` gets what the other nodes are to hear, `notices` what the users are to.
    pub async fn run(
        self,
        orders: Orders,
        listings: watch::Sender<Option<Listing>>,
        notices: mpsc::Sender<Text>,
    ) {
        let top = self.root.join(&orders.settings.node_name);
        let watcher = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).map_err(io::Error::from);
        let watcher = watcher.and_then(readiness::readable).ok().map(Arc::new);
        // Nothing is told before it is known: an agent that restarts would take names and connections away.
        self.scan(top.clone(), watcher.clone()).await;
        tokio::join!(
            self.keep_scanning(top, watcher, &notices),
            supervisor::run(&self, &orders, &listings, &notices)
        );
    }

    /// Takes in who the members are, this node among them.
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

    /// Takes in what another node has told.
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

    /// Gives a user his directory: only those of `/etc/passwd` are known beforehand.
    pub fn admit(&self, uid: u32) {
        if let Err(error) = directory::admit(&self.root, uid) {
            tracing::warn!(uid, %error, "a user has no directory for his ports");
        }
    }

    /// No event tells that a server has begun to listen at its new file, or has died: so soon after a change, and then each second.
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
                // Whatever it says, everything is looked at.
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
            // Whoever changes files without a rest gets a part of a processor for it.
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

/// A limit is reported again only after it has been kept for this long.
const EXCESS_REMEMBERED: Duration = Duration::from_secs(60);
