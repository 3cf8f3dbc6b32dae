//! Sends guest families home, one at a time, while this node is about to run out of memory.
//!
//! A warden notices by itself when its family grows. This covers the memory that other processes take. Unlike load
//! balancing, it also applies to pinned families.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use migration::arrive::cgroups::MemoryPools;
use protocol::control::ToWarden;
use protocol::peer::BodySample;
use transport::ProcessId;

use super::warden_events::notify_wardens;
use crate::supervisor::WardenSupervisor;

/// The requests to leave that guest families have been sent during the current shortage.
#[derive(Debug, Default)]
pub(crate) struct MemoryShortage {
    /// Kept while there are guest families, because finding the cgroups is slow.
    pools: Option<MemoryPools>,
    asked: Vec<ProcessId>,
    next_request_at: Option<Instant>,
}

impl MemoryShortage {
    /// Asks the largest guest family to leave if memory is short. It may be unable to, so each gets a turn.
    pub(crate) fn relieve(&mut self, bodies: &[BodySample], supervisor: &WardenSupervisor) {
        let now = Instant::now();
        if bodies.is_empty() {
            *self = MemoryShortage::default();
            return;
        }
        let is_last_here = bodies.iter().any(|body| Some(&body.family) == self.asked.last());
        if is_last_here && self.next_request_at.is_some_and(|due| now < due) {
            return;
        }
        let total_bytes =
            supervisor.withheld_resources.memory_limit_bytes.map(|_| supervisor.family_memory_limit);
        if self
            .pools
            .get_or_insert_with(|| MemoryPools::of_guests(supervisor.node_id, total_bytes))
            .spare_bytes()
            > 0
        {
            return self.asked.clear();
        }
        let mut sizes = BTreeMap::<ProcessId, u64>::new();
        for body in bodies.iter().filter(|body| !self.asked.contains(&body.family)) {
            *sizes.entry(body.family).or_default() += body.rss_bytes;
        }
        let Some((family, bytes)) = sizes.into_iter().max_by_key(|(_, bytes)| *bytes) else {
            return self.asked.clear();
        };
        self.asked.push(family);
        self.next_request_at = Some(now + Duration::from_secs(1 + bytes / EXPECTED_BYTES_PER_S));
        notify_wardens(supervisor.family_warden_sockets(family), &ToWarden::CheckMemory);
    }
}

/// The speed at which a family is expected to leave, before the next one is asked.
const EXPECTED_BYTES_PER_S: u64 = 100 << 20;
