//! How busy this node is, and how much it has.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use policy::balance::usher::Pressure;
use policy::balance::{NodeLoad, NodeNumber};

use super::pressure::Gauge;
use super::{Balancing, capacity, mib};
use crate::agent::protocol::NodeSample;

/// This node as it was measured last.
#[derive(Debug)]
pub(super) struct OwnLoad {
    /// It takes its time to find out.
    speed: Arc<OnceLock<f64>>,
    /// Its processors, if it is not to find out.
    told_cores: Option<f64>,
    /// It is one of several nodes of a machine, whose load tells nothing about it.
    is_part: bool,
    cores: f64,
    /// Processors that are asked for by those who are in nobody's care.
    background: f64,
    /// Cores that execute forwarded calls. They are part of `background` where that can be measured.
    serving: f64,
    /// What the node's control group allows, and what is in use of that, in bytes.
    memory: Option<(u64, u64)>,
    measured: Option<Duration>,
    gauge: Gauge,
    pressure: Pressure,
}

impl OwnLoad {
    /// Begins to find out how fast this machine is, unless that is told.
    pub(super) fn new(options: &Balancing) -> OwnLoad {
        let speed = Arc::new(OnceLock::new());
        match options {
            Balancing { speed: Some(told), .. } => drop(speed.set(*told)),
            // Who moves nothing is not asked how fast it is.
            Balancing { moves: false, .. } => drop(speed.set(1.0)),
            _ => {
                let speed = Arc::clone(&speed);
                // It takes its time, and the agent has other things to do.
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

    /// Whether it is time to measure again.
    pub(super) fn is_due(&self, now: Duration) -> bool {
        self.measured.is_none_or(|last| now.saturating_sub(last) >= MEASURE_EVERY)
    }

    /// Measures. `demand` is what the families here ask for, and `serving` what the calls of those away take, in cores.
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

    /// The load with these families; nothing until everything has been measured once.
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
            reason = "a positive number of cores"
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

    /// How fast its processors are; as all others as long as that is not known.
    pub(super) fn speed(&self) -> f64 {
        self.speed.get().copied().unwrap_or(1.0)
    }

    /// Signs that memory is short.
    pub(super) fn pressure(&self) -> Pressure {
        self.pressure
    }
}

/// Between two measurements: the next look but one.
const MEASURE_EVERY: Duration = Duration::from_millis(900);

/// Weight of the last second in what others than the families here ask for: it is counted at one moment of each.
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
