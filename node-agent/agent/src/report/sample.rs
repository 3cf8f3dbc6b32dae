//! Samples the CPU and memory usage of this node and its processes.

use std::collections::HashMap;
use std::time::Instant;

use machine::procfs::{self, TICKS_PER_S};
use protocol::peer::NodeLoadSample;
use sysinfo::{MemoryRefreshKind, System};

/// Keeps the previous samples, since CPU usage is computed from the difference between two.
#[derive(Debug)]
pub(crate) struct LoadSampler {
    system: System,
    last_samples: HashMap<(u32, u64), CpuSample>,
    node_sample_count: u64,
}

#[derive(Debug)]
struct CpuSample {
    sampled_at: Instant,
    cpu_ticks: u64,
    cpu_percent: f32,
    node_sample_number: u64,
}

impl LoadSampler {
    /// Creates a sampler and takes the first sample.
    ///
    /// # Errors
    /// If `/proc` cannot be read.
    pub(crate) fn new() -> Result<LoadSampler, sysinfo::Error> {
        let mut system = System::new()?;
        system.refresh_cpu_usage();
        Ok(LoadSampler { system, last_samples: HashMap::new(), node_sample_count: 0 })
    }

    /// Measures the load and memory of the whole node. Called once a second.
    pub(crate) fn sample_node(&mut self) -> NodeLoadSample {
        self.system.refresh_cpu_usage();
        self.system.refresh_memory_specifics(MemoryRefreshKind::nothing().with_ram());
        self.node_sample_count += 1;
        // A process that was not sampled in the last few rounds has exited.
        self.last_samples
            .retain(|_, last| last.node_sample_number + CPU_SAMPLE_TTL_S > self.node_sample_count);
        let total = self.system.total_memory();
        NodeLoadSample {
            cpu_percent: self.system.global_cpu_usage(),
            cpus: u32::try_from(self.system.cpus().len()).unwrap_or(u32::MAX),
            mem_used_bytes: total.saturating_sub(procfs::available_memory_bytes().unwrap_or(0)),
            mem_total_bytes: total,
            ..NodeLoadSample::default()
        }
    }

    /// Returns the CPU usage of a process, where 100 is one full core. The first sample of a process returns 0.
    pub(crate) fn cpu_percent(&mut self, process: &procfs::Process, now: Instant) -> f32 {
        let node_sample_number = self.node_sample_count;
        let cpu_ticks = process.cpu_ticks;
        let first = CpuSample { sampled_at: now, cpu_ticks, cpu_percent: 0.0, node_sample_number };
        let last = self.last_samples.entry((process.pid, process.start_ticks)).or_insert(first);
        last.node_sample_number = node_sample_number;
        let elapsed = now.duration_since(last.sampled_at).as_secs_f32();
        if elapsed >= CPU_SAMPLE_INTERVAL_MIN_S {
            let ticks = cpu_ticks.saturating_sub(last.cpu_ticks);
            #[expect(clippy::cast_precision_loss, reason = "a percentage needs no more than 24 bits")]
            let cpu_s = ticks as f32 / TICKS_PER_S as f32;
            let cpu_percent = 100.0 * cpu_s / elapsed;
            *last = CpuSample { sampled_at: now, cpu_ticks, cpu_percent, node_sample_number };
        }
        last.cpu_percent
    }
}

/// Minimum interval between two CPU usage samples of a process. Below it, a single clock tick would distort the result.
const CPU_SAMPLE_INTERVAL_MIN_S: f32 = 0.5;

/// Number of seconds, counted in calls of `sample_node`, for which a process's last CPU usage sample is kept without
/// being refreshed.
const CPU_SAMPLE_TTL_S: u64 = 3;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn cpu_usage_is_ticks_divided_by_elapsed_time() {
        let mut sampler = LoadSampler::new().unwrap();
        let mut process = procfs::process(std::process::id()).unwrap();
        let start = Instant::now();
        assert_eq!(sampler.cpu_percent(&process, start), 0.0);
        process.cpu_ticks += 150;
        assert_eq!(
            sampler.cpu_percent(&process, start + Duration::from_millis(100)),
            0.0,
            "the interval is too short for a new sample"
        );
        assert_eq!(sampler.cpu_percent(&process, start + Duration::from_secs(1)), 150.0);
        process.start_ticks += 1;
        assert_eq!(
            sampler.cpu_percent(&process, start + Duration::from_secs(1)),
            0.0,
            "a reused PID should start with a fresh sample"
        );
    }

    #[test]
    fn node_sample_has_memory_and_cpus() {
        let sample = LoadSampler::new().unwrap().sample_node();
        assert!(sample.cpus > 0 && sample.mem_used_bytes > 0);
        assert!(sample.mem_used_bytes < sample.mem_total_bytes);
    }
}
