//! Measures this node's load and capacity.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use policy::balance::usher::Pressure;
use policy::balance::{NodeLoad, NodeNumber};

use super::pressure::Gauge;
use super::{Balancing, capacity, mib};
use crate::agent::protocol::NodeSample;

/// The latest measurement of this node's load and capacity.
#[derive(Debug)]
pub(super) struct OwnLoad {
    /// CPU speed, set once the benchmark thread has finished.
    speed: Arc<OnceLock<f64>>,
    /// Configured number of cores, which overrides detection.
    told_cores: Option<f64>,
    /// Whether the node shares its machine with other nodes, so that machine-wide load figures do not apply to it.
    is_part: bool,
    cores: f64,
    /// CPU demand of unmanaged processes, in cores.
    background: f64,
    /// Cores spent on executing forwarded calls. They are included in `background` where that can be measured.
    serving: f64,
    /// Memory limit and usage of the node's cgroup, in bytes.
    memory: Option<(u64, u64)>,
    measured: Option<Duration>,
    gauge: Gauge,
    pressure: Pressure,
}

impl OwnLoad {
    /// Creates the state and starts the CPU benchmark, unless the speed is configured.
    pub(super) fn new(options: &Balancing) -> OwnLoad {
        let speed = Arc::new(OnceLock::new());
        match options {
            Balancing { speed: Some(told), .. } => drop(speed.set(*told)),
            // With balancing disabled, the speed does not matter.
            Balancing { moves: false, .. } => drop(speed.set(1.0)),
            _ => {
                let speed = Arc::clone(&speed);
                // The benchmark takes a while, so run it off the agent's thread.
                std::thread::spawn(move || speed.set(capacity::speed()));
            }
        }
        OwnLoad {
            speed,
            told_cores: options.cores,
            is_part: options.is_part,
            cores: options.cores.unwrap_or_else(capacity::cores),
            background: 0.0,
            serving: 0.0,
            memory: capacity::memory(),
            measured: None,
            gauge: Gauge::default(),
            pressure: Pressure::default(),
        }
    }

    /// Returns whether the next measurement is due.
    pub(super) fn is_due(&self, now: Duration) -> bool {
        self.measured.is_none_or(|last| now.saturating_sub(last) >= MEASURE_EVERY)
    }

    /// Takes a measurement. `demand` is the demand of the families here and `forwarded_call_cores` the cost of the
    /// calls of those away, both in cores.
    pub(super) fn measure(&mut self, now: Duration, demand: f64, serving: f64) {
        self.serving = serving;
        if !self.is_part {
            let others = capacity::runnable().map_or(0.0, |all| (all - demand).max(0.0));
            self.background += BACKGROUND_WEIGHT * (others - self.background);
            if capacity::is_whole_machine() {
                self.pressure = self.gauge.look(now);
            }
        }
        self.memory = capacity::memory();
        self.cores = self.told_cores.unwrap_or_else(capacity::cores);
        self.measured = Some(now);
    }

    /// Returns the node's load given its families' `demand`, or `None` until everything has been measured once.
    pub(super) fn load(&self, node: NodeNumber, demand: f64, sample: NodeSample) -> Option<NodeLoad> {
        self.measured?;
        let (total_bytes, used_bytes) =
            self.memory.unwrap_or((sample.mem_total_bytes, sample.mem_used_bytes));
        let load = NodeLoad::new(node, self.cores, *self.speed.get()?, mib(total_bytes)).ok()?;
        load.loaded(demand + self.background.max(self.serving), mib(used_bytes)).ok()
    }

    /// Replaces the machine's cores and memory by what this node may use of them.
    pub(super) fn apply_capacity(&self, sample: &mut NodeSample) {
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "the core count is small and positive"
        )]
        let cores = self.cores.ceil() as u32;
        sample.cpus = cores;
        if let Some(memory) = self.memory.filter(|(total_bytes, _)| *total_bytes < sample.mem_total_bytes) {
            (sample.mem_total_bytes, sample.mem_used_bytes) = memory;
        }
    }

    pub(super) fn cores(&self) -> f64 {
        self.cores
    }

    /// Returns the CPU speed, or 1 until it has been measured.
    pub(super) fn speed(&self) -> f64 {
        self.speed.get().copied().unwrap_or(1.0)
    }

    /// Returns the latest memory pressure indicators.
    pub(super) fn pressure(&self) -> Pressure {
        self.pressure
    }
}

/// Minimum time between two measurements, chosen so that every second poll measures.
const MEASURE_EVERY: Duration = Duration::from_millis(900);

/// Weight of the latest sample in the moving average of the background demand. Each sample is instantaneous, and so
/// noisy.
const BACKGROUND_WEIGHT: f64 = 0.2;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_load_is_known_once_all_was_measured() {
        let options = Balancing { cores: Some(4.0), speed: Some(2.0), is_part: true, ..Balancing::default() };
        let mut own = OwnLoad::new(&options);
        let sample = NodeSample { mem_total_bytes: 1 << 30, ..NodeSample::default() };
        assert!(own.load(NodeNumber(1), 1.0, sample).is_none());
        own.measure(Duration::ZERO, 1.0, 0.0);
        assert!(!own.is_due(MEASURE_EVERY / 2) && own.is_due(MEASURE_EVERY));
        let load = own.load(NodeNumber(1), 1.0, sample).unwrap();
        assert_eq!((load.cores(), load.speed()), (4.0, 2.0));
    }
}
