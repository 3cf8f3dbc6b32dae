//! The effect of each step on the guests and the network, with the invariants checked along the way.

use handoff::decide::{self, GuestAction, GuestEvent, HomeEvent};
use handoff::{self, HandoffRequest, Incarnation, Location};

use crate::body::BodyState;
use crate::coverage;
use crate::weaken::Weakening;
use crate::world::{Packet, Step, Warden, World};

impl World {
    pub(crate) fn apply_step(&mut self, step: Step) -> Result<(), String> {
        match step {
            Step::Migrate(to) => {
                if let Location::Guest(guest) = to {
                    self.wardens.push(Warden {
                        guest: decide::GuestMachine::default(),
                        body: BodyState::default(),
                        is_alive: true,
                        pending_request: None,
                        missing_memory: None,
                        uses_postcopy: false,
                    });
                    self.home.step(HomeEvent::GuestJoined(guest));
                }
                self.handle_home_event(HomeEvent::MigrationRequested(to));
            }
            Step::CompetingMigrate(to) => self.handle_home_event(HomeEvent::MigrationRequested(to)),
            Step::Timeout => {
                if let Some((location, request)) = self.home.placement().pending_request() {
                    self.handle_home_event(HomeEvent::RequestFailed(location, request));
                }
            }
            Step::CallAtHome(thread, choice) => return self.call_at_home(thread, choice),
            Step::CallAtGuest(incarnation, thread, choice) => {
                self.warden(incarnation).body.threads[usize::from(thread)].outstanding = Some(choice);
                self.send_call(incarnation, thread);
            }
            Step::TouchMemory(incarnation) if !self.warden(incarnation).is_alive => {
                return Err("a body whose warden is dead read a page of zeros".to_owned());
            }
            Step::TouchMemory(incarnation) => self.send(Packet::Fetch(incarnation)),
            Step::Crash(incarnation) => {
                self.remaining.guest_crashes -= 1;
                self.is_fault_free = false;
                self.warden(incarnation).is_alive = false;
            }
            Step::CrashHome => self.crash_home(),
            Step::TakePoint => {
                self.remaining.points -= 1;
                self.handle_home_event(HomeEvent::PointRequested);
            }
            Step::Recover => self.recover(),
            Step::DeclareDead(incarnation) => {
                if self.warden(incarnation).is_alive {
                    self.remaining.false_suspicions -= 1;
                    self.is_fault_free = false;
                }
                self.handle_home_event(HomeEvent::GuestGone(incarnation));
            }
            Step::Deliver(packet) => return self.deliver(packet),
            Step::DeliverCorrupted(to, epoch, digest) => {
                self.remaining.corruptions -= 1;
                self.handle_guest_event(
                    to,
                    GuestEvent::Requested(HandoffRequest::Accept(epoch, digest)),
                    true,
                );
            }
            Step::Misdeliver(packet, to) => match packet {
                Packet::Request(_, request) => {
                    self.handle_guest_event(to, GuestEvent::Requested(request), false)
                }
                Packet::Return(_, thread, seq, choice) => return self.deliver_reply(to, thread, seq, choice),
                Packet::Fenced(_, epoch) => {
                    self.handle_guest_event(to, GuestEvent::EpochFenced(epoch), false)
                }
                Packet::Reply(_, reply) => {
                    self.handle_home_event(HomeEvent::Replied(Location::Guest(to), reply))
                }
                Packet::Call(_, epoch, thread, caller) => return self.serve_call(to, epoch, thread, caller),
                Packet::Fetch(_) | Packet::Memory(..) | Packet::MemoryComplete(_) => {}
            },
            Step::FinishRequest(Location::Home, succeeded) => self.finish_home_request(succeeded),
            Step::FinishRequest(Location::Guest(incarnation), succeeded) => {
                self.finish_guest_request(incarnation, succeeded)
            }
            Step::FinishRecordWrite(is_written) => self.finish_record_write(is_written),
        }
        Ok(())
    }

    fn deliver(&mut self, packet: Packet) -> Result<(), String> {
        match packet {
            Packet::Request(to, request) => {
                self.handle_guest_event(to, GuestEvent::Requested(request), false)
            }
            Packet::Fenced(to, epoch) => self.handle_guest_event(to, GuestEvent::EpochFenced(epoch), false),
            Packet::Return(to, thread, seq, choice) => return self.deliver_reply(to, thread, seq, choice),
            Packet::Reply(from, reply) => {
                self.accept_point(from, reply);
                self.handle_home_event(HomeEvent::Replied(Location::Guest(from), reply))
            }
            Packet::Call(from, epoch, thread, caller) => return self.serve_call(from, epoch, thread, caller),
            Packet::Fetch(from) => self.serve_memory_fetch(from),
            Packet::Memory(to, memory) => return self.deliver_memory(to, memory),
            Packet::MemoryComplete(from) => {
                self.retained_memory = self.retained_memory.filter(|(borrower, _)| *borrower != from)
            }
        }
        Ok(())
    }

    pub(crate) fn send_request(&mut self, to: Incarnation, request: HandoffRequest) {
        if self.weakening == Some(Weakening::SourceDiscardsEarly)
            && let HandoffRequest::Start(epoch) = request
        {
            let others: Vec<_> =
                self.incarnations().map(|(other, _)| other).filter(|other| *other != to).collect();
            for other in others {
                self.handle_guest_event(other, GuestEvent::Requested(HandoffRequest::Discard(epoch)), false);
            }
        }
        self.send(Packet::Request(to, request));
    }

    /// Feeds an event to a guest warden and carries out the resulting actions.
    fn handle_guest_event(&mut self, incarnation: Incarnation, event: GuestEvent, is_corrupted: bool) {
        let weakening = self.weakening;
        let warden = self.warden(incarnation);
        if !warden.is_alive {
            return;
        }
        let event = weakening.map_or(event, |weakening| weakening.weaken_event(warden, event));
        let mut events = vec![event];
        while let Some(event) = events.pop() {
            let warden = self.warden(incarnation);
            coverage::record_guest_event(warden.guest.handoff().state(), event);
            for action in warden.guest.step(event) {
                match action {
                    GuestAction::Execute(request) => {
                        events.extend(self.start_guest_request(incarnation, request, is_corrupted))
                    }
                    GuestAction::Reply(reply) => self.send(Packet::Reply(incarnation, reply)),
                    GuestAction::Exit(_) => self.warden(incarnation).pending_request = None,
                    // The model has no clock.
                    GuestAction::PingHome | GuestAction::Pause | GuestAction::Unpause => {}
                }
            }
        }
    }

    /// Starts executing a request. Returns the completion event if it finishes immediately.
    fn start_guest_request(
        &mut self,
        incarnation: Incarnation,
        request: HandoffRequest,
        is_corrupted: bool,
    ) -> Option<GuestEvent> {
        let takes_time = self.remaining.failures.is_some();
        let warden = self.warden(incarnation);
        if matches!(request, HandoffRequest::Start(_) | HandoffRequest::Resume { .. }) {
            warden.pending_request = None;
            for thread in self.threads() {
                self.send_call(incarnation, thread);
            }
        } else if takes_time {
            warden.pending_request = Some(request);
            return None;
        }
        Some(GuestEvent::RequestCompleted(
            request,
            self.execute_guest_request(incarnation, request, is_corrupted),
        ))
    }

    fn execute_guest_request(
        &mut self,
        incarnation: Incarnation,
        request: HandoffRequest,
        is_corrupted: bool,
    ) -> Option<handoff::StateDigest> {
        let weakening = self.weakening;
        let warden = self.warden(incarnation);
        match request {
            HandoffRequest::Take(_) => {
                if warden.missing_memory.is_some() {
                    warden.body = warden.body.with_zeroed_memory();
                }
                Some(warden.body.digest())
            }
            HandoffRequest::Accept(_, digest) => {
                warden.body = BodyState::from_digest(digest);
                if is_corrupted {
                    warden.body = warden.body.corrupted();
                }
                warden.missing_memory = warden.uses_postcopy.then_some(warden.body);
                let actual_digest = match weakening {
                    Some(Weakening::CorruptionIsAccepted) => digest,
                    _ => warden.body.digest(),
                };
                if weakening == Some(Weakening::PendingCallsAreLost) {
                    warden.body.threads.iter_mut().for_each(|thread| thread.outstanding = None);
                }
                Some(actual_digest)
            }
            _ => None,
        }
    }

    fn finish_guest_request(&mut self, incarnation: Incarnation, succeeded: bool) {
        let Some(request) = self.warden(incarnation).pending_request.take() else { return };
        let event = if succeeded {
            GuestEvent::RequestCompleted(request, self.execute_guest_request(incarnation, request, false))
        } else {
            self.remaining.failures = self.remaining.failures.map(|failures| failures - 1);
            GuestEvent::RequestFailed(request)
        };
        self.handle_guest_event(incarnation, event, false);
    }

    /// Sends a thread's outstanding call to home; also used to resend it after a migration.
    fn send_call(&mut self, incarnation: Incarnation, thread: u8) {
        let Warden { guest, body, .. } = self.warden(incarnation);
        let epoch = match guest.handoff().state() {
            // A frozen body makes calls only under a weakening that omits the freeze.
            handoff::State::Running(epoch)
            | handoff::State::Stopped(epoch)
            | handoff::State::Captured(epoch, _) => epoch,
            _ => return,
        };
        let caller = body.threads[usize::from(thread)];
        if caller.outstanding.is_some() {
            self.send(Packet::Call(incarnation, epoch, thread, caller));
        }
    }

    fn deliver_reply(
        &mut self,
        incarnation: Incarnation,
        thread: u8,
        seq: u8,
        reply: bool,
    ) -> Result<(), String> {
        let (weakening, log) = (self.weakening, self.log[usize::from(thread)]);
        let Warden { guest, body, is_alive, .. } = self.warden(incarnation);
        let can_receive =
            matches!(guest.handoff().state(), handoff::State::Running(_) | handoff::State::Stopped(_));
        if !*is_alive || !can_receive {
            return Ok(());
        }
        let is_waiting = |receiver: &usize| {
            let receiver = body.threads[*receiver];
            receiver.seq() == seq && receiver.outstanding.is_some()
        };
        let receiver = if weakening == Some(Weakening::RepliesAreMisrouted) {
            (0..body.threads.len()).find(is_waiting)
        } else {
            Some(usize::from(thread)).filter(is_waiting)
        };
        let Some(receiver) = receiver else { return Ok(()) };
        if receiver != usize::from(thread) {
            return Err(format!("thread {receiver} received the reply to a call of thread {thread}"));
        }
        let requested = body.threads[receiver].outstanding;
        if log.choice(seq) != Some(reply) {
            return Err(format!(
                "a body received reply {reply} for call {seq}, which was never executed: {log:?}"
            ));
        }
        if requested != Some(reply) {
            return Err(format!(
                "a body made call {seq} with {requested:?} but received the reply for {reply}"
            ));
        }
        body.threads[receiver].complete_call(reply);
        Ok(())
    }

    /// Delivers a body's memory during post-copy.
    fn deliver_memory(&mut self, incarnation: Incarnation, memory: BodyState) -> Result<(), String> {
        let warden = self.warden(incarnation);
        let Some(missing) = warden.missing_memory.filter(|_| warden.is_alive) else { return Ok(()) };
        if memory != missing {
            return Err(format!("a body left home as {missing:?} but continues as {memory:?}"));
        }
        warden.missing_memory = None;
        self.send(Packet::MemoryComplete(incarnation));
        Ok(())
    }
}
