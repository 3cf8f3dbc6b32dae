//! Fills a run's free slots, and learns from the outcomes.

use std::time::Duration;

use cluster::membership::node_number;
use machine::mark::RunMark;
use policy::balance::NodeRtt;
use policy::balance::adoption::{self, OpenGuest, ShortTask};
use policy::balance::profile::Run;
use protocol::control::{AdoptedUsage, AdoptionOutcome, FAMILY_SLOTS_MAX};
use transport::ProcessId;

use super::AdoptionAction;
use super::run::{AdoptingRun, FamilyState};
use crate::balance::{Action, Balancer, Context, to_mib};
use crate::event::{Adoption, AdoptionMessage, Computing};

impl Balancer {
    pub(crate) fn on_adoption_message(
        &mut self,
        context: &Context<'_>,
        mark: RunMark,
        message: AdoptionMessage,
    ) {
        let Some(run) = self.adopter.runs.get_mut(&mark) else { return };
        match message {
            AdoptionMessage::Sighted(sighting) if sighting.has_run_ended => {
                run.watcher = None;
                return self.remove_warm_families(mark, |_, _| true);
            }
            AdoptionMessage::Sighted(sighting) => {
                for program in &sighting.ended_programs {
                    run.program(program).into_iter().for_each(|record| record.has_ended = true);
                }
                run.sighting = sighting;
                if run.guests.is_empty() {
                    self.renew_slots(context, mark);
                }
            }
            // The next check asks again.
            AdoptionMessage::LingerReplied { family, is_accepted: None } => {
                drop(run.families.remove(&family))
            }
            AdoptionMessage::LingerReplied { family, is_accepted: Some(is_accepted) } => {
                if let Some(warm) = run.families.get_mut(&family) {
                    warm.state = if is_accepted { FamilyState::Open } else { FamilyState::Closed };
                }
                self.renew_slots(context, mark);
            }
            AdoptionMessage::SlotsGranted(guest, grant) => {
                run.guests.entry(guest).or_default().on_reply(grant)
            }
            AdoptionMessage::Adopted(Adoption { process, family, .. }) => {
                run.families.entry(family).and_modify(|warm| warm.adopted_count += 1);
                self.meter.remove_family(&process);
                self.tracked_families.remove(&process);
                // The family's CPU time is no longer that of its first program.
                self.tracked_family(family).program_key = None;
                self.home_costs.on_adoption(&family);
                return;
            }
            AdoptionMessage::Ended(adoption, outcome) => {
                self.on_adoption_ended(mark, &adoption, outcome, context.now)
            }
        }
        self.fill_slots(context, mark);
    }

    fn on_adoption_ended(
        &mut self,
        mark: RunMark,
        adoption: &Adoption,
        outcome: AdoptionOutcome,
        now: Duration,
    ) {
        let Some(run) = self.adopter.runs.get_mut(&mark) else { return };
        if let Some(warm) = run.families.get_mut(&adoption.family).filter(|warm| warm.epoch == adoption.epoch)
        {
            warm.tasks.retain(|pid| *pid != adoption.process.pid);
            warm.last_used_at = Some(now);
            if matches!(outcome, AdoptionOutcome::FamilyClosed | AdoptionOutcome::Recalled) {
                warm.state = FamilyState::Closed;
            }
        }
        let Some(record) = run.program(&adoption.program) else { return };
        match outcome {
            AdoptionOutcome::Finished(AdoptedUsage { cpu_us, peak_bytes, home_cpu_us, calls }) => {
                let [cpu_s, home_s] =
                    [cpu_us, home_cpu_us].map(|micros| Duration::from_micros(micros).as_secs_f64());
                let (calls, mem_mib) = (f64::from(calls), to_mib(peak_bytes));
                tracing::debug!(
                    cpu_s,
                    home_s,
                    calls,
                    mem_mib,
                    "adopted process {} has ended",
                    adoption.process.pid
                );
                record.record(ShortTask { cpu_s, home_s, calls, mem_mib }, now);
                self.profiles
                    .record(&adoption.program, Run { cpu_s, calls_per_cpu_s: calls / cpu_s, mem_mib });
            }
            AdoptionOutcome::Refused => record.record_refusal(now),
            AdoptionOutcome::Recalled => record.pause(now),
            AdoptionOutcome::FamilyClosed => drop(run.offered.remove(&adoption.process.pid)),
            // The warden cannot tell a recall for cost from any other move.
            AdoptionOutcome::Inconclusive if self.home_costs.has_recalled(&adoption.process) => {
                record.pause(now)
            }
            AdoptionOutcome::Inconclusive => {}
        }
    }

    fn fill_slots(&mut self, context: &Context<'_>, mark: RunMark) {
        while let Some(adoption) =
            self.adopter.runs.get(&mark).and_then(|run| self.next_adoption(context, run))
            && let Some(run) = self.adopter.runs.get_mut(&mark)
            && let Some(warm) = run.families.get_mut(&adoption.family)
        {
            run.offered.insert(adoption.process.pid);
            warm.tasks.push(adoption.process.pid);
            warm.last_used_at = Some(context.now);
            self.pending_actions.push(Action::Adoption(mark, AdoptionAction::Adopt(adoption)));
        }
    }

    /// Chooses the youngest process that gains by a free slot, and its family.
    fn next_adoption(&self, context: &Context<'_>, run: &AdoptingRun) -> Option<Adoption> {
        let (families, guests): (Vec<ProcessId>, Vec<OpenGuest>) =
            self.free_slots(context, run).into_iter().unzip();
        run.watcher.as_ref()?.set_eager(!guests.is_empty());
        guests.first()?;
        let is_at_home = |Computing { process, .. }: &&Computing| {
            run.families.values().all(|warm| !warm.tasks.contains(&process.pid))
                && !self.leaving_since.contains_key(process)
                && context.programs.families.by_home_pid(process.pid).is_none()
        };
        let at_home: Vec<&Computing> = run.sighting.computing.iter().filter(is_at_home).collect();
        let away = u32::try_from(run.families.values().map(|warm| warm.tasks.len()).sum::<usize>()).ok()?;
        let home =
            self.measured_load(context)?.with_load(run.other_demand + at_home.len() as f64, 0.0).ok()?;
        at_home.into_iter().filter(|candidate| candidate.program.is_some()).take(CANDIDATES_MAX).find_map(
            |candidate| {
                let task = self.predict_task(run, candidate, context.now)?;
                task.has_enough_left(candidate.cpu.as_secs_f64()).then_some(())?;
                let family = families[adoption::choose_guest(&task, &home, away, &guests)?];
                let (warm, program) = (run.families.get(&family)?, candidate.program.clone()?);
                Some(Adoption {
                    process: candidate.process,
                    family,
                    guest: warm.guest,
                    epoch: warm.epoch,
                    program,
                })
            },
        )
    }

    pub(super) fn predict_task(
        &self,
        run: &AdoptingRun,
        candidate: &Computing,
        now: Duration,
    ) -> Option<ShortTask> {
        let program = candidate.program.as_ref().filter(|_| !run.offered.contains(&candidate.process.pid))?;
        let mem_mib = self.profiles.predict_mem_mib(program).unwrap_or(ASSUMED_MEM_MIB);
        run.programs.get(program)?.predict(&self.profiles.recent_cpu_s(program), mem_mib, now)
    }

    /// Returns one family with room for each guest at which the run has a free slot. It is the same one as long as
    /// possible, so that tasks share a file cache and spare families end.
    fn free_slots(&self, context: &Context<'_>, run: &AdoptingRun) -> Vec<(ProcessId, OpenGuest)> {
        let free = run.occupancy(&context.programs.families).into_iter().filter_map(|(guest, families)| {
            let occupied = families.iter().map(|(_, count)| u32::from(*count)).sum();
            let grant = run.guests.get(&guest)?.grant(context.now).filter(|grant| occupied < grant.slots)?;
            let (family, _) = families.into_iter().find(|(_, count)| *count < FAMILY_SLOTS_MAX)?;
            let rtt_s = self.rtt_estimates.rtt_s(node_number(context.me.id), node_number(guest));
            Some((
                family,
                OpenGuest {
                    load: grant.load.load().ok()?,
                    occupied,
                    allowance_mib: grant.allowance_mib,
                    rtt_s,
                },
            ))
        });
        free.collect()
    }

    /// Returns whether a family may still adopt, after whatever has happened since the last check.
    pub(crate) fn may_adopt(&self, context: &Context<'_>, first: &ProcessId) -> bool {
        let family = context.programs.families.by_first_process(first);
        family.is_some_and(|family| self.run_and_guest_if_eligible(context, &family.status).is_some())
    }

    /// Returns whether this is a family that is adopting processes, or one of those. Their load is balanced by the choice
    /// of slots.
    pub(crate) fn is_placed_by_adoption(&self, context: &Context<'_>, process: &ProcessId) -> bool {
        let mark =
            context.programs.away_usage.run_of(process).or_else(|| context.programs.run_of(process.pid));
        let mut families =
            mark.and_then(|mark| self.adopter.runs.get(&mark)).into_iter().flat_map(|run| &run.families);
        families.any(|(first, warm)| {
            first == process && warm.is_in_use(context.now) || warm.tasks.contains(&process.pid)
        })
    }
}

/// The peak memory of a program without a profile, in MiB.
const ASSUMED_MEM_MIB: f64 = 64.0;

/// The number of processes that one decision considers, which bounds a run's share of the agent's time.
const CANDIDATES_MAX: usize = 32;
