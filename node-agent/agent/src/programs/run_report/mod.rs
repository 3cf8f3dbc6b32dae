//! Observes runs and jobs once a second, to report at their end what they have gained from the cluster.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::{Duration, Instant};

use cluster::State as ClusterState;
use machine::exit::{ExitCode, Failure};
use machine::mark::RunMark;
use machine::procfs::Process;
use machine::reason::Reason;
use policy::balance::StayReason;
use policy::balance::role::Role;
use protocol::api::Response;
use protocol::view::{EventKind, EventLevel, RunOutlook};
use transport::ProcessId;

use crate::access::Caller;
use crate::event::EndedRun;
use crate::log::LogEntry;
use crate::peers::Peers;
use crate::programs::ProcessRegistry;
use crate::programs::runs::Runs;
use meter::RunMeter;
use sample::{Readings, Sampler};

mod calls;
mod coverage;
pub(crate) mod guest_times;
mod meter;
mod obstacle;
mod sample;

/// The state of the cluster against which runs are judged.
#[derive(Debug, Default)]
pub(crate) struct RunConditions {
    pub(crate) is_balancing: bool,
    /// Home's hardware threads, or its CPU quota.
    pub(crate) home_cores: f64,
    /// The free cores of each node that would accept a process of this home.
    pub(crate) free_guest_cores: BTreeMap<String, u32>,
    /// The speed of each other node's cores, relative to home's.
    pub(crate) speeds: HashMap<String, f64>,
    /// The load of this home's processes that run here, by PID. One process stands for a group of sharers.
    pub(crate) loads: HashMap<u32, ProcessLoad>,
    /// The processes that migrate only together with others.
    pub(crate) grouped_pids: HashSet<u32>,
}

/// The balancer's view of a process at home.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ProcessLoad {
    pub(crate) demand: f64,
    pub(crate) role: Role,
    pub(crate) stay_reason: Option<StayReason>,
}

/// The runs that this agent has observed since their start.
#[derive(Debug, Default)]
pub(crate) struct ObservedRuns(BTreeMap<RunMark, ObservedRun>);

#[derive(Debug)]
struct ObservedRun {
    first_pid: u32,
    /// The PID and user of the process that may request the report, until it has.
    recipient: Option<(u32, u32)>,
    started_at: Instant,
    meter: RunMeter,
    last_failure: Option<FailedMigration>,
}

/// A migration that load balancing has tried. A short process ends before any sample shows its obstacle.
#[derive(Debug)]
struct FailedMigration {
    pid: u32,
    at: Instant,
    /// The name of the process, and the reason.
    reason: Reason,
}

impl ObservedRuns {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Starts observing the run of `first`, whose parent may request the report.
    pub(crate) fn start(&mut self, first: &Process) {
        self.0.entry(RunMark::new(first.pid, first.start_ticks)).or_insert_with(|| ObservedRun {
            first_pid: first.pid,
            recipient: Some((first.parent, first.uids[0])),
            started_at: Instant::now(),
            meter: RunMeter::default(),
            last_failure: None,
        });
    }

    pub(crate) fn meters(&self) -> impl Iterator<Item = (RunMark, &RunMeter)> {
        self.0.iter().map(|(mark, run)| (*mark, &run.meter))
    }

    /// Adds a guest and CPU time there to a run, and to the runs that enclose it.
    pub(crate) fn add_guest_cpu(&mut self, runs: &Runs, mark: RunMark, guest: &str, cpu_ms: u64) {
        self.update_enclosing(runs, mark, |run| run.meter.add_guest_cpu(guest, cpu_ms));
    }

    /// Applies `update` to a run and to the runs that enclose it, if they are observed.
    fn update_enclosing(&mut self, runs: &Runs, mark: RunMark, update: impl Fn(&mut ObservedRun)) {
        for (mark, _) in runs.enclosing_runs(mark) {
            if let Some(run) = self.0.get_mut(&mark) {
                update(run);
            }
        }
    }

    /// Records the end of the latest run that a child of the caller has started.
    pub(crate) fn end(&mut self, caller: Caller, reaped_cpu_ms: u64) -> Result<EndedRun, Failure> {
        let recipient = (caller.pid.ok_or_else(not_observed)?, caller.uid);
        let own = self.0.iter_mut().filter(|(_, run)| run.recipient == Some(recipient));
        let (&mark, run) = own.max_by_key(|(_, run)| run.started_at).ok_or_else(not_observed)?;
        run.recipient = None;
        let run_ms = u64::try_from(run.started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        Ok(EndedRun {
            mark,
            uid: caller.uid,
            run_ms,
            reaped_cpu_ms,
            guests: run.meter.guests().cloned().collect(),
        })
    }
}

impl ProcessRegistry {
    /// Returns how the run that this process has started has done so far.
    pub(crate) fn outlook_of_run(&self, first_pid: u32) -> Option<RunOutlook> {
        let run = self.observed_runs.0.get(&self.managed.get(first_pid)?.run?)?;
        (run.first_pid == first_pid).then(|| run.meter.so_far())?.map(RunOutlook::from)
    }

    /// Records a failed migration for the reports of the process's runs.
    pub(crate) fn report_failed_migration(&mut self, process: &Process, reason: &Reason) {
        let Some(mark) = self.run_of(process.pid) else { return };
        self.observed_runs.update_enclosing(&self.runs, mark, |run| {
            let reason = reason.clone().map(|text| format!("{}: {text}", process.comm));
            run.last_failure = Some(FailedMigration { pid: process.pid, at: Instant::now(), reason });
        });
    }

    /// Counts the recovery of a family, for the metrics and for the reports of its runs. `member` may have exited by now.
    pub(crate) fn count_recovery(&mut self, family: &ProcessId, member: u32) {
        self.recovery_count += 1;
        let Some(mark) = self.away_usage.run_of(family).or_else(|| self.run_of(member)) else { return };
        self.observed_runs.update_enclosing(&self.runs, mark, |run| run.meter.coverage.count_recovery());
    }

    pub(crate) fn sample_runs(
        &mut self,
        conditions: &RunConditions,
        peers: &Peers,
        cluster_state: &ClusterState,
    ) {
        let mut observed = std::mem::take(&mut self.observed_runs);
        observed.0.retain(|mark, _| self.runs.get(*mark).is_some());
        let mut readings: BTreeMap<RunMark, Readings<'_>> = BTreeMap::new();
        for (pid, managed) in self.managed.iter() {
            let Some((run, reading)) = managed.run.zip(self.managed.last_reading(pid)) else { continue };
            for (mark, _) in self.runs.enclosing_runs(run).filter(|(mark, _)| observed.0.contains_key(mark)) {
                readings.entry(mark).or_default().insert(pid, reading);
            }
        }
        let sampler = Sampler { programs: self, peers, cluster_state, conditions };
        for (mark, run) in &mut observed.0 {
            match readings.get(mark) {
                Some(readings) => {
                    let away_cores = run.meter.recent_away_cores();
                    run.last_failure.take_if(|failure| {
                        away_cores > 0.0
                            || failure.at.elapsed() > FAILURE_MEMORY && !readings.contains_key(&failure.pid)
                    });
                    let failure = run.last_failure.as_ref().map(|failure| failure.reason.clone());
                    let sample = sampler.sample(run.started_at.elapsed(), away_cores, readings, failure);
                    run.meter.add_sample(sample, conditions);
                }
                None => run.meter.set_conditions(conditions),
            }
        }
        self.observed_runs = observed;
    }

    /// Returns the report of a run as a reply and as an event.
    pub(crate) fn finish_report(
        &mut self,
        ended: &EndedRun,
        conditions: &RunConditions,
    ) -> Result<(Response, LogEntry), Failure> {
        let ObservedRun { first_pid, mut meter, .. } =
            self.observed_runs.0.remove(&ended.mark).ok_or_else(not_observed)?;
        meter.set_conditions(conditions);
        let calls = std::mem::take(&mut meter.calls).finish();
        let (report, detail) = meter.finish(ended.run_ms, ended.reaped_cpu_ms);
        let subject = self.event_subject(first_pid, EventKind::RunEnded(report)).with_user(Some(ended.uid));
        let text = format!("process {first_pid} {}", report.summary());
        Ok((Response::RunReport { report, detail, calls }, (EventLevel::Info, subject, text)))
    }
}

fn not_observed() -> Failure {
    let why = "the agent has restarted since the run began, or has not managed it";
    Failure::new(ExitCode::NotFound, "cannot report on the run", why)
}

/// How long a failed migration explains a run that stays at home, once its process has ended.
const FAILURE_MEMORY: Duration = Duration::from_secs(10);
