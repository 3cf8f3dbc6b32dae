//! Updates the balancer's records after each measurement: arrivals, departures and program profiles.

use std::time::Duration;

use cluster::membership::node_number;
use policy::balance::migration_history::MigrationHistory;
use protocol::balance::FamilyUsage;
use transport::ProcessId;

use super::history;
use crate::balance::negotiate::target::reservation_key;
use crate::balance::{Balancer, Context, TrackedFamily};
use crate::programs::arguments::unless_blocked;

impl Balancer {
    /// Releases the capacity that was reserved for families that have arrived or are overdue, and forgets the families
    /// that have left this node.
    pub(crate) fn update_arrivals_and_departures(&mut self, context: &Context<'_>) {
        let now = context.now;
        for (process, _) in self.meter.iter() {
            if self.tracked_families.contains_key(process) {
                continue;
            }
            let arrival = self.arrivals.get(process);
            let migration_history = match arrival {
                _ if process.home == context.me.id => MigrationHistory::default(),
                Some(arrival) => arrival.migration_history.clone(),
                None => MigrationHistory::from_previous_nodes(std::iter::empty(), now),
            };
            let dirty_mib_s = arrival.map_or(0.0, |arrival| arrival.dirty_mib_s);
            let new = TrackedFamily { migration_history, dirty_mib_s, ..TrackedFamily::default() };
            self.tracked_families.insert(*process, new);
        }
        let is_here = |process: &ProcessId| self.meter.get(process).is_some();
        self.arrivals.retain(|process, arrival| {
            let timeout =
                if arrival.in_transfer { MIGRATION_START_TIMEOUT } else { self.tunables.reservation_timeout };
            let is_late = now.saturating_sub(arrival.reserved_or_started_at) > timeout;
            let is_finished = is_here(process) || is_late && !context.is_arriving(process);
            if is_finished {
                self.reservations.release(reservation_key(process));
            }
            !is_finished
        });
        let is_leaving = |process: &ProcessId, since: Duration| match process.home == context.me.id {
            true => self.negotiations.contains_key(process) || context.is_moving(process),
            false => {
                is_here(process)
                    && (now.saturating_sub(since) < MIGRATION_START_TIMEOUT || context.is_departing(process))
            }
        };
        let departed = self.leaving_since.extract_if(.., |process, since| !is_leaving(process, *since));
        for (process, _) in departed.collect::<Vec<_>>() {
            match self.meter.get(&process) {
                _ if process.home == context.me.id => {}
                None => self.migration_damper.record_migration(now),
                // Home accepted the request but never started the migration. Let other families go first.
                Some(_) => self.cancel_departure(process, now),
            }
        }
        self.update_profiles(context);
    }

    /// Handles the exit of a warden of this node, which usually means that its family has ended or left.
    pub(crate) fn on_warden_exited(&mut self, context: &Context<'_>, process: ProcessId) {
        if process.home == context.me.id {
            // `make` and `xargs` start the next worker when one has ended.
            return self.expect_new_workers(context.now);
        }
        if context.is_arriving(&process) {
            return;
        }
        // A short family can come and go between two measurements. A reservation without a transfer is for its next visit.
        if self.arrivals.get(&process).is_some_and(|arrival| arrival.in_transfer) {
            self.arrivals.remove(&process);
            self.reservations.release(reservation_key(&process));
        }
        self.meter.remove_family(&process);
        self.report_load_to(node_number(process.home));
    }

    /// Updates the usage records of this home's programs, and adds those that have exited to the profile store.
    fn update_profiles(&mut self, context: &Context<'_>) {
        let (me, managed, homing) =
            (context.me.id, &context.programs.managed, &context.programs.supervisor.homing_exe);
        let present = self.family_usages();
        let Balancer { tracked_families, meter, profiles, sharers, adopter, .. } = self;
        for usage in present.into_iter().filter(|usage| usage.process.home == me) {
            let Some(tracked) = tracked_families.get_mut(&usage.process) else { continue };
            let command = managed.last_reading(usage.process.pid).map_or("", |reading| &reading.process.comm);
            if tracked.program_key.is_none() || tracked.command != command {
                let (pid, homing) = (usage.process.pid, homing.clone());
                let read = |uid| unless_blocked(uid, move || history::program_key(pid, &homing)).flatten();
                tracked.program_key = managed.get(pid).map(|managed| managed.uid).and_then(read);
                command.clone_into(&mut tracked.command);
            }
            tracked.shares_memory = sharers.groups.contains_key(&usage.process.pid);
            tracked.shared_pages = sharers.memory_by_pid.get(&usage.process.pid).map(|memory| memory.pages);
            // When a family comes home, the meter restarts from the age that the guest reported.
            if context.programs.away_usage.cpu_time(&usage.process).is_zero() {
                tracked.cpu_s_at_home =
                    meter.get(&usage.process).map_or(0.0, |measurement| measurement.cpu_age_s);
            }
            let peak_mib =
                tracked.last_usage.as_ref().map_or(0.0, |previous| previous.mem_mib).max(usage.mem_mib);
            tracked.last_usage = Some(FamilyUsage { mem_mib: peak_mib, ..usage });
        }
        tracked_families.retain(|process, tracked| {
            let is_running = meter.get(process).is_some()
                || process.home == me && (managed.get(process.pid).is_some() || context.is_away(process));
            if !is_running && let (Some(program), Some(last)) = (&tracked.program_key, &tracked.last_usage) {
                let age_s =
                    tracked.cpu_s_at_home + context.programs.away_usage.cpu_time(process).as_secs_f64();
                // Guests of older versions report no CPU time, which would make the run look short.
                if !tracked.migration_history.has_moved() || age_s > tracked.cpu_s_at_home {
                    adopter.short_runs.on_exit(program, process, age_s);
                    profiles.record_run(program, &FamilyUsage { age_s, ..last.clone() });
                }
            }
            is_running
        });
    }
}

/// Timeout for an incoming family's guest warden to appear, and for an outgoing family to start migrating.
const MIGRATION_START_TIMEOUT: Duration = Duration::from_secs(10);
