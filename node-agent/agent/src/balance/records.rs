//! This node's records of each family that runs here or has its home here, and of their programs.

use std::collections::{BTreeMap, HashMap};
use std::path::PathBuf;
use std::time::Duration;

use machine::exit::{ExitCode, Failure};
use machine::mark::RunMark;
use policy::balance::adoption::SHORT_TASK_CPU_S_MAX;
use policy::balance::contention::Contention;
use policy::balance::migration_history::{EVICTION_REFUSAL_BACKOFF, MigrationHistory};
use policy::balance::profile::{PROGRAMS_MAX, Profiles, Run};
use policy::balance::{NodeLoad, NodeNumber, Tunables};
use protocol::balance::FamilyUsage;
use protocol::control::{AdoptionOutcome, MoveReport, Offer};
use transport::ProcessId;

use super::measure::history::{self, ProfileStore};
use super::measure::meter::Meter;
use super::negotiate::arrivals::Arrivals;
use super::negotiate::sharers::Sharers;
use super::{Context, adopt, to_mib};
use crate::event::Adoption;
use crate::mover::limits::uses_our_warden_protocol;
use crate::programs::arguments::unless_blocked;

#[derive(Debug)]
pub(crate) struct Records {
    families: BTreeMap<ProcessId, Record>,
    store: ProfileStore,
    /// For each program, the start time in clock ticks of its last process that ended after a short time. It shows that a
    /// run is a series of short tasks before the run has a watcher.
    short_runs: HashMap<String, u64>,
}

/// The record of one family. Other parts can only read it.
#[derive(Debug, Default)]
pub(crate) struct Record {
    history: MigrationHistory,
    /// No new migration is requested for the family before this time.
    pub(super) retry_after: Duration,
    /// Whether a migration of the family has been refused outright. Only the first refusal is logged.
    was_move_refused: bool,
    /// Why the last migration failed, if no inspection of the family or its target would show that.
    pub(super) last_failure: Option<String>,
    /// Whether the family's wardens have this build's version, according to their last offer. They may be older,
    /// because wardens keep running across upgrades. `None` until this agent has seen an offer.
    pub(super) wardens_match_version: Option<bool>,
    /// Last known usage: as measured here, or as its guest reported in a rebalance request.
    pub(super) last_usage: Option<FamilyUsage>,
    /// Rate at which the family dirtied memory during its last migration, in MiB/s.
    pub(super) dirty_mib_s: f64,
    /// Hash that identifies the family's program in the profiles of earlier runs.
    program_key: Option<String>,
    /// The command name at the time `program_key` was determined; `exec` changes it.
    command: String,
    /// CPU-seconds that the family has used at home.
    pub(super) cpu_s_at_home: f64,
    /// Whether the process had to migrate together with its sharers when it was last at home.
    pub(super) shares_memory: bool,
    /// Pages of writable shared memory that the process mapped when it was last at home.
    pub(super) shared_pages: Option<u64>,
    /// When the family was last recalled so that its processes could migrate separately.
    pub(super) split_at: Option<Duration>,
    pub(super) contention: Contention,
}

impl Records {
    pub(super) fn load(profiles: PathBuf) -> Records {
        Records { families: BTreeMap::new(), store: ProfileStore::load(profiles), short_runs: HashMap::new() }
    }

    pub(super) fn get(&self, process: &ProcessId) -> Option<&Record> {
        self.families.get(process)
    }

    pub(super) fn history(&self, process: &ProcessId) -> MigrationHistory {
        self.get(process).map(|record| record.history.clone()).unwrap_or_default()
    }

    pub(super) fn program_key(&self, process: &ProcessId) -> Option<&str> {
        self.get(process)?.program_key.as_deref()
    }

    pub(super) fn profiles(&self) -> &Profiles {
        self.store.profiles()
    }

    /// Returns whether a short process of the program has ended since this run began, or its profile shows short runs.
    pub(super) fn is_series(&self, context: &Context<'_>, mark: RunMark, program: &str) -> bool {
        let earlier_s = self.profiles().recent_cpu_s(program);
        let last_start = self.short_runs.get(program).zip(context.programs.runs.get(mark));
        earlier_s.iter().sum::<f64>() < SHORT_TASK_CPU_S_MAX * earlier_s.len() as f64
            || last_start.is_some_and(|(ticks, run)| *ticks >= run.since_ticks)
    }

    /// Adds the families that have been measured for the first time.
    pub(super) fn add_new(&mut self, context: &Context<'_>, meter: &Meter, arrivals: &Arrivals) {
        for (process, _) in meter.iter() {
            self.families.entry(*process).or_insert_with(|| {
                let arrival = arrivals.get(process);
                let history = match arrival {
                    _ if process.home == context.me.id => MigrationHistory::default(),
                    Some(arrival) => arrival.history.clone(),
                    None => MigrationHistory::from_previous_nodes(std::iter::empty(), context.now),
                };
                Record {
                    history,
                    dirty_mib_s: arrival.map_or(0.0, |one| one.dirty_mib_s),
                    ..Record::default()
                }
            });
        }
    }

    /// Takes the latest `usages` and this node's `load`, and adds the programs that have exited to the profiles.
    pub(super) fn update(
        &mut self,
        context: &Context<'_>,
        meter: &Meter,
        sharers: &Sharers,
        usages: Vec<FamilyUsage>,
        load: Option<NodeLoad>,
    ) {
        let Context { programs, me, now, .. } = *context;
        for usage in usages {
            let (process, record) = (usage.process, self.entry(usage.process));
            load.inspect(|load| record.contention.observe(usage.demand, load, now));
            if process.home != me.id {
                continue;
            }
            let command =
                programs.managed.last_reading(process.pid).map_or("", |reading| &reading.process.comm);
            if record.program_key.is_none() || record.command != command {
                let homing = programs.supervisor.homing_exe.clone();
                let read =
                    |uid| unless_blocked(uid, move || history::program_key(process.pid, &homing)).flatten();
                record.program_key =
                    programs.managed.get(process.pid).map(|managed| managed.uid).and_then(read);
                command.clone_into(&mut record.command);
            }
            record.shares_memory = sharers.group_of(process.pid).next().is_some();
            record.shared_pages = sharers.pages_of(process.pid);
            // When a family comes home, the meter restarts from the age that the guest reported.
            if programs.away_usage.cpu_time(&process).is_zero() {
                record.cpu_s_at_home = meter.get(&process).map_or(0.0, |measured| measured.cpu_age_s);
            }
            let peak_mib = record.last_usage.as_ref().map_or(0.0, |last| last.mem_mib).max(usage.mem_mib);
            record.last_usage = Some(FamilyUsage { mem_mib: peak_mib, ..usage });
        }
        let is_running = |process: &ProcessId| {
            meter.get(process).is_some()
                || process.home == me.id
                    && (programs.managed.get(process.pid).is_some() || context.is_away(process))
        };
        for (process, record) in self.families.extract_if(.., |process, _| !is_running(process)) {
            let (Some(program), Some(last)) = (record.program_key, record.last_usage) else { continue };
            let cpu_s = record.cpu_s_at_home + programs.away_usage.cpu_time(&process).as_secs_f64();
            // Guests of older versions report no CPU time, which would make the run look short.
            if !record.history.has_moved() || cpu_s > record.cpu_s_at_home {
                self.store.record(
                    &program,
                    Run { cpu_s, calls_per_cpu_s: last.calls_per_cpu_s, mem_mib: last.mem_mib },
                );
                if self.short_runs.len() >= PROGRAMS_MAX {
                    self.short_runs.clear();
                }
                self.short_runs
                    .extend((cpu_s < SHORT_TASK_CPU_S_MAX).then_some((program, process.start_ticks)));
            }
        }
        self.store.save_if_due(now);
    }

    pub(super) fn back_off(&mut self, process: ProcessId, until: Duration) {
        let record = self.entry(process);
        record.retry_after = record.retry_after.max(until);
    }

    pub(super) fn limit_backoffs(&mut self, until: Duration) {
        self.families.values_mut().for_each(|record| record.retry_after = record.retry_after.min(until));
    }

    /// Completes the usage in a rebalance request.
    pub(super) fn on_request(&mut self, usage: &mut FamilyUsage, is_from_guest: bool) {
        let record = self.entry(usage.process);
        usage.dirty_mib_s = record.dirty_mib_s;
        // A family at home has measurements, which are better than the request's predicted usage.
        if is_from_guest {
            record.last_usage = Some(usage.clone());
        }
    }

    pub(super) fn on_offer(&mut self, offer: &Offer) {
        self.entry(offer.process).wardens_match_version = Some(uses_our_warden_protocol(&offer.needs));
    }

    pub(super) fn on_split(&mut self, process: ProcessId, now: Duration) {
        self.entry(process).split_at = Some(now);
    }

    pub(super) fn on_move_completed(&mut self, process: ProcessId, report: &MoveReport) {
        let record = self.entry(process);
        record.last_failure = None;
        if report.rounds > 0 {
            record.dirty_mib_s = to_mib(report.dirty_rate);
        }
    }

    pub(super) fn history_mut(&mut self, process: ProcessId) -> &mut MigrationHistory {
        &mut self.entry(process).history
    }

    /// An unmovable process is not retried for a while. If only the target has refused it, other targets remain eligible.
    /// Returns whether to log the failure, which happens once for an unmovable process and never for one that has exited.
    pub(super) fn on_move_failed(
        &mut self,
        process: ProcessId,
        failure: &Failure,
        refused_by: Option<NodeNumber>,
        now: Duration,
        tunables: &Tunables,
    ) -> bool {
        let record = self.entry(process);
        let is_unmovable =
            matches!(failure.code, ExitCode::Refused | ExitCode::NotAllowed | ExitCode::Version);
        if let Some(node) = refused_by {
            record.history.record_refusal(node, now);
        } else if is_unmovable {
            record.history.record_unmovable(now, tunables);
            record.retry_after = now + EVICTION_REFUSAL_BACKOFF;
        } else {
            record.history.record_failure(now, tunables);
            record.last_failure = failure.why.first().cloned();
        }
        let is_repeated = is_unmovable && std::mem::replace(&mut record.was_move_refused, true);
        !is_repeated && failure.code != ExitCode::NotFound
    }

    pub(super) fn on_adoption(&mut self, process: &ProcessId, family: ProcessId) {
        self.families.remove(process);
        // The family's CPU time is no longer that of its first program.
        self.entry(family).program_key = None;
    }

    pub(super) fn on_task_ended(&mut self, adoption: &Adoption, outcome: &AdoptionOutcome) {
        if let AdoptionOutcome::Finished(usage) = outcome {
            let task = adopt::short_task(usage);
            let run =
                Run { cpu_s: task.cpu_s, calls_per_cpu_s: task.calls / task.cpu_s, mem_mib: task.mem_mib };
            self.store.record(&adoption.program, run);
        }
    }

    fn entry(&mut self, process: ProcessId) -> &mut Record {
        self.families.entry(process).or_default()
    }
}
