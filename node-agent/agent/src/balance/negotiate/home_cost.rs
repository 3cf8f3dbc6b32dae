//! Measures what each family that is away [costs this home](policy::balance::home_cost), and recalls those that do not
//! pay.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use machine::sys::clock;
use policy::balance::Cause;
use policy::balance::home_cost::{AwayCost, CostWatch, Evidence, Probation, ProgramCosts, ProgramOfUser};
use protocol::control::WardenStatus;
use transport::{Epoch, ProcessId};

use crate::balance::measure::tree;
use crate::balance::{Action, Balancer, Context, to_mib};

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

impl Balancer {
    /// Updates the cost of each family that is away, and brings home those that cost more than they compute.
    pub(crate) fn recall_costly_families(&mut self, context: &Context<'_>) {
        if !self.is_enabled() {
            return;
        }
        let mut returning_mib = self.returning_mib(context);
        for family in context.programs.families.running_away() {
            let Some((cost, evidence)) =
                self.measure_cost(context, &family.status, family.activity.is_idle())
            else {
                continue;
            };
            let process = family.status.process;
            let with_it_mib = returning_mib + size_mib(context, &process);
            if self.may_recall(context, &process, with_it_mib) {
                returning_mib = with_it_mib;
                self.home_costs.record_recall(process, evidence, context.now);
                let members = family.pids().filter_map(|pid| managed_process(context, pid));
                let others = members.filter(|other| *other != process);
                others
                    .chain([process])
                    .for_each(|member| self.home_costs.start_probation(member, cost, evidence));
                self.pending_actions.push(Action::Recall {
                    process,
                    reason: format!("its calls overload its home; it {}", describe_cost(cost)),
                });
            }
        }
        self.home_costs.settle_absences(context);
        self.home_costs.recalled.retain(|process, recalled| {
            let cpu_s = self.meter.get(process).map(|measurement| measurement.cpu_age_s);
            recalled.returned_at_cpu_s = recalled.returned_at_cpu_s.or(cpu_s);
            let managed = context.programs.managed.get(process.pid);
            managed.is_some_and(|managed| managed.start_ticks == process.start_ticks)
                || context.is_away(process)
        });
    }

    /// Returns the rest of the probation of a process at home, if its own migration or those of its program have not paid.
    pub(crate) fn probation(&self, context: &Context<'_>, process: &ProcessId) -> Option<Probation> {
        let cpu_s = self.meter.get(process)?.cpu_age_s;
        let (probation, since_s) = match self.home_costs.recalled.get(process) {
            Some(recalled) => (recalled.probation, recalled.returned_at_cpu_s.unwrap_or(cpu_s)),
            None => (
                self.home_costs.programs.probation(&self.program_of_user(context, process)?, context.now)?,
                0.0,
            ),
        };
        let wait_cpu_s = since_s + probation.wait_cpu_s - cpu_s;
        (wait_cpu_s > 0.0).then_some(Probation { wait_cpu_s, ..probation })
    }

    /// Returns the cost of a family's latest periods, and the evidence that it exceeds, if the family should come home.
    fn measure_cost(
        &mut self,
        context: &Context<'_>,
        status: &WardenStatus,
        is_idle: bool,
    ) -> Option<(AwayCost, Evidence)> {
        // A warden's PID is unknown until its first status.
        let (process, warden) = (status.process, Some(status.pid).filter(|pid| *pid != 0)?);
        if self.home_costs.absences.get(&process).is_none_or(|absence| absence.warden != warden) {
            let balanced =
                self.tracked_families.get(&process).filter(|tracked| tracked.migration_history.has_moved());
            let absence = Absence {
                warden,
                epoch: status.epoch,
                program: balanced.and_then(|_| self.program_of_user(context, &process)),
                cpu_s_at_home: balanced.map_or(0.0, |tracked| tracked.cpu_s_at_home),
                total: AwayCost::default(),
                watch: CostWatch::default(),
                has_adopted: false,
                last_seen_at: context.now,
            };
            self.home_costs.absences.insert(process, absence);
        }
        let absence = self.home_costs.absences.get_mut(&process)?;
        absence.last_seen_at = context.now;
        if status.moving || std::mem::replace(&mut absence.epoch, status.epoch) != status.epoch {
            absence.watch = CostWatch::default();
        }
        if status.moving || is_idle {
            return None;
        }
        let home_s = Duration::from_nanos(clock::cpu_time_ns(warden).ok()?.unsigned_abs()).as_secs_f64();
        absence.total =
            AwayCost { home_s, work_s: context.programs.away_usage.cpu_time(&process).as_secs_f64() };
        let size_mib = size_mib(context, &process);
        let is_size_telling = size_mib > 0.0 && !absence.has_adopted;
        let evidence =
            if is_size_telling { Evidence::for_family(size_mib, &self.tunables) } else { Evidence::FULL };
        Some((absence.watch.observe(absence.total, evidence, context.now)?, evidence))
    }

    /// Returns the memory of the families that are on their way home for their cost.
    fn returning_mib(&self, context: &Context<'_>) -> f64 {
        let returning = self
            .home_costs
            .recalled
            .keys()
            .filter(|first| self.home_costs.absences.contains_key(first) && context.is_moving(first));
        returning.map(|process| size_mib(context, process)).sum()
    }

    fn may_recall(&self, context: &Context<'_>, process: &ProcessId, memory_mib: f64) -> bool {
        let Some(home) = self.load_with_reservations(context) else { return false };
        home.plus_load(0.0, memory_mib).memory_used_fraction() <= self.tunables.avoid_memory_fraction
            && self.can_rebalance_from_home(context.jobs)
            && context.may_run_on(process, home.node)
            && self.is_free_to_migrate(context, process, Cause::Benefit)
    }

    fn program_of_user(&self, context: &Context<'_>, process: &ProcessId) -> Option<ProgramOfUser> {
        let mut hasher = DefaultHasher::new();
        self.program_key_of(process)?.hash(&mut hasher);
        for pid in tree::ancestors(context.programs, process.pid) {
            self.program_key_of(&managed_process(context, pid)?).hash(&mut hasher);
        }
        Some((context.programs.managed.get(process.pid)?.uid, hasher.finish()))
    }
}

impl HomeCosts {
    /// Records that a family has adopted a process. Its cost then no longer counts against its first program.
    pub(crate) fn on_adoption(&mut self, family: &ProcessId) {
        self.absences
            .entry(*family)
            .and_modify(|absence| (absence.program, absence.has_adopted) = (None, true));
    }

    /// Returns whether a process has been brought home for the cost of its family, or is on its way.
    pub(crate) fn has_recalled(&self, process: &ProcessId) -> bool {
        self.recalled.contains_key(process)
    }

    fn record_recall(&mut self, process: ProcessId, evidence: Evidence, now: Duration) {
        let Some(absence) = self.absences.get_mut(&process) else { return };
        let cpu_s = absence.cpu_s_at_home + absence.total.work_s;
        // The total may still be a gain, if only the last phase of the program makes many calls.
        if let Some(program) = absence.program.take() {
            self.programs.record(program, absence.total, cpu_s, evidence, now);
        }
    }

    fn start_probation(&mut self, process: ProcessId, cost: AwayCost, evidence: Evidence) {
        let earlier = self.recalled.get(&process).map_or(0, |recalled| recalled.count);
        let probation = Probation::after_recall(cost, evidence, earlier);
        self.recalled.insert(
            process,
            Recalled { probation, count: earlier.saturating_add(1), returned_at_cpu_s: None },
        );
    }

    /// Records the families that have ended or come home, once their guests have reported the last of their work.
    fn settle_absences(&mut self, context: &Context<'_>) {
        let is_over =
            |absence: &Absence| context.now.saturating_sub(absence.last_seen_at) > FINAL_REPORT_DELAY;
        for (process, absence) in self.absences.extract_if(.., |_, absence| is_over(absence)) {
            let work_s = context.programs.away_usage.cpu_time(&process).as_secs_f64();
            if let Some(program) = absence.program.filter(|_| work_s > 0.0) {
                let cost = AwayCost { work_s, ..absence.total };
                self.programs.record(
                    program,
                    cost,
                    absence.cpu_s_at_home + work_s,
                    Evidence::FULL,
                    context.now,
                );
            }
        }
    }
}

fn managed_process(context: &Context<'_>, pid: u32) -> Option<ProcessId> {
    Some(ProcessId { home: context.me.id, pid, start_ticks: context.programs.managed.get(pid)?.start_ticks })
}

fn size_mib(context: &Context<'_>, process: &ProcessId) -> f64 {
    let pid = context.programs.representative_pid(process).unwrap_or(process.pid);
    to_mib(context.programs.family_rss_bytes(pid, context.peers))
}

pub(super) fn describe_cost(AwayCost { home_s, work_s }: AwayCost) -> String {
    format!("cost its home {home_s:.2} CPU seconds for {work_s:.2} of work")
}

const FINAL_REPORT_DELAY: Duration = Duration::from_secs(3);
