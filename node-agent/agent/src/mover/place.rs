//! Admission check: whether a node accepts a family. It runs before anything is frozen.

use migration::cpu::CpuFeatures;
use protocol::control::ResourceNeeds;
pub use protocol::peer::{FAMILY_THREADS_MAX, GUEST_FAMILIES_MAX, Refusal};

/// The resources that a node has for guest processes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostingCapacity {
    /// The features of the node's CPU.
    pub cpu_features: CpuFeatures,
    /// Available memory, in bytes.
    pub memory_free_bytes: u64,
    /// Number of guest families that the node already hosts.
    pub hosted_families: usize,
    /// Whether the node accepts processes of uid 0.
    pub allow_root: bool,
}

/// The resources that a node withholds from guest processes, as configured for its agent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WithheldResources {
    /// CPU features that the node does not offer, named as in `/proc/cpuinfo`.
    pub hidden_cpu_flags: Vec<String>,
    /// Total memory that guest processes may use, in bytes. `None` allows all free memory.
    pub memory_limit_bytes: Option<u64>,
}

impl WithheldResources {
    /// Returns the part of `total` that is available to one more family, given that guest processes already use
    /// `guests_bytes`.
    #[must_use]
    pub fn capacity_for_guests(&self, mut total: HostingCapacity, guests_bytes: u64) -> HostingCapacity {
        total.cpu_features.flags.retain(|flag| !self.hidden_cpu_flags.contains(flag));
        if let Some(limit_bytes) = self.memory_limit_bytes {
            let left_bytes = limit_bytes.saturating_sub(guests_bytes);
            // The overhead of hosting a family does not count against the limit for guest processes.
            let offered_bytes = left_bytes.saturating_add(MEMORY_HEADROOM_BYTES);
            total.memory_free_bytes = total.memory_free_bytes.min(offered_bytes);
        }
        total
    }

    /// Returns the memory limit for one family on a machine with `machine_bytes`: the configured limit for all guest
    /// processes, or 90 % of the machine so that its own programs keep some.
    #[must_use]
    pub fn family_memory_limit(&self, machine_bytes: u64) -> u64 {
        let configured = self.memory_limit_bytes.map(|bytes| bytes.saturating_add(MEMORY_HEADROOM_BYTES));
        configured.unwrap_or(machine_bytes / 10 * 9)
    }
}

/// Compares a family's needs with a node's capacity. Returns the reasons to refuse it, or none if the node accepts it.
#[must_use]
pub fn check_admission(needs: &ResourceNeeds, capacity: &HostingCapacity) -> Vec<Refusal> {
    let mut refusals = Vec::new();
    if needs.uid == 0 && !capacity.allow_root {
        refusals.push(Refusal::Root);
    }
    let missing = capacity.cpu_features.missing_features(&needs.cpu);
    let components = capacity.cpu_features.missing_xfeatures(&needs.cpu);
    if !missing.is_empty() {
        refusals.push(Refusal::CpuFlags { missing });
    } else if components != 0 {
        refusals.push(Refusal::CpuState { components });
    }
    let needs_bytes = needs.memory_bytes.saturating_add(MEMORY_HEADROOM_BYTES);
    if capacity.memory_free_bytes < needs_bytes {
        refusals.push(Refusal::Memory { needs_bytes, free_bytes: capacity.memory_free_bytes });
    }
    if capacity.hosted_families >= GUEST_FAMILIES_MAX {
        refusals.push(Refusal::Families);
    }
    if needs.threads > FAMILY_THREADS_MAX {
        refusals.push(Refusal::Threads { threads: needs.threads });
    }
    refusals
}

/// Memory that must be free besides the family's own: for its warden, its page tables and the node itself.
pub const MEMORY_HEADROOM_BYTES: u64 = 64 << 20;

#[cfg(test)]
mod tests;
