//! Sends a process from outside the family to its guest. Until the guest replies, the process is only frozen: it
//! continues at home after any failure, even this warden's death.

use bytes::Bytes;
use handoff::StateDigest;
use ipc_home::deputy::files::is_traced_by_warden;
use machine::priority::PriorityBoost;
use migration::leave::freeze::FrozenProcess;
use migration::process::call_site::RecoveryArea;
use tokio::time::Instant;

use super::pending::SentProgram;
use crate::control::{AdoptionOutcome, FAMILY_SLOTS_MAX};
use crate::home::HomeWarden;
use crate::home::adoption::AdoptionRequest;
use crate::home::error::MoveError;
use crate::home::family::claims::MigrationLocks;
use crate::home::family::thaw;
use crate::home::moves::steps::read_restrictions;
use crate::messages::ToGuest;
use crate::{describe, failpoints};

impl HomeWarden {
    /// Queues an agent's request to adopt a process, unless the family cannot.
    pub(in crate::home) fn on_adoption_request(&mut self, request: AdoptionRequest) {
        match self.adoption_refusal(&request) {
            Some(outcome) => request.end(outcome),
            // A frozen family can take no new process.
            None if let Some(point) = self.current_move.as_mut().and_then(|moving| moving.point.as_mut()) => {
                point.deferred_adoptions.push(request);
            }
            None => self.execs.adoption_requests.push_back(request),
        }
    }

    fn adoption_refusal(&mut self, request: &AdoptionRequest) -> Option<AdoptionOutcome> {
        if !self.is_warm() || request.epoch != self.handoff_state.epoch_of_stay() {
            return Some(AdoptionOutcome::FamilyClosed);
        }
        let occupied =
            self.family.pids().len() + self.execs.in_flight.len() + self.execs.adoption_requests.len();
        // The ID may have been reused for one of the family's threads, which a refusal must not detach.
        let is_member = is_traced_by_warden(request.pid) || self.execs.contains(request.pid);
        let is_silent = self.current_guest().is_none_or(|guest| !guest.link.is_in_contact());
        (occupied >= FAMILY_SLOTS_MAX.into() || is_member || is_silent)
            .then_some(AdoptionOutcome::Inconclusive)
    }

    /// Sends the process of the oldest request to the guest, or refuses it.
    pub(super) fn start_next_adoption(&mut self) {
        let Some(request) = self.execs.adoption_requests.pop_front() else { return };
        if let Some(outcome) = self.adoption_refusal(&request) {
            return request.end(outcome);
        }
        let (pid, mut locks) = (request.pid, MigrationLocks::default());
        if locks.lock(&[pid]).is_err() || !self.adoptions.gate.admit(pid.get()) {
            return request.end(AdoptionOutcome::Inconclusive);
        }
        self.adoptions.meter.prepare();
        match self.freeze_and_send(&request) {
            Ok((frozen, sent)) => {
                self.execs.in_flight.push((frozen, SentProgram { adoption: Some((request, locks)), ..sent }))
            }
            Err(reason) => {
                tracing::debug!(%pid, reason = describe(reason), "the process is not adopted");
                self.family.release_if_traced(pid);
                request.end(AdoptionOutcome::Refused);
            }
        }
        self.update_joining_leases();
    }

    fn freeze_and_send(
        &mut self,
        request: &AdoptionRequest,
    ) -> Result<(FrozenProcess, SentProgram), MoveError> {
        let _priority_boost = PriorityBoost::start();
        self.family.check_adoptee(request.pid, request.start_ticks)?;
        let (mut frozen, area) = self.family.freeze_process(request.pid, None)?;
        let checked = self.family.check_adoptee(request.pid, request.start_ticks);
        match checked.and_then(|()| self.send_adoptee(&mut frozen, area)) {
            Ok(sent) => Ok((frozen, sent)),
            Err(reason) => {
                thaw(frozen);
                Err(reason)
            }
        }
    }

    fn send_adoptee(
        &mut self,
        frozen: &mut FrozenProcess,
        area: RecoveryArea,
    ) -> Result<SentProgram, MoveError> {
        let frozen_at = failpoints::skew_clocks(self.family.context.family_clocks()?);
        let reserved_region = self.family.reserved_region.ok_or(MoveError::NoReservedRegion)?;
        let mut program = Box::new(self.family.capture_adoptee(frozen, &area)?);
        let (image, digest, bytes) =
            (program.process.clone(), StateDigest(program.digest()?), program.content.len());
        let contents = self.family.page_source().describe_mappings(frozen.pid);
        let restrictions = Box::new(read_restrictions(frozen.pid));
        let guest = self.guests.where_family_runs(&self.handoff_state).ok_or(MoveError::NotAtGuest)?;
        self.execs.last_id += 1;
        let id = self.execs.last_id;

        // Frame tails are not copied on their way, unlike the fields of a message.
        let content = Bytes::from(std::mem::take(&mut program.content));
        for (index, part) in content.chunks(PAGES_FRAME_BYTES).enumerate() {
            guest
                .control_outbox
                .send(ToGuest::AdoptedPages { is_first: index == 0 }, content.slice_ref(part));
        }
        guest.send_large(ToGuest::Adopt { id, program, digest, contents, restrictions, frozen_at })?;
        let (guest, sent_at, recovery_area) = (guest.incarnation, Instant::now(), Some(area));
        Ok(SentProgram { id, guest, image, recovery_area, reserved_region, bytes, sent_at, adoption: None })
    }

    /// Turns the process into a deputy if its body runs. Otherwise it continues at home, and the family adopts no more.
    pub(super) fn settle_adoption(
        &mut self,
        frozen: FrozenProcess,
        sent: &SentProgram,
        request: AdoptionRequest,
        outcome: Result<(), MoveError>,
    ) {
        let pid = frozen.pid;
        let adopted = match outcome {
            Ok(()) => {
                // A deputy dies with this warden, so its job must know that first.
                self.adoptions.vacant_since = None;
                self.family.ensure_job_mark(pid);
                self.deputize_program(frozen, sent)
            }
            Err(reason) => {
                thaw(frozen);
                Err(reason)
            }
        };
        match adopted {
            Ok(()) => {
                self.family.update_sharer_record();

                self.adoptions.meter.start(request);
            }
            Err(reason) => {
                self.adoptions.gate.close();
                self.on_program_not_at_guest(pid, &reason);
                request.end(AdoptionOutcome::FamilyClosed);
            }
        }
        self.update_joining_leases();
        self.replay_deferred_calls();
    }

    /// Releases the file leases that neither a member nor a joining process needs.
    pub(in crate::home) fn update_joining_leases(&mut self) {
        if let Some(deputy) = &mut self.family.deputy {
            let joining = self.execs.in_flight.iter().filter(|(_, sent)| sent.adoption.is_some());
            deputy.joining_pids = joining.map(|(frozen, _)| frozen.pid).collect();
        }
        self.family.release_file_leases();
    }
}

const PAGES_FRAME_BYTES: usize = 256 << 10;
