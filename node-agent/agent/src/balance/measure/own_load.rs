//! Measures this node's load and capacity.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use policy::balance::{NodeLoad, NodeNumber};
use protocol::peer::NodeLoadSample;

use super::capacity::{self, Cpus};
use crate::balance::to_mib;
use crate::options::BalancingOptions;

/// The latest measurement of this node's load and capacity.
#[derive(Debug)]
pub(crate) struct OwnLoad {
    /// CPU speed, set once the benchmark thread has finished.
    cpu_speed: Arc<OnceLock<f64>>,
    /// Configured number of cores, which overrides detection.
    configured_cpus: Option<Cpus>,
    /// Whether the node shares its machine with other nodes, so that machine-wide load figures do not apply to it.
    shares_machine: bool,
    cpus: Cpus,
    /// CPU demand of unmanaged processes, in cores.
    unmanaged_demand: f64,
    /// Cores spent on executing forwarded calls. They are included in `unmanaged_demand` where that can be measured.
    forwarded_call_cores: f64,
    /// Memory limit and usage of the node's cgroup, in bytes.
    cgroup_limit_and_usage: Option<(u64, u64)>,
    measured_at: Option<Duration>,
}

impl OwnLoad {
    /// Creates the state and starts the CPU benchmark, unless the speed is configured.
    pub(crate) fn new(options: &BalancingOptions) -> OwnLoad {
        let speed = Arc::new(OnceLock::new());
        match options {
            BalancingOptions { cpu_speed: Some(configured), .. } => drop(speed.set(*configured)),
            // With balancing disabled, the speed does not matter.
            BalancingOptions { enabled: false, .. } => drop(speed.set(1.0)),
            _ => {
                let speed = Arc::clone(&speed);
                // The benchmark takes a while, so run it off the agent's thread.
                std::thread::spawn(move || speed.set(capacity::measure_cpu_speed()));
            }
        }
        let configured_cpus = options.cores.map(|cores| Cpus { threads: cores, cores });
        OwnLoad {
            cpu_speed: speed,
            configured_cpus,
            shares_machine: options.shares_machine,
            cpus: configured_cpus.unwrap_or_else(capacity::usable_cpus),
            unmanaged_demand: 0.0,
            forwarded_call_cores: 0.0,
            cgroup_limit_and_usage: capacity::cgroup_memory(),
            measured_at: None,
        }
    }

    pub(crate) fn is_measurement_due(&self, now: Duration) -> bool {
        self.measured_at.is_none_or(|last| now.saturating_sub(last) >= MEASURE_INTERVAL)
    }

    /// Measures this node's cores, memory and load. `managed_threads` are the runnable threads of its families, and
    /// `forwarded_call_cores` the CPU spent on the forwarded calls of those that are away.
    pub(crate) fn measure(&mut self, now: Duration, managed_threads: f64, forwarded_call_cores: f64) {
        self.forwarded_call_cores = forwarded_call_cores;
        if !self.shares_machine {
            let others = capacity::runnable_threads().map_or(0.0, |all| (all - managed_threads).max(0.0));
            self.unmanaged_demand += UNMANAGED_DEMAND_EWMA_WEIGHT * (others - self.unmanaged_demand);
        }
        self.cgroup_limit_and_usage = capacity::cgroup_memory();
        self.cpus = self.configured_cpus.unwrap_or_else(capacity::usable_cpus);
        self.measured_at = Some(now);
    }

    /// Returns the node's load given its families' `demand`, or `None` until everything has been measured once.
    pub(crate) fn load(&self, node: NodeNumber, demand: f64, sample: NodeLoadSample) -> Option<NodeLoad> {
        self.measured_at?;
        let (total_bytes, used_bytes) =
            self.cgroup_limit_and_usage.unwrap_or((sample.mem_total_bytes, sample.mem_used_bytes));
        let load = NodeLoad::new(node, self.cpus.cores, *self.cpu_speed.get()?, to_mib(total_bytes)).ok()?;
        load.with_load(demand + self.unmanaged_demand.max(self.forwarded_call_cores), to_mib(used_bytes)).ok()
    }

    /// Replaces the machine's cores and memory in `sample` by what this node's cgroup limits and options allow.
    pub(crate) fn apply_capacity_limits(&self, sample: &mut NodeLoadSample) {
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "small and positive")]
        let cores = self.threads().ceil() as u32;
        sample.cpus = cores;
        if let Some(memory) =
            self.cgroup_limit_and_usage.filter(|(total_bytes, _)| *total_bytes < sample.mem_total_bytes)
        {
            (sample.mem_total_bytes, sample.mem_used_bytes) = memory;
        }
    }

    /// Returns the number of hardware threads.
    pub(crate) fn threads(&self) -> f64 {
        self.cpus.threads
    }

    /// Returns the CPU speed, or 1 until it has been measured.
    pub(crate) fn cpu_speed(&self) -> f64 {
        self.cpu_speed.get().copied().unwrap_or(1.0)
    }
}

/// Minimum time between two measurements of this node's load, chosen so that the balancer usually measures in every
/// second check for migrations.
const MEASURE_INTERVAL: Duration = Duration::from_millis(900);

/// Weight of the latest sample in the moving average of the CPU demand of unmanaged processes. Each sample is
/// instantaneous, and so noisy.
const UNMANAGED_DEMAND_EWMA_WEIGHT: f64 = 0.2;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_is_available_after_the_first_measurement() {
        let options = BalancingOptions {
            cores: Some(4.0),
            cpu_speed: Some(2.0),
            shares_machine: true,
            ..BalancingOptions::default()
        };
        let mut own = OwnLoad::new(&options);
        let sample = NodeLoadSample { mem_total_bytes: 1 << 30, ..NodeLoadSample::default() };
        assert!(own.load(NodeNumber(1), 1.0, sample).is_none());
        own.measure(Duration::ZERO, 1.0, 0.0);
        assert!(!own.is_measurement_due(MEASURE_INTERVAL / 2) && own.is_measurement_due(MEASURE_INTERVAL));
        let load = own.load(NodeNumber(1), 1.0, sample).unwrap();
        assert_eq!((load.cores(), load.speed()), (4.0, 2.0));
    }
}
