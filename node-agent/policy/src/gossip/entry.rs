//! The 32-byte wire format of one node's load.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::balance::{AdmissionState, InvalidLoad, NodeLoad, NodeNumber};

/// Bit of [`LoadEntry::flags`]: the node is being drained.
const FLAG_NODE_DRAINING: u8 = 1;

/// Bit of [`LoadEntry::flags`]: the node's owner is using the machine.
const FLAG_OWNER_ACTIVE: u8 = 2;

/// Bit of [`LoadEntry::flags`]: the administrator has blocked incoming processes.
const FLAG_GUESTS_BLOCKED: u8 = 4;

/// Bit of [`LoadEntry::flags`]: too many migrations to or from the node have failed.
const FLAG_QUARANTINED: u8 = 16;

/// One node's load. Every field has a fixed size on the wire.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LoadEntry {
    /// The node's number.
    pub node: u32,
    /// Incarnation of the node's agent, which increases with each start.
    pub incarnation: u32,
    /// Age of the entry when it was sent, in units of 10 ms.
    pub age_10ms: u16,
    /// Number of cores, in 64ths: a container may have a tenth of a core, and a machine a thousand.
    pub cores_x64: u16,
    /// Speed of one core, in thousandths of the speed of the benchmark's reference CPU.
    pub speed_permille: u16,
    /// CPU demand including reservations, in sixteenths of a core.
    pub demand_x16: u16,
    /// Total memory, in MiB.
    pub mem_total_mib: u32,
    /// Memory that is neither used nor reserved, in MiB.
    pub mem_free_mib: u32,
    /// Version of the policy parameters that the node uses.
    pub epoch: u16,
    /// Bit set of the reasons why the node accepts no incoming processes.
    pub flags: u8,
    /// Reserved for the number of further incoming migrations that the node can take; always 0.
    pub in_slots: u8,
    /// Reserved for the number of further outgoing migrations that the node can start; always 0.
    pub out_slots: u8,
    /// Percentage of time in which some task stalled on memory.
    pub mem_pressure: u8,
    /// Network utilization, in percent.
    pub nic_percent: u8,
    /// Always 0. Releases up to 0.3.0 report their migrations in the last 30 s here.
    pub moves_30s: u8,
}

impl LoadEntry {
    /// Converts a load to its wire format.
    #[must_use]
    pub fn from_load(load: &NodeLoad) -> LoadEntry {
        let AdmissionState { draining, owner_active, blocked_by_admin: blocked } = load.admission;
        let flag = |is_set, bit| if is_set { bit } else { 0 };
        let free_mib = (load.mem_total_mib() - load.mem_used_mib()).max(0.0);
        LoadEntry {
            node: load.node.0,
            cores_x64: round_to_u16(load.cores() * 64.0).max(1),
            speed_permille: round_to_u16(load.speed() * 1000.0).max(1),
            demand_x16: round_to_u16(load.demand() * 16.0),
            mem_total_mib: round_to_u32(load.mem_total_mib()).max(1),
            mem_free_mib: round_to_u32(free_mib),
            flags: flag(draining, FLAG_NODE_DRAINING)
                | flag(owner_active, FLAG_OWNER_ACTIVE)
                | flag(blocked, FLAG_GUESTS_BLOCKED),
            ..LoadEntry::default()
        }
    }

    /// Converts the entry back to a load.
    ///
    /// # Errors
    /// Fails if the sender reported an invalid figure.
    pub fn load(&self) -> Result<NodeLoad, InvalidLoad> {
        let admission = AdmissionState {
            draining: self.flags & FLAG_NODE_DRAINING != 0,
            owner_active: self.flags & FLAG_OWNER_ACTIVE != 0,
            blocked_by_admin: self.flags & (FLAG_GUESTS_BLOCKED | FLAG_QUARANTINED) != 0,
        };
        let (cores, speed) = (f64::from(self.cores_x64) / 64.0, f64::from(self.speed_permille) / 1000.0);
        let used_mib = f64::from(self.mem_total_mib.saturating_sub(self.mem_free_mib));
        let node = NodeLoad::new(NodeNumber(self.node), cores, speed, f64::from(self.mem_total_mib))?;
        node.with_admission(admission).with_load(f64::from(self.demand_x16) / 16.0, used_mib)
    }

    /// Returns the age of the entry when it was sent.
    #[must_use]
    pub fn age(&self) -> Duration {
        Duration::from_millis(u64::from(self.age_10ms) * 10)
    }
}

/// Rounds to the nearest `u16`, saturating.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "`as` saturates")]
fn round_to_u16(value: f64) -> u16 {
    value.round() as u16
}

/// Rounds to the nearest `u32`, saturating.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "`as` saturates")]
fn round_to_u32(value: f64) -> u32 {
    value.round() as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_round_trips() {
        let admission = AdmissionState { owner_active: true, ..AdmissionState::default() };
        let node = NodeLoad::new(NodeNumber(7), 2.5, 1.25, 8000.0).unwrap().with_admission(admission);
        let load = node.with_load(3.25, 1000.0).unwrap();
        assert_eq!(LoadEntry::from_load(&load).load().unwrap(), load);
    }

    #[test]
    fn out_of_range_values_saturate() {
        let node = NodeLoad::new(NodeNumber(7), 1.0, 1.0, 1000.0).unwrap();
        let entry = LoadEntry::from_load(&node.with_load(1e9, 5000.0).unwrap());
        assert_eq!((entry.demand_x16, entry.mem_free_mib), (u16::MAX, 0));
    }

    #[test]
    fn invalid_entry_is_rejected() {
        assert!(LoadEntry::default().load().is_err());
        let entry = LoadEntry { cores_x64: 64, speed_permille: 0, mem_total_mib: 9, ..LoadEntry::default() };
        assert_eq!(entry.load().unwrap_err().field_name, "speed");
    }
}
