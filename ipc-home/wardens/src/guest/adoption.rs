//! Accepts processes that join the family from home, and reports their ends.

use handoff::StateDigest;
use ipc_home::guest::Bodies;
use machine::pid::HomePid;
use machine::time_namespace::Clocks;
use migration::arrive::cgroups::FamilyCgroups;

use super::GuestWarden;
use super::arrival::ArrivingProgram;
use super::error::StepError;
use super::home_link::HomeLink;
use crate::control::FAMILY_SLOTS_MAX;
use crate::messages::ToHome;

/// The adopted processes that still have their first body.
#[derive(Default)]
pub(super) struct AdoptedBodies {
    pids: Vec<HomePid>,
    /// The number of families whose CPU weight this one has in addition to its own.
    extra_weight: usize,
}

impl AdoptedBodies {
    pub(super) fn add(&mut self, pid: HomePid) {
        self.pids.push(pid);
    }

    /// Reports the bodies that have exited. This must precede the start of their processes' next programs.
    pub(super) fn report_ended(&mut self, bodies: &Bodies, home: &HomeLink) {
        for pid in self.pids.extract_if(.., |pid| !bodies.processes.contains_key(pid)) {
            home.send(ToHome::AdoptedEnded { pid, usage: bodies.final_usage(pid) });
        }
    }

    /// Gives each adopted process the CPU time that it would get as a family of its own.
    pub(super) fn update_cpu_weight(&mut self, bodies: &Bodies, cgroups: &FamilyCgroups) {
        let processes = bodies.processes.len().clamp(1, FAMILY_SLOTS_MAX.into());
        let extra = self.pids.len().min(processes - 1);
        if std::mem::replace(&mut self.extra_weight, extra) != extra
            && let Err(error) = cgroups.multiply_cpu_weight(1 + extra as u64)
        {
            tracing::debug!(%error, "cannot change the family's CPU weight");
        }
    }
}

impl GuestWarden {
    /// Accepts a process that was frozen when home's clocks showed `frozen_at`.
    pub(super) fn adopt(
        &mut self,
        program: ArrivingProgram,
        digest: StateDigest,
        frozen_at: Clocks,
    ) -> Result<(), StepError> {
        let family = self.stage.active_family()?;
        if self.departure.is_evicted || family.supervisor.bodies.is_freezing() {
            return Err(StepError::FamilyLeaving);
        }
        // The offsets of a time namespace are fixed, so the family's clocks drift from home's.
        let now = Clocks::now().ok().and_then(|now| family.clock_offset.to_family_clocks(now));
        if now.is_none_or(|now| !frozen_at.max_lead_over(now).is_zero()) {
            return Err(StepError::ClocksBehind);
        }
        self.arrivals.add_program(&mut self.stage, program, digest)
    }
}
