//! The load model of a node, and the effect of an arrival or a departure on the processes that run there.

use derive_more::Display;
use serde::{Deserialize, Serialize};

/// A node's compact number in its cluster, assigned when it was admitted.
#[derive(
    Clone, Copy, Debug, Default, Display, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[display("#{_0}")]
pub struct NodeNumber(pub u32);

/// Conditions that close a node to incoming processes, regardless of its load.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct AdmissionState {
    /// The node is being drained.
    pub draining: bool,
    /// The node's owner is using the machine.
    pub owner_active: bool,
    /// The administrator has blocked incoming processes.
    pub blocked_by_admin: bool,
}

impl AdmissionState {
    /// Returns whether the node accepts processes from other nodes.
    #[must_use]
    pub fn is_open(self) -> bool {
        !self.draining && !self.owner_active && !self.blocked_by_admin
    }
}

/// Error for a node's core count, speed, CPU demand or memory size that is out of range.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("invalid {field_name}: {value}")]
pub struct InvalidLoad {
    /// Name of the value that is out of range.
    pub field_name: &'static str,
    /// The invalid value.
    pub value: f64,
}

/// A node's capacity and load, as measured or as last reported.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeLoad {
    /// The node's number.
    pub node: NodeNumber,
    /// Whether the node accepts incoming processes.
    #[serde(default)]
    pub admission: AdmissionState,
    cores: f64,
    speed: f64,
    demand: f64,
    mem_total_mib: f64,
    mem_used_mib: f64,
}

impl NodeLoad {
    /// Creates an idle node with `cores` cores, each `speed` times as fast as the reference CPU.
    ///
    /// # Errors
    /// Fails if a figure is not finite or not positive.
    pub fn new(node: NodeNumber, cores: f64, speed: f64, mem_total_mib: f64) -> Result<Self, InvalidLoad> {
        for (field_name, value) in [("core count", cores), ("speed", speed), ("memory", mem_total_mib)] {
            if !value.is_finite() || value <= 0.0 {
                return Err(InvalidLoad { field_name, value });
            }
        }
        let admission = AdmissionState::default();
        Ok(NodeLoad { node, admission, cores, speed, demand: 0.0, mem_total_mib, mem_used_mib: 0.0 })
    }

    /// Returns a copy with the given CPU demand and used memory, including what is reserved for incoming processes.
    ///
    /// # Errors
    /// Fails if a figure is not finite or is negative.
    pub fn with_load(self, demand: f64, mem_used_mib: f64) -> Result<NodeLoad, InvalidLoad> {
        for (field_name, value) in [("demand", demand), ("used memory", mem_used_mib)] {
            if !value.is_finite() || value < 0.0 {
                return Err(InvalidLoad { field_name, value });
            }
        }
        Ok(NodeLoad { demand, mem_used_mib, ..self })
    }

    /// Returns a copy with the given admission state.
    #[must_use]
    pub fn with_admission(self, admission: AdmissionState) -> NodeLoad {
        NodeLoad { admission, ..self }
    }

    /// Returns a copy with the speed of `other` if the two differ by less than the measurement error, so that noise
    /// causes no migration.
    #[must_use]
    pub fn with_speed_if_similar(self, other: &NodeLoad) -> NodeLoad {
        let is_alike = (self.speed / other.speed).ln().abs() < CPU_SPEED_TOLERANCE;
        NodeLoad { speed: if is_alike { other.speed } else { self.speed }, ..self }
    }

    /// Returns a copy with the given demand and memory added. Negative values subtract.
    #[must_use]
    pub fn plus_load(self, demand: f64, mem_mib: f64) -> NodeLoad {
        let (demand, mem_used_mib) = (self.demand + demand, self.mem_used_mib + mem_mib);
        NodeLoad { demand: demand.max(0.0), mem_used_mib: mem_used_mib.max(0.0), ..self }
    }

    /// Returns the number of cores.
    #[must_use]
    pub fn cores(&self) -> f64 {
        self.cores
    }

    /// Returns the speed of one core, relative to the reference CPU.
    #[must_use]
    pub fn speed(&self) -> f64 {
        self.speed
    }

    /// Returns the CPU demand in cores, including what is reserved for incoming processes.
    #[must_use]
    pub fn demand(&self) -> f64 {
        self.demand
    }

    /// Returns the total memory, in MiB.
    #[must_use]
    pub fn mem_total_mib(&self) -> f64 {
        self.mem_total_mib
    }

    /// Returns the memory that is in use or reserved, in MiB.
    #[must_use]
    pub fn mem_used_mib(&self) -> f64 {
        self.mem_used_mib
    }

    /// Returns the fraction of the memory that is in use or reserved. Above 1 the node swaps.
    #[must_use]
    pub fn memory_used_fraction(&self) -> f64 {
        self.mem_used_mib / self.mem_total_mib
    }

    /// Returns the fraction of the memory that would be in use or reserved after `mem_mib` more had arrived.
    pub(crate) fn memory_used_fraction_with(&self, mem_mib: f64) -> f64 {
        self.plus_load(0.0, mem_mib).memory_used_fraction()
    }

    /// Returns whether the node must migrate processes away to free memory.
    #[must_use]
    pub fn is_low_on_memory(&self) -> bool {
        self.memory_used_fraction() > LOW_MEMORY_FRACTION
    }

    /// Returns the seconds that this node, at its load, needs for work that takes one second on the reference CPU.
    #[must_use]
    pub fn slowdown(&self) -> f64 {
        (self.demand / self.cores).max(1.0) / (self.speed * swap_speed_factor(self.memory_used_fraction()))
    }

    /// Returns the total delay that a new process would cause the node's processes, in seconds per second.
    pub(crate) fn delay_caused_by_arrival(&self, demand: f64, mem_mib: f64) -> f64 {
        self.demand * (self.plus_load(demand, mem_mib).slowdown() / self.slowdown() - 1.0)
    }

    /// Returns the total time that the remaining processes would gain if one left, in seconds per second.
    pub(crate) fn time_gained_by_departure(&self, demand: f64, mem_mib: f64) -> f64 {
        let after = self.plus_load(-demand, -mem_mib);
        after.demand * (self.slowdown() / after.slowdown() - 1.0)
    }
}

/// Returns the fraction of its speed that a node keeps at the given memory usage: 1 until memory is almost full, then
/// falling as it swaps.
fn swap_speed_factor(memory_used_fraction: f64) -> f64 {
    let over = memory_used_fraction - LOW_MEMORY_FRACTION;
    if over <= 0.0 { 1.0 } else { (1.0 / (1.0 + SWAP_SLOWDOWN_SLOPE * over)).max(SWAP_SPEED_FACTOR_MIN) }
}

/// Fraction of its memory in use above which a node is assumed to swap and slow down, and migrates processes away.
pub(super) const LOW_MEMORY_FRACTION: f64 = 0.97;

/// How fast a swapping node slows down: with 10 % more memory in use than where swapping starts, it has a quarter of
/// its speed.
const SWAP_SLOWDOWN_SLOPE: f64 = 30.0;

/// Fraction of its speed that a thrashing node keeps.
const SWAP_SPEED_FACTOR_MIN: f64 = 0.03;

/// Relative difference up to which the measured speeds of two nodes count as equal.
const CPU_SPEED_TOLERANCE: f64 = 0.15;

#[cfg(test)]
mod tests {
    use super::*;

    fn node(demand: f64, used_mib: f64) -> NodeLoad {
        NodeLoad::new(NodeNumber(1), 4.0, 2.0, 1000.0).unwrap().with_load(demand, used_mib).unwrap()
    }

    #[test]
    fn slowdown_rises_when_cpu_or_memory_is_short() {
        assert_eq!(node(0.0, 0.0).slowdown(), 0.5);
        assert_eq!(node(4.0, 970.0).slowdown(), 0.5);
        assert_eq!(node(6.0, 0.0).slowdown(), 0.75);
        assert!((node(4.0, 1070.0).slowdown() - 0.5 * 4.0).abs() < 1e-9);
        assert!((node(4.0, 1e6).slowdown() - 0.5 / 0.03).abs() < 1e-9);
    }

    #[test]
    fn nearly_equal_speeds_count_as_equal() {
        let fast = |speed| NodeLoad::new(NodeNumber(1), 4.0, speed, 1000.0).unwrap();
        let snap_speed_to = |speed, other| fast(speed).with_speed_if_similar(&fast(other)).speed();
        assert_eq!(
            [snap_speed_to(1.1, 1.0), snap_speed_to(0.9, 1.0), snap_speed_to(1.2, 1.0)],
            [1.0, 1.0, 1.2]
        );
    }

    #[test]
    fn arrival_delays_others_only_on_a_saturated_node() {
        assert_eq!(node(3.0, 0.0).delay_caused_by_arrival(1.0, 10.0), 0.0);
        assert!((node(4.0, 0.0).delay_caused_by_arrival(1.0, 10.0) - 1.0).abs() < 1e-9);
        assert_eq!(node(4.0, 0.0).time_gained_by_departure(1.0, 10.0), 0.0);
        assert!((node(5.0, 0.0).time_gained_by_departure(1.0, 10.0) - 1.0).abs() < 1e-9);
    }
}
