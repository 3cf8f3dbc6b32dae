//! Updates the balancer's records after each measurement: arrivals, departures and program profiles.

use std::time::Duration;

use policy::balance::journey::Journey;
use transport::ProcessId;

use super::talk::Facts;
use super::target::key;
use super::{Arrival, Balancer, Context, Resident, history};

impl Balancer {
    /// Releases the reservations of families that have arrived or are overdue, and forgets families that have left.
    pub(super) fn settle(&mut self, context: &Context<'_>) {
        let now = context.now;
        let present: Vec<ProcessId> = self.meter.iter().map(|(process, _)| *process).collect();
        for process in &present {
            let arrival = self.arrivals.get(process);
            let journey = match arrival {
                _ if process.home == context.me.id => Journey::default(),
                Some(arrival) => arrival.journey.clone(),
                None => Journey::arrived(std::iter::empty(), now),
            };
            let dirty_mib_s = arrival.map_or(0.0, |arrival| arrival.dirty_mib_s);
            let new = Resident { journey, dirty_mib_s, ..Resident::default() };
            self.residents.entry(*process).or_insert(new);
        }
        let is_here = |process: &ProcessId| self.meter.get(process).is_some();
        let is_over = |(process, arrival): &(&ProcessId, &Arrival)| {
            let tunables = &self.tunables;
            let patience = if arrival.on_its_way { SET_OUT_MAX } else { tunables.reservation };
            let is_late = now.saturating_sub(arrival.since) > patience;
            is_here(process) || is_late && !context.is_expected(process)
        };
        let over = self.arrivals.iter().filter(is_over).map(|(process, _)| *process);
        for process in over.collect::<Vec<_>>() {
            self.desk.release(key(&process));
            self.arrivals.remove(&process);
        }
        let is_leaving = |process: &ProcessId, since: Duration| match process.home == context.me.id {
            true => self.inquiries.contains_key(process) || context.is_moving(process),
            false => {
                is_here(process) && (now.saturating_sub(since) < SET_OUT_MAX || context.sets_off(process))
            }
        };
        let gone = self.leaving.iter().filter(|(process, since)| !is_leaving(process, **since));
        for process in gone.map(|(process, _)| *process).collect::<Vec<_>>() {
            self.leaving.remove(&process);
            match self.meter.get(&process) {
                _ if process.home == context.me.id => {}
                None => self.brake.note(now),
                // Home accepted the request but never started the migration. Let other families go first.
                Some(_) => self.stays(process, now),
            }
        }
        self.remember(context);
    }

    /// Updates the usage records of this home's programs, and adds those that have exited to the profile store.
    fn remember(&mut self, context: &Context<'_>) {
        let (me, care, homing) = (context.me.id, &context.programs.care, &context.programs.nursery.program);
        let present = self.facts();
        let Balancer { residents, meter, history, sharers, .. } = self;
        for facts in present.into_iter().filter(|facts| facts.process.home == me) {
            let Some(resident) = residents.get_mut(&facts.process) else { continue };
            let command = care.seen(facts.process.pid).map_or("", |seen| &seen.process.comm);
            if resident.program.is_none() || resident.command != command {
                (resident.program, resident.command) =
                    (history::program(facts.process.pid, homing), command.to_owned());
            }
            resident.has_sharers = sharers.contains_key(&facts.process.pid);
            // When a family comes home, the meter restarts from the age that the guest reported.
            if context.programs.away.cpu(&facts.process).is_zero() {
                resident.home_cpu_s = meter.get(&facts.process).map_or(0.0, |appetite| appetite.age_s);
            }
            let most_mib = resident.told.as_ref().map_or(0.0, |told| told.mem_mib).max(facts.mem_mib);
            resident.told = Some(Facts { mem_mib: most_mib, ..facts });
        }
        residents.retain(|process, resident| {
            let is_there = meter.get(process).is_some()
                || process.home == me && (care.get(process.pid).is_some() || context.is_away(process));
            if let (false, Some(program), Some(last)) = (is_there, &resident.program, &resident.told) {
                let age_s = resident.home_cpu_s + context.programs.away.cpu(process).as_secs_f64();
                // Guests of older versions report no CPU time, which would make the run look short.
                if !resident.journey.has_moved() || age_s > resident.home_cpu_s {
                    history.note(program, &Facts { age_s, ..last.clone() });
                }
            }
            is_there
        });
    }
}

/// Timeout for an incoming family's guest warden to appear, and for an outgoing family to start migrating.
const SET_OUT_MAX: Duration = Duration::from_secs(10);
