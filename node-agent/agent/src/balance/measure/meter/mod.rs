//! Derives the resource demand of each local family from the kernel's counters.
//!
//! The kernel counts how long a thread ran and how long it waited for a core; the rest of the time it slept. On an idle
//! machine it would run for the fraction `run / (run + sleep)` of the time. That is its CPU demand, however overloaded
//! this machine is.

use std::collections::BTreeMap;
use std::time::Duration;

use machine::procfs;
use policy::balance::payback::CallRates;
use policy::balance::role::{
    BUSY_DEMAND_MIN, Descendants, LOADING_CPU_S_MAX, Observation, Role, RoleTracker,
};
use transport::ProcessId;

use super::counters::{
    FamilyActivity, FamilyCounters, IoCalls, SchedStats, WHOLE_PROCESS_KEY_FLAG, ns_to_seconds,
    read_code_kib, read_counters,
};
use super::recent_calls::RecentCalls;

/// Measured resource usage of one family.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct Measurement {
    /// CPU demand: the cores that the family would keep busy.
    pub(crate) demand: f64,
    /// CPU-seconds used, including on earlier nodes.
    pub(crate) cpu_age_s: f64,
    /// CPU-seconds that the family has spent on this node running or waiting for a core.
    pub(crate) cpu_demanded_s: f64,
    pub(crate) mem_mib: f64,
    /// CPU actually used, in CPU-seconds per second.
    cores_used: f64,
    /// Calls that are forwarded home, or would be, per second.
    calls_per_s: f64,
    /// The latest call rates, without smoothing. `None` until the family has computed here for a moment.
    pub(crate) recent: Option<CallRates>,
    pub(crate) role: Role,
}

impl Measurement {
    /// Creates a measurement from reported figures, for a family that has not been measured here yet.
    pub(crate) fn from_report(demand: f64, age_s: f64) -> Measurement {
        Measurement { demand, cpu_age_s: age_s, ..Measurement::default() }
    }

    /// Returns the calls per CPU-second that are forwarded home, or would be.
    pub(crate) fn calls_per_cpu_s(&self) -> f64 {
        self.rate_per_cpu_s(self.calls_per_s)
    }

    pub(crate) fn rate_per_cpu_s(&self, per_s: f64) -> f64 {
        per_s / self.cores_used.max(CORES_USED_FLOOR)
    }
}

/// A family whose CPU demand and memory the [`Meter`] is to measure, with what is already known about it.
#[derive(Clone, Debug)]
pub(crate) struct FamilyToMeasure {
    pub(crate) process: ProcessId,
    /// PIDs of the family's processes on this node.
    pub(crate) pids: Vec<u32>,
    /// Forwarded calls per second, if the family is away from home.
    pub(crate) calls_per_s: Option<f64>,
    /// Usage reported by the previous node, if the family has just arrived.
    pub(crate) previous_node_usage: Option<Measurement>,
    /// Time since the process started, if it has run only on this node.
    pub(crate) process_age: Option<Duration>,
    /// Whether the family has been nearly idle lately, so that its counters need not be read.
    pub(crate) is_idle: bool,
    /// When the family was last known to be idle, relative to the agent's start. CPU time that it has used since its
    /// counters were last read is attributed to the time after this.
    pub(crate) idle_ended_at: Option<Duration>,
    /// The descendants of a process at home.
    pub(crate) descendants: Descendants,
}

impl FamilyToMeasure {
    /// Returns whether a family at home has exited since the agent last polled its processes. It would otherwise count
    /// beside the workers that replace it. One that has memory is alive, which saves reading `/proc` again.
    fn has_just_exited(&self, measurement: &Measurement) -> bool {
        self.calls_per_s.is_none()
            && measurement.mem_mib == 0.0
            && self.pids.iter().all(|pid| procfs::has_exited(*pid))
    }

    /// Returns the current role of a single process at home. Sharers and guest families include their own workers.
    fn role(&self, tracker: &mut RoleTracker, seen: Observation, has_run: bool) -> Role {
        let (&[pid], None) = (&self.pids[..], self.calls_per_s) else { return Role::Worker };
        let code_kib = (has_run && seen.cpu_s < LOADING_CPU_S_MAX).then(|| read_code_kib(pid)).flatten();
        tracker.observe(&Observation { code_kib, descendants: self.descendants, ..seen })
    }
}

/// Measures the CPU demand, call rate and memory of families. Keeps each family's previous sample, because all rates
/// are differences between samples.
#[derive(Debug, Default)]
pub(crate) struct Meter(BTreeMap<ProcessId, FamilySample>);

#[derive(Debug, Default)]
struct FamilySample {
    sampled_at: Duration,
    counters_read_at: Duration,
    /// When the family was first measured here.
    first_sampled_at: Duration,
    threads: BTreeMap<u32, SchedStats>,
    io_calls: IoCalls,
    /// Whether an earlier measurement exists, from this node or the previous one, with which the next can be averaged.
    has_baseline: bool,
    /// CPU demand of the family, in cores, as reported by the node from which it migrated here.
    previous_node_demand: f64,
    recent_calls: RecentCalls,
    role_tracker: RoleTracker,
    /// CPU-seconds per second since the previous sample.
    latest_cores_used: f64,
    measurement: Measurement,
}

impl Meter {
    /// Measures the resource usage of these families, and discards the measurements of all others.
    pub(crate) fn measure(&mut self, now: Duration, families: &[FamilyToMeasure]) {
        for family in families {
            match self.0.get_mut(&family.process) {
                Some(sample) => sample.update(now, family),
                None => drop(self.0.insert(family.process, FamilySample::for_new_family(now, family))),
            }
            if self.get(&family.process).is_some_and(|measurement| family.has_just_exited(measurement)) {
                self.remove_family(&family.process);
            }
        }
        self.0.retain(|_, sample| sample.sampled_at == now);
    }

    /// Discards the measurement of a family that has left, so that it stops counting towards this node's load
    /// immediately.
    pub(crate) fn remove_family(&mut self, process: &ProcessId) {
        self.0.remove(process);
    }

    pub(crate) fn get(&self, process: &ProcessId) -> Option<&Measurement> {
        self.0.get(process).map(|sample| &sample.measurement)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&ProcessId, &Measurement)> {
        self.0.iter().map(|(process, sample)| (process, &sample.measurement))
    }

    /// Returns whether a busy process is about to finish loading, and should then leave without delay.
    pub(crate) fn has_loading_process(&self) -> bool {
        self.iter().any(|(_, measurement)| {
            measurement.role == Role::Loading && measurement.demand >= BUSY_DEMAND_MIN
        })
    }

    /// Returns how many of the machine's runnable threads may belong to these families, on a node with this many hardware
    /// threads. The smoothed demand lags behind, so a family's new threads would otherwise count as its competitors.
    pub(crate) fn runnable_threads_max(&self, node_threads: f64) -> f64 {
        let of_family = |FamilySample { threads, measurement, latest_cores_used, .. }: &FamilySample| {
            let has_unmeasured_threads = threads.keys().any(|key| key & WHOLE_PROCESS_KEY_FLAG != 0);
            if has_unmeasured_threads && *latest_cores_used >= SATURATING_SHARE * node_threads {
                return f64::INFINITY;
            }
            let runnable: f64 = threads.values().map(|thread| f64::from(thread.is_runnable)).sum();
            runnable.max(measurement.demand).max(*latest_cores_used)
        };
        self.0.values().map(of_family).sum()
    }

    /// Returns the total CPU demand of all families, in cores.
    pub(crate) fn total_demand(&self) -> f64 {
        self.0.values().map(|sample| sample.measurement.demand).sum()
    }
}

impl FamilySample {
    fn for_new_family(now: Duration, family: &FamilyToMeasure) -> FamilySample {
        let counters = read_counters(family, &BTreeMap::new());
        let lifetime_s = family.process_age.map_or(0.0, |lifetime| lifetime.as_secs_f64());
        let since_start = (lifetime_s >= MEASURABLE_AGE_MIN_S)
            .then(|| counters.activity_since(|_, _| SchedStats::default(), IoCalls::default(), lifetime_s));
        // A guest process that arrives without reported usage was moved by a user, so it is probably not about to exit.
        let age_s = if family.calls_per_s.is_some() { MANUAL_MOVE_ASSUMED_CPU_S } else { 0.0 };
        let reported = family.previous_node_usage.unwrap_or_else(|| Measurement::from_report(0.0, age_s));
        let mut recent_calls = RecentCalls::default();
        let measurement = match since_start {
            // Until the next sample, assume that the family continues as it has behaved since it started.
            Some(FamilyActivity { cpu_s: ran_s, demand, calls_per_s, writes }) => Measurement {
                demand,
                cpu_demanded_s: demand * lifetime_s.min(SMOOTHING_TIME_S),
                cores_used: ran_s / lifetime_s,
                calls_per_s,
                recent: recent_calls.add(calls_per_s * lifetime_s, writes, ran_s),
                ..reported
            },
            None => reported,
        };
        let FamilyCounters { threads, io_calls, mem_mib } = counters;
        let cpu_s_here: f64 = threads.values().map(|times| ns_to_seconds(times.run_ns)).sum();
        let mut measurement =
            Measurement { cpu_age_s: reported.cpu_age_s + cpu_s_here, mem_mib, ..measurement };
        let (cpu_s, demand, mut role_tracker) =
            (measurement.cpu_age_s, measurement.demand, RoleTracker::default());
        let seen = Observation { cpu_s, demand, reads: io_calls.reads(), ..Observation::default() };
        measurement.role = family.role(&mut role_tracker, seen, true);
        if measurement.role == Role::Coordinator {
            // Its CPU time so far went into its start.
            (measurement.demand, measurement.cpu_demanded_s) = (0.0, cpu_s_here);
        }
        FamilySample {
            sampled_at: now,
            counters_read_at: now,
            first_sampled_at: now,
            threads,
            io_calls,
            has_baseline: family.previous_node_usage.is_some(),
            previous_node_demand: reported.demand,
            recent_calls,
            role_tracker,
            latest_cores_used: measurement.cores_used,
            measurement,
        }
    }

    fn update(&mut self, now: Duration, family: &FamilyToMeasure) {
        if now <= self.sampled_at {
            return;
        }
        if family.is_idle && now.saturating_sub(self.counters_read_at) > IDLE_SETTLING_TIME {
            self.measurement =
                Measurement { demand: 0.0, cores_used: 0.0, calls_per_s: 0.0, ..self.measurement };
            self.sampled_at = now;
            return;
        }
        let (since, counters) = if family.is_idle {
            let (mut threads, mem_mib) = (self.threads.clone(), self.measurement.mem_mib);
            threads.values_mut().for_each(|times| times.is_runnable = false);
            (self.sampled_at, FamilyCounters { threads, io_calls: self.io_calls, mem_mib })
        } else {
            let since =
                family.idle_ended_at.map_or(self.counters_read_at, |until| until.max(self.counters_read_at));
            self.counters_read_at = now;
            (since, read_counters(family, &self.threads))
        };
        let elapsed_s = now.saturating_sub(since).as_secs_f64().max(SAMPLE_INTERVAL_MIN_S);
        let before = |thread: u32, times: SchedStats| {
            // When a process is first counted as a whole, its total CPU time is not all from this interval.
            let baseline = if thread & WHOLE_PROCESS_KEY_FLAG != 0 { times } else { SchedStats::default() };
            self.threads.get(&thread).copied().unwrap_or(baseline)
        };
        let FamilyActivity { cpu_s: ran_s, mut demand, calls_per_s, writes } =
            counters.activity_since(before, self.io_calls, elapsed_s);
        let FamilyCounters { threads, io_calls, mem_mib } = counters;
        let calls_per_s = family.calls_per_s.unwrap_or(calls_per_s);
        if family.calls_per_s.is_some() {
            // Away from home a family waits for forwarded calls, which hides how much CPU it would otherwise use.
            demand =
                demand.max(self.previous_node_demand.min(demand + calls_per_s * FORWARDED_CALL_WAIT_MAX_S));
            // A home that is still sending its other workers replies slowly, and this node would accept too many of
            // them.
            if now < self.first_sampled_at + TRUST_REPORTED_DEMAND_FOR {
                demand = demand.max(self.previous_node_demand);
            }
        }
        let cpu_s = self.measurement.cpu_age_s + ran_s;
        let seen = Observation { cpu_s, demand, reads: io_calls.reads(), ..Observation::default() };
        let role = family.role(&mut self.role_tracker, seen, ran_s > 0.0);
        self.latest_cores_used = ran_s / elapsed_s;
        demand = role.counted_demand(demand, self.latest_cores_used);
        // Take the first sample as it is, and smooth later ones. Also discard the history of a program's startup, with
        // its burst of calls.
        let has_started = self.measurement.cpu_age_s >= STARTUP_PHASE_CPU_S
            && self.measurement.role != Role::Loading
            || family.calls_per_s.is_some();
        let weight =
            if self.has_baseline && has_started { 1.0 - (-elapsed_s / SMOOTHING_TIME_S).exp() } else { 1.0 };
        let smooth = |old: f64, new: f64| old + weight * (new - old);
        let old = self.measurement;
        self.measurement = Measurement {
            demand: if role == Role::Coordinator { demand } else { smooth(old.demand, demand) },
            cpu_age_s: cpu_s,
            cpu_demanded_s: old.cpu_demanded_s + demand * elapsed_s,
            mem_mib,
            cores_used: smooth(old.cores_used, ran_s / elapsed_s),
            calls_per_s: smooth(old.calls_per_s, calls_per_s),
            recent: self.recent_calls.add(calls_per_s * elapsed_s, writes, ran_s),
            role,
        };
        (self.sampled_at, self.threads, self.io_calls, self.has_baseline) = (now, threads, io_calls, true);
    }
}

/// Lower bound on the time between two samples, in seconds.
const SAMPLE_INTERVAL_MIN_S: f64 = 0.001;

/// Minimum lifetime, in seconds, before a process's counters are used to estimate its demand.
const MEASURABLE_AGE_MIN_S: f64 = 0.1;

/// CPU-seconds after which a program is assumed to have finished starting up. Earlier samples are atypical, and are
/// left out of its moving averages.
const STARTUP_PHASE_CPU_S: f64 = 0.1;

/// A family that gets this share of its node's CPU time has no competitors that matter.
const SATURATING_SHARE: f64 = 0.8;

/// Time after its arrival during which a guest process is assumed to demand at least what its previous node reported.
const TRUST_REPORTED_DEMAND_FOR: Duration = Duration::from_secs(5);

/// Time constant for smoothing loads, in seconds.
const SMOOTHING_TIME_S: f64 = 2.0;

/// Time after which the smoothed figures of an idle family have decayed so far that they count as zero.
const IDLE_SETTLING_TIME: Duration = Duration::from_secs(10);

/// CPU-seconds that a family is assumed to have used before a user moved it here.
const MANUAL_MOVE_ASSUMED_CPU_S: f64 = 1.0;

/// Longest time, in seconds, that a family is assumed to wait for the network in one forwarded system call, when its
/// CPU demand is estimated. A longer wait is attributed to the call itself, which would also block at home.
const FORWARDED_CALL_WAIT_MAX_S: f64 = 0.01;

/// Lower bound on CPU use when computing rates per CPU-second, which are meaningless below it.
const CORES_USED_FLOOR: f64 = 0.001;

#[cfg(test)]
mod tests;
