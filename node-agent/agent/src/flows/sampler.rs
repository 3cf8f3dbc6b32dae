//! Samples this node's descriptors and counters. It does so only on request, and all viewers share one sample.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use ipc_home::channels::protocol::ProcessFd;
use ipc_home::traffic::{FamilyTraffic, Reading};
use itertools::Itertools;
use protocol::peer::OpenEnd;
use protocol::rates::{HostedFamily, LinkKind, LinkRate, NodeRates, Rate, SharedMemoryRate};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use super::rate_meter::RateMeter;
use super::scan::{self, Scan};
use super::shared_memory::{self, SharedMemoryReading, SharingFamily};
use super::shares::Shares;
use super::{LISTED_LINKS_MAX, OPEN_ENDS_MAX};
use crate::warden_client::fetch_traffic;

/// A handle to the node's latest sample.
#[derive(Clone, Debug, Default)]
pub(crate) struct FlowSampler(Arc<Mutex<SamplerState>>);

#[derive(Debug, Default)]
struct SamplerState {
    /// The latest sample, and when it was complete.
    latest: Option<(Arc<NodeSample>, Instant)>,
    meter: RateMeter<CounterKey>,
    /// The last reply of each guest warden, by its PID.
    replies: HashMap<u32, WardenReply>,
}

/// Everything that a node reports about flows.
#[derive(Debug)]
pub(crate) struct NodeSample {
    pub(crate) ends: Vec<OpenEnd>,
    pub(crate) offloaded_inodes: Vec<u64>,
    pub(crate) rates: NodeRates,
}

/// The part of the agent's state that a sample needs.
#[derive(Debug)]
pub(super) struct SampleSources {
    pub(super) node: String,
    /// The managed processes of this home.
    pub(super) pids: BTreeSet<u32>,
    /// The guest of each process that is away.
    pub(super) guests: HashMap<u32, String>,
    pub(super) home_wardens: Vec<u32>,
    pub(super) guest_wardens: Vec<GuestWarden>,
    pub(super) sharing_families: Vec<SharingFamily>,
    pub(super) ports_root: Option<PathBuf>,
    /// The memory that this home's migrations have sent, by source and target.
    pub(super) migrated: Vec<((String, String), Reading)>,
}

/// A guest warden on this node, and its family.
#[derive(Debug)]
pub(super) struct GuestWarden {
    pub(super) pid: u32,
    pub(super) socket: PathBuf,
    pub(super) home: String,
    /// The family's user, if its home has reported it.
    pub(super) user: Option<String>,
    pub(super) member_pids: Vec<u32>,
    /// The time of the family's last activity, if it is idle.
    pub(super) idle_since: Option<Instant>,
}

#[derive(Clone, Debug)]
struct WardenReply {
    asked_at: Instant,
    /// `None` if the warden is too old to count.
    traffic: Option<FamilyTraffic>,
}

/// Identifies a counter. The first number is the PID of a warden, or the position of a relay's link among those to the
/// same node.
#[derive(Debug, PartialEq, Eq, Hash)]
enum CounterKey {
    Descriptor(u32, ProcessFd),
    Link(u32, LinkKey),
    Tcp(u64),
    /// The remote accesses of the process with this PID.
    SharedMemory(u32),
}

/// The sending node, the receiving node and the kind of traffic.
type LinkKey = (String, String, LinkKind);

impl FlowSampler {
    /// Returns the latest sample if it is recent, and otherwise takes a new one.
    pub(super) async fn sample(self, sources: SampleSources) -> Arc<NodeSample> {
        let mut state = self.0.lock().await;
        match state.latest.as_ref().map(|(sample, at)| (Arc::clone(sample), at.elapsed())) {
            Some((sample, age)) if age < SAMPLE_LIFETIME => return sample,
            Some((_, age)) if age < RATE_INTERVAL_MAX => {}
            _ => {
                state.take_sample(&sources).await;
                sleep(FIRST_RATE_INTERVAL).await;
            }
        }
        let sample = Arc::new(state.take_sample(&sources).await);
        state.latest = Some((Arc::clone(&sample), Instant::now()));
        sample
    }
}

impl SamplerState {
    async fn take_sample(&mut self, sources: &SampleSources) -> NodeSample {
        self.meter.start_sample(Instant::now());
        let (pids, guests, wardens) =
            (sources.pids.clone(), sources.guests.clone(), sources.home_wardens.clone());
        let scan = spawn_blocking(move || scan::scan(pids, &guests, &wardens));
        let replies: Vec<_> = sources
            .guest_wardens
            .iter()
            .map(|warden| ask_warden(warden, self.replies.get(&warden.pid)))
            .collect();
        let at_home = sources.pids.iter().copied().filter(|pid| !sources.guests.contains_key(pid));
        let accesses = shared_memory::read(&sources.sharing_families, at_home.collect());
        let (scan, replies, relayed, accesses) =
            tokio::join!(scan, join_all(replies), ask_relay(sources.ports_root.as_deref()), accesses);
        self.replies = replies.into_iter().flatten().collect();
        let mut sample = self.measure(sources, scan.unwrap_or_default(), relayed);
        sample.rates.shared_memory = accesses.into_iter().map(|one| self.measure_accesses(one)).collect();
        sample
    }

    fn measure_accesses(&mut self, (entry, reading): SharedMemoryReading) -> SharedMemoryRate {
        SharedMemoryRate {
            rate: self.meter.rate(CounterKey::SharedMemory(entry.process.0), reading),
            ..entry
        }
    }

    fn measure(
        &mut self,
        sources: &SampleSources,
        scan: Scan,
        relayed: Vec<(String, Reading)>,
    ) -> NodeSample {
        let Scan { ends, offloaded_inodes, away } = scan;
        let meter = &mut self.meter;
        let mut measure = |key, reading| meter.rate(key, reading).filter(Rate::is_active);
        let outward = |to: &str, kind| (sources.node.clone(), to.to_owned(), kind);
        let (mut families, mut link_readings) = (Vec::new(), Vec::new());
        for GuestWarden { pid, home, user, member_pids, .. } in &sources.guest_wardens {
            let Some(traffic) = self.replies.get(pid).and_then(|reply| reply.traffic.as_ref()) else {
                continue;
            };
            link_readings.push((*pid, outward(home, LinkKind::Calls), traffic.to_home));
            link_readings.push((
                *pid,
                (home.clone(), sources.node.clone(), LinkKind::Calls),
                traffic.from_home,
            ));
            let direct = traffic.direct.iter();
            link_readings.extend(direct.map(|(to, reading)| (*pid, outward(to, LinkKind::Direct), *reading)));
            let descriptors = traffic.descriptors.iter().filter_map(|&(descriptor, reading)| {
                Some((descriptor, measure(CounterKey::Descriptor(*pid, descriptor), reading)?))
            });
            let descriptors: Vec<_> = descriptors.collect();
            families
                .push((user, HostedFamily { home: home.clone(), pids: member_pids.clone(), descriptors }));
        }
        let demands = families.iter().map(|(user, family)| (*user, family.descriptors.len()));
        let mut shares = Shares::new(demands, OPEN_ENDS_MAX);
        let mut hosted = Vec::new();
        for (user, mut family) in families {
            let granted = shares.take(&user, family.descriptors.len());
            family.descriptors.truncate(granted);
            hosted.push(family);
        }
        for links_to_one_node in relayed.chunk_by(|one, other| one.0 == other.0) {
            for (position, (to, reading)) in (0..).zip(links_to_one_node) {
                link_readings.push((position, outward(to, LinkKind::Ports), *reading));
            }
        }
        for ((from, to), reading) in &sources.migrated {
            link_readings.push((0, (from.clone(), to.clone(), LinkKind::Migration), *reading));
        }
        let links = link_readings.into_iter().filter_map(|(source, key, reading)| {
            let rate = measure(CounterKey::Link(source, key.clone()), reading)?;
            Some(LinkRate { from: key.0, to: key.1, kind: key.2, rate })
        });
        let links = sum_links(links);
        // The ends list the users in turn. Keep that order, because the receiver may drop the last rates.
        let received = ends.iter().filter_map(|end| Some((end.inode, end.received_bytes?)));
        let tcp_received = received.unique_by(|(inode, _)| *inode).filter_map(|(inode, bytes)| {
            Some((inode, measure(CounterKey::Tcp(inode), Reading { bytes, ..Reading::default() })?))
        });
        let rates = NodeRates {
            away,
            hosted,
            tcp_received: tcp_received.collect(),
            links,
            shared_memory: Vec::new(),
        };
        NodeSample { ends, offloaded_inodes, rates }
    }
}

/// Sums the rates of the same kind between the same two different nodes, and keeps the highest.
pub(super) fn sum_links(links: impl Iterator<Item = LinkRate>) -> Vec<LinkRate> {
    let mut sums: BTreeMap<LinkKey, Rate> = BTreeMap::new();
    for LinkRate { from, to, kind, rate } in
        links.filter(|link| link.from != link.to && link.rate.is_active())
    {
        let sum = sums.entry((from, to, kind)).or_default();
        *sum = *sum + rate;
    }
    let sums = sums.into_iter().map(|((from, to, kind), rate)| LinkRate { from, to, kind, rate });
    let busiest_first = sums.sorted_by(|one, other| other.rate.bytes_per_s.total_cmp(&one.rate.bytes_per_s));
    busiest_first.take(LISTED_LINKS_MAX).collect()
}

/// Returns a warden's PID and counters, or `None` if it does not reply. An idle family is not woken to repeat its reply.
async fn ask_warden(warden: &GuestWarden, last: Option<&WardenReply>) -> Option<(u32, WardenReply)> {
    let is_current = |last: &&WardenReply| warden.idle_since.is_some_and(|since| since < last.asked_at);
    if let Some(last) = last.filter(is_current) {
        return Some((warden.pid, last.clone()));
    }
    let asked_at = Instant::now();
    let traffic = match fetch_traffic(&warden.socket).await {
        Ok(traffic) => Some(traffic),
        Err(error) if error.is_unknown_request() => None,
        Err(_) => return None,
    };
    Some((warden.pid, WardenReply { asked_at, traffic }))
}

async fn ask_relay(ports_root: Option<&Path>) -> Vec<(String, Reading)> {
    let Some(root) = ports_root else { return Vec::new() };
    timeout(RELAY_TIMEOUT, ports::control::sent_traffic(root)).await.unwrap_or_default()
}

/// How long a sample is reused. It is shorter than the time between the two samples of `homing flows`.
const SAMPLE_LIFETIME: Duration = Duration::from_millis(900);

/// Longest time over which a rate is averaged. After that, a rate needs two new samples.
const RATE_INTERVAL_MAX: Duration = Duration::from_secs(15);

/// Time between those two samples.
const FIRST_RATE_INTERVAL: Duration = Duration::from_millis(250);

const RELAY_TIMEOUT: Duration = Duration::from_millis(900);

#[cfg(test)]
mod tests {
    use super::*;

    fn sources(idle_since: Option<Instant>) -> SampleSources {
        let (socket, home) = ("/nonexistent/warden.sock".into(), "n1".into());
        SampleSources {
            node: "n2".into(),
            pids: BTreeSet::new(),
            guests: HashMap::new(),
            home_wardens: Vec::new(),
            guest_wardens: vec![GuestWarden {
                pid: 50,
                socket,
                home,
                user: None,
                member_pids: vec![7],
                idle_since,
            }],
            sharing_families: Vec::new(),
            ports_root: None,
            migrated: Vec::new(),
        }
    }

    #[test]
    fn calls_are_split_by_direction_and_channels_within_a_node_are_left_out() {
        let (mut state, start) = (SamplerState::default(), Instant::now());
        let [_, sample] = [1, 2].map(|second| {
            let reading = |per_s: u64| Reading { bytes: per_s * second, messages: 0, age_ms: None };
            let traffic = FamilyTraffic {
                to_home: reading(40),
                from_home: reading(30),
                direct: vec![("n2".into(), reading(99)), ("n3".into(), reading(20))],
                descriptors: Vec::new(),
            };
            state.replies.insert(50, WardenReply { asked_at: start, traffic: Some(traffic) });
            state.meter.start_sample(start + Duration::from_secs(second));
            state.measure(&sources(None), Scan::default(), vec![("n1".into(), reading(5)); 2])
        });
        let describe =
            |link: &LinkRate| format!("{}>{} {:?} {}", link.from, link.to, link.kind, link.rate.bytes_per_s);
        let links: Vec<_> = sample.rates.links.iter().map(describe).collect();
        assert_eq!(links, ["n2>n1 Calls 40", "n1>n2 Calls 30", "n2>n3 Direct 20", "n2>n1 Ports 10"]);
    }

    #[tokio::test]
    async fn a_warden_is_asked_again_only_after_activity() {
        let before = Instant::now();
        let last = WardenReply { asked_at: before + Duration::from_secs(1), traffic: None };
        for (idle_since, is_reused) in [(Some(before), true), (Some(last.asked_at), false), (None, false)] {
            let reply = ask_warden(&sources(idle_since).guest_wardens[0], Some(&last)).await;
            assert_eq!(reply.is_some(), is_reused);
        }
    }
}
