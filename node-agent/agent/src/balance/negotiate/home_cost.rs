//! Measures what each family that is away [costs this home](policy::balance::home_cost), and keeps the probations of those
//! that have not paid.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use machine::sys::clock;
use policy::balance::Tunables;
use policy::balance::home_cost::{AwayCost, CostWatch, Evidence, Probation, ProgramCosts, ProgramOfUser};
use transport::{Epoch, ProcessId};

use crate::balance::Context;
use crate::balance::measure::families::ancestors;
use crate::balance::measure::meter::Meter;
use crate::balance::records::Records;
use crate::programs::families::Family;

/// The costs of this home's families and programs.
#[derive(Debug, Default)]
pub(crate) struct HomeCosts {
    absences: BTreeMap<ProcessId, Absence>,
    programs: ProgramCosts,
    recalled: BTreeMap<ProcessId, Recalled>,
}

/// The time of a family away from home.
#[derive(Debug)]
struct Absence {
    warden: u32,
    epoch: Epoch,
    /// `None` if the cost says nothing about the program, or has been recorded.
    program: Option<ProgramOfUser>,
    cpu_s_at_home: f64,
    total: AwayCost,
    watch: CostWatch,
    evidence: Evidence,
    /// Whether the family has adopted processes, so that its size does not tell what a recall would discard.
    has_adopted: bool,
    last_seen_at: Duration,
}

/// A process that has been brought home for its cost.
#[derive(Debug)]
struct Recalled {
    probation: Probation,
    count: u8,
    /// The CPU time of the process when it was first measured at home again.
    returned_at_cpu_s: Option<f64>,
}

impl HomeCosts {
    /// Updates the cost of a family that is away. Returns that of its latest periods if they were a lasting loss.
    pub(crate) fn observe(
        &mut self,
        context: &Context<'_>,
        records: &Records,
        family: &Family,
        tunables: &Tunables,
    ) -> Option<AwayCost> {
        // A warden's PID is unknown until its first status.
        let (status, process) = (&family.status, family.status.process);
        let warden = Some(status.pid).filter(|pid| *pid != 0)?;
        if self.absences.get(&process).is_none_or(|absence| absence.warden != warden) {
            let balanced = records.get(&process).filter(|_| records.history(&process).has_moved());
            let absence = Absence {
                warden,
                epoch: status.epoch,
                program: balanced.and_then(|_| program_of_user(context, records, &process)),
                cpu_s_at_home: balanced.map_or(0.0, |record| record.cpu_s_at_home),
                total: AwayCost::default(),
                watch: CostWatch::default(),
                evidence: Evidence::FULL,
                has_adopted: false,
                last_seen_at: context.now,
            };
            self.absences.insert(process, absence);
        }
        let absence = self.absences.get_mut(&process)?;
        absence.last_seen_at = context.now;
        if status.moving || std::mem::replace(&mut absence.epoch, status.epoch) != status.epoch {
            absence.watch = CostWatch::default();
        }
        if status.moving || family.activity.is_idle() {
            return None;
        }
        let home_s = Duration::from_nanos(clock::cpu_time_ns(warden).ok()?.unsigned_abs()).as_secs_f64();
        absence.total =
            AwayCost { home_s, work_s: context.programs.away_usage.cpu_time(&process).as_secs_f64() };
        let size_mib = Some(context.size_mib(family)).filter(|mib| *mib > 0.0 && !absence.has_adopted);
        absence.evidence = size_mib.map_or(Evidence::FULL, |mib| Evidence::for_family(mib, tunables));
        absence.watch.observe(absence.total, absence.evidence, context.now)
    }

    /// Puts the processes and the program of a family on probation. Returns the memory that comes home, in MiB.
    pub(crate) fn on_recall(&mut self, context: &Context<'_>, family: &Family, cost: AwayCost) -> f64 {
        let first = family.status.process;
        let Some(Absence { program, total, cpu_s_at_home, evidence, .. }) = self.absences.get_mut(&first)
        else {
            return 0.0;
        };
        // The total may still be a gain, if only the last phase of the program makes many calls.
        if let Some(program) = program.take() {
            self.programs.record(program, *total, *cpu_s_at_home + total.work_s, *evidence, context.now);
        }
        let members = family.pids().filter_map(|pid| managed_process(context, pid));
        for process in members.filter(|other| *other != first).chain([first]) {
            let earlier = self.recalled.get(&process).map_or(0, |recalled| recalled.count);
            let (probation, count) =
                (Probation::after_recall(cost, *evidence, earlier), earlier.saturating_add(1));
            self.recalled.insert(process, Recalled { probation, count, returned_at_cpu_s: None });
        }
        context.size_mib(family)
    }

    /// Records that a family has adopted a process. Its cost then no longer counts against its first program.
    pub(crate) fn on_adoption(&mut self, family: &ProcessId) {
        self.absences.entry(*family).and_modify(|one| (one.program, one.has_adopted) = (None, true));
    }

    /// Records the families that have ended or come home, once their guests have reported the last of their work.
    pub(crate) fn settle(&mut self, context: &Context<'_>, meter: &Meter) {
        let now = context.now;
        for (process, absence) in
            self.absences.extract_if(.., |_, one| now > one.last_seen_at + FINAL_REPORT_DELAY)
        {
            let work_s = context.programs.away_usage.cpu_time(&process).as_secs_f64();
            if let Some(program) = absence.program.filter(|_| work_s > 0.0) {
                let cost = AwayCost { work_s, ..absence.total };
                self.programs.record(program, cost, absence.cpu_s_at_home + work_s, Evidence::FULL, now);
            }
        }
        self.recalled.retain(|process, recalled| {
            let cpu_s = meter.get(process).map(|measurement| measurement.cpu_age_s);
            recalled.returned_at_cpu_s = recalled.returned_at_cpu_s.or(cpu_s);
            managed_process(context, process.pid) == Some(*process) || context.is_away(process)
        });
    }

    /// Returns the rest of the probation of a process at home that has used `cpu_s`.
    pub(crate) fn probation(
        &self,
        context: &Context<'_>,
        records: &Records,
        process: &ProcessId,
        cpu_s: f64,
    ) -> Option<Probation> {
        let (probation, since_s) = match self.recalled.get(process) {
            Some(recalled) => (recalled.probation, recalled.returned_at_cpu_s.unwrap_or(cpu_s)),
            None => {
                (self.programs.probation(&program_of_user(context, records, process)?, context.now)?, 0.0)
            }
        };
        let wait_cpu_s = since_s + probation.wait_cpu_s - cpu_s;
        (wait_cpu_s > 0.0).then_some(Probation { wait_cpu_s, ..probation })
    }

    /// Returns whether a process has been brought home for the cost of its family, or is on its way.
    pub(crate) fn has_recalled(&self, process: &ProcessId) -> bool {
        self.recalled.contains_key(process)
    }

    /// Returns the memory of the families that are on their way home for their cost, in MiB.
    pub(crate) fn returning_mib(&self, context: &Context<'_>) -> f64 {
        let returning = self
            .recalled
            .keys()
            .filter(|first| self.absences.contains_key(first) && context.is_moving(first));
        returning
            .filter_map(|first| Some(context.size_mib(context.programs.families.by_first_process(first)?)))
            .sum()
    }
}

fn program_of_user(context: &Context<'_>, records: &Records, process: &ProcessId) -> Option<ProgramOfUser> {
    let mut hasher = DefaultHasher::new();
    records.program_key(process)?.hash(&mut hasher);
    for pid in ancestors(context.programs, process.pid) {
        records.program_key(&managed_process(context, pid)?).hash(&mut hasher);
    }
    Some((context.programs.managed.get(process.pid)?.uid, hasher.finish()))
}

fn managed_process(context: &Context<'_>, pid: u32) -> Option<ProcessId> {
    Some(ProcessId { home: context.me.id, pid, start_ticks: context.programs.managed.get(pid)?.start_ticks })
}

const FINAL_REPORT_DELAY: Duration = Duration::from_secs(3);
