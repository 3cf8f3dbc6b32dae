//! The effect of each step at home, with the invariants checked along the way.

use handoff::decide::{self, HomeAction, HomeEvent};
use handoff::placement::CallVerdict;
use handoff::replies::CallStatus;
use handoff::{HandoffReply, HandoffRequest, Incarnation, Location};
use transport::Epoch;

use crate::body::{BodyState, Thread};
use crate::coverage;
use crate::weaken::Weakening;
use crate::world::{OriginalProcess, Packet, World};

impl World {
    /// Feeds an event to the home state machine and carries out the resulting actions.
    pub(crate) fn handle_home_event(&mut self, event: HomeEvent) {
        if !self.home_is_dead {
            coverage::record_home_input(self.home.placement().phase(), coverage::HomeInput::Event(event));
            let actions = self.home.step(event);
            self.run_home_actions(actions);
        }
    }

    fn run_home_actions(&mut self, actions: Vec<HomeAction>) {
        for action in actions {
            match action {
                HomeAction::RecordEpoch(epoch) if self.remaining.failures.is_some() => {
                    self.recording = Some(epoch);
                }
                HomeAction::RecordEpoch(epoch) => {
                    self.recorded = epoch;
                    self.handle_home_event(HomeEvent::EpochRecorded);
                }
                HomeAction::Send(Location::Guest(to), request) => {
                    self.retain_postcopy_memory(to, request);
                    self.send_request(to, request);
                }
                HomeAction::Send(Location::Home, request) => self.start_home_request(request),
                HomeAction::DismissGuest(guest, epoch) => {
                    self.send_request(guest, HandoffRequest::Discard(epoch))
                }
                HomeAction::Recovered => {
                    self.original = OriginalProcess::Running(self.recovery_point.take().unwrap());
                }
                HomeAction::Migrated
                | HomeAction::PointFinished
                | HomeAction::MigrationRefused(_)
                | HomeAction::NotMigrated(_)
                | HomeAction::FamilyLost(_) => {}
            }
        }
    }

    /// In post-copy, retains the body's memory at home until the guest has all of it.
    fn retain_postcopy_memory(&mut self, to: Incarnation, request: HandoffRequest) {
        if let (true, HandoffRequest::Accept(..), OriginalProcess::Frozen(content)) =
            (self.remaining.is_postcopy, request, self.original)
        {
            self.retained_memory = Some((to, content));
            self.warden(to).uses_postcopy = true;
        }
    }

    fn start_home_request(&mut self, request: HandoffRequest) {
        let is_slow = match request {
            HandoffRequest::Prepare(_)
            | HandoffRequest::Copy(_)
            | HandoffRequest::Stop(_)
            | HandoffRequest::Take(_)
            | HandoffRequest::Accept(..) => self.remaining.failures.is_some(),
            HandoffRequest::Start(_) | HandoffRequest::Resume { .. } | HandoffRequest::Discard(_) => false,
        };
        self.pending_request = is_slow.then_some(request);
        if !is_slow {
            self.complete_home_request(request);
        }
    }

    fn complete_home_request(&mut self, request: HandoffRequest) {
        if let Some(reply) = self.execute_home_request(request) {
            self.handle_home_event(HomeEvent::Replied(Location::Home, reply));
        }
    }

    pub(crate) fn finish_home_request(&mut self, succeeded: bool) {
        let Some(request) = self.pending_request.take() else { return };
        if succeeded {
            self.complete_home_request(request);
        } else {
            self.remaining.failures = self.remaining.failures.map(|failures| failures - 1);
            self.handle_home_event(HomeEvent::Replied(Location::Home, HandoffReply::Failed(request)));
        }
    }

    pub(crate) fn finish_record_write(&mut self, is_written: bool) {
        let Some(epoch) = self.recording.take() else { return };
        if is_written {
            self.recorded = epoch;
            self.handle_home_event(HomeEvent::EpochRecorded);
        } else {
            self.remaining.failures = self.remaining.failures.map(|failures| failures - 1);
            self.handle_home_event(HomeEvent::EpochNotRecorded);
        }
    }

    fn execute_home_request(&mut self, request: HandoffRequest) -> Option<HandoffReply> {
        Some(match (request, self.original) {
            (HandoffRequest::Prepare(epoch), _) => HandoffReply::Prepared(epoch),
            (HandoffRequest::Copy(epoch), _) => HandoffReply::Copied(epoch),
            (HandoffRequest::Stop(epoch), OriginalProcess::Running(content)) => {
                self.original = OriginalProcess::Frozen(content);
                HandoffReply::Stopped(epoch)
            }
            (HandoffRequest::Take(epoch), OriginalProcess::Frozen(content)) => {
                HandoffReply::Taken(epoch, content.digest())
            }
            (HandoffRequest::Accept(epoch, digest), OriginalProcess::Deputy) => {
                self.arrived = Some(BodyState::from_digest(digest));
                HandoffReply::Accepted(epoch, digest)
            }
            (HandoffRequest::Start(epoch), OriginalProcess::Deputy) => {
                let mut content = self.arrived.take()?;
                self.recovery_point = None;
                // A call that was already executed returns now; any other is made natively.
                for (thread, log) in content.threads.iter_mut().zip(self.log) {
                    if let Some(choice) = log.choice(thread.seq()) {
                        thread.complete_call(choice);
                    }
                }
                self.original = OriginalProcess::Running(content);
                HandoffReply::Running(epoch)
            }
            (
                HandoffRequest::Resume { epoch, .. },
                OriginalProcess::Frozen(content) | OriginalProcess::Running(content),
            ) => {
                self.original = OriginalProcess::Running(content);
                if self.weakening != Some(Weakening::MemoryIsServedAfterResume) {
                    self.retained_memory = None;
                }
                HandoffReply::Running(epoch)
            }
            (HandoffRequest::Discard(_), OriginalProcess::Deputy) => {
                self.arrived = None;
                return None;
            }
            (
                HandoffRequest::Discard(_),
                OriginalProcess::Frozen(content) | OriginalProcess::Running(content),
            ) => {
                self.recovery_point = self.remaining.has_recovery.then_some(content);
                self.original = OriginalProcess::Deputy;
                if self.weakening == Some(Weakening::MemoryIsDroppedEarly) {
                    self.retained_memory =
                        self.retained_memory.map(|(to, content)| (to, content.with_zeroed_memory()));
                }
                return None;
            }
            _ => return Some(HandoffReply::Failed(request)),
        })
    }

    /// Serves a body's request for the memory that it left at home.
    pub(crate) fn serve_memory_fetch(&mut self, requester: Incarnation) {
        if let Some((to, content)) = self.retained_memory.filter(|(to, _)| *to == requester) {
            let content = match self.original {
                OriginalProcess::Running(current) => current,
                OriginalProcess::Frozen(_) | OriginalProcess::Deputy => content,
            };
            self.send(Packet::Memory(to, content));
        }
    }

    pub(crate) fn serve_call(
        &mut self,
        from: Incarnation,
        epoch: Epoch,
        thread: u8,
        caller: Thread,
    ) -> Result<(), String> {
        if self.home_is_dead {
            return Ok(());
        }
        let phase = self.home.placement().phase();
        let (verdict, actions) = self.home.on_call(from, epoch);
        coverage::record_home_input(phase, coverage::HomeInput::Call(verdict));
        self.run_home_actions(actions);
        match self.weakening.map_or(verdict, |weakening| weakening.weaken_verdict(verdict)) {
            CallVerdict::RejectStale => {
                self.send(Packet::Fenced(from, epoch));
                return Ok(());
            }
            // The network will deliver the call again.
            CallVerdict::Defer => return Ok(()),
            CallVerdict::Execute => {}
        }
        self.execute(from, thread, caller)
    }

    fn execute(&mut self, from: Incarnation, thread: u8, caller: Thread) -> Result<(), String> {
        let Some(choice) = caller.outstanding else { return Ok(()) };
        let (seq, number) = (caller.seq(), usize::from(thread));
        if self.weakening == Some(Weakening::RepliesAreForgotten) {
            self.replies = Default::default();
        }
        let cache_index = if self.weakening == Some(Weakening::RepliesAreShared) { 0 } else { number };
        let reply = match self.replies[cache_index].on_call(u64::from(seq), false) {
            CallStatus::Answered(reply) => *reply,
            CallStatus::InProgress | CallStatus::Stale => return Ok(()),
            CallStatus::New => {
                let log = &mut self.log[number];
                if caller.history != *log {
                    return Err(format!(
                        "executed a call for a thread with history {:?}, but the call log is {log:?}",
                        caller.history
                    ));
                }
                log.push(choice);
                if self.weakening != Some(Weakening::RecoveryIgnoresEffects) {
                    self.recovery_point = None;
                }
                self.replies[cache_index].store(u64::from(seq), choice);
                choice
            }
        };
        self.send(Packet::Return(from, thread, seq, reply));
        Ok(())
    }

    pub(crate) fn call_at_home(&mut self, thread: u8, choice: bool) -> Result<(), String> {
        let OriginalProcess::Running(mut content) = self.original else { return Ok(()) };
        let number = usize::from(thread);
        let (caller, log) = (&mut content.threads[number], &mut self.log[number]);
        if caller.history != *log {
            return Err(format!(
                "executed a call for a thread with history {:?}, but the call log is {log:?}",
                caller.history
            ));
        }
        // If the thread was in a call while it was away, it makes that call now.
        let choice = caller.outstanding.unwrap_or(choice);
        log.push(choice);
        self.replies[number].store(u64::from(caller.seq()), choice);
        caller.complete_call(choice);
        self.original = OriginalProcess::Running(content);
        Ok(())
    }

    /// Makes the image in a reply the recovery point, if home has asked for one and the image includes all effects.
    pub(crate) fn accept_point(&mut self, from: Incarnation, reply: HandoffReply) {
        let HandoffReply::Taken(epoch, digest) = reply else { return };
        let image = BodyState::from_digest(digest);
        let is_complete = image.threads.iter().map(|thread| thread.history).eq(self.log);
        if self.home.placement().is_taking_point()
            && self.home.awaits_reply(Location::Guest(from), HandoffRequest::Take(epoch))
            && (is_complete || self.weakening == Some(Weakening::PointOmitsCall))
        {
            self.recovery_point = Some(image);
        }
    }

    pub(crate) fn recover(&mut self) {
        let lost_epoch = self.home.placement().epoch();
        self.handle_home_event(HomeEvent::PointRestored);
        if self.weakening == Some(Weakening::RecoveryKeepsEpoch) {
            self.home = decide::HomeMachine::new(lost_epoch);
        }
    }

    /// Crashes the home warden. A process that still has its memory recovers and continues; a deputy dies with the
    /// warden.
    pub(crate) fn crash_home(&mut self) {
        self.remaining.home_crashes -= 1;
        self.is_fault_free = false;
        (self.pending_request, self.recording, self.retained_memory) = (None, None, None);
        match self.original {
            OriginalProcess::Running(content) | OriginalProcess::Frozen(content) => {
                let recorded =
                    if self.weakening == Some(Weakening::EpochsAreReused) { Epoch(0) } else { self.recorded };
                self.original = OriginalProcess::Running(content);
                self.home = decide::HomeMachine::new(recorded);
                self.replies = Default::default();
                self.arrived = None;
            }
            OriginalProcess::Deputy => self.home_is_dead = true,
        }
    }
}
