//! The home warden's events, and the handlers that complete without waiting.

use std::rc::Rc;

use bytes::Bytes;
use handoff::Incarnation;
use handoff::decide::HomeEvent;
use handoff::lease::LinkHealth;
use handoff::point_schedule::FamilySize;
use ipc_home::deputy::{Attachable, Deputy, Effect, FileLeases, Starvation};
use ipc_home::protocol::{FromBody, ToBody};
use machine::pid::LocalPid;

use super::calls::{CallHandlingFlags, StreamId};
use super::channels::ChannelEvent;
use super::family::loss::{LossCause, check_for_truncation};
use super::recall::MEMORY_NEED;
use super::{Guest, HomeWarden};
use crate::backlog::BacklogReservation;
use crate::bulk::MappingSetupRequest;
use crate::control::{RecallCause, ToWarden};
use crate::control_socket::{AgentConnection, AgentRequest};
use crate::failpoints;
use crate::memory::{PageFetchReply, PageFetchRequest};
use crate::messages::{ToGuest, ToHome};
use crate::streams::{Frame, Outbox};

pub(super) enum Event {
    /// A traced thread has a wait status to collect.
    WaitStatusReady,
    /// A body thread has opened its call stream.
    StreamOpened(StreamId, Outbox<ToBody>),
    FromBody(StreamId, Frame<FromBody>),
    /// A guest requests pages of a mapped file. The reply already counts towards that guest's backlog limit.
    FetchFilePages(PageFetchRequest, Rc<Outbox<PageFetchReply>>, BacklogReservation),
    /// A control message from a guest warden, or `None` when its stream closes.
    FromGuest(Incarnation, Option<(ToHome, BacklogReservation)>),
    /// The link state of a guest warden.
    LinkState(Incarnation, LinkHealth),
    AgentRequest(AgentRequest),
    AgentConnection(AgentConnection),
    /// The memory transfer thread needs these mappings in a deputy before it can write the pages that migrate home.
    MappingRequest(MappingSetupRequest),
    /// A process wants to write a mapped file that the warden holds a file lease on.
    FileLeaseBreak,
    /// A process is opening the family's named shared memory.
    SharedMemoryOpen,
    /// Time to check whether a process has truncated that memory.
    TruncationTimer,
    /// Time to retry a recall with this cause, after the last attempt failed.
    RetryRecall(RecallCause),
    DirectChannel(ChannelEvent),
    /// There are updates of the promises about files.
    FilePromisesChanged,
    /// A recovery point may be due.
    PointTimer,
}

impl Event {
    /// Returns whether the event also occurs while the family is idle.
    fn is_routine(&self) -> bool {
        match self {
            Event::LinkState(..)
            | Event::AgentConnection(_)
            | Event::PointTimer
            | Event::TruncationTimer
            | Event::FromGuest(_, Some((ToHome::Ping | ToHome::Measured { .. }, _))) => true,
            Event::AgentRequest(request) => request.is_query(),
            _ => false,
        }
    }

    /// Returns whether the event can be handled while a rehearsal has the deputies' threads.
    fn spares_deputies(&self) -> bool {
        match self {
            Event::WaitStatusReady | Event::FilePromisesChanged => true,
            Event::TruncationTimer => false,
            Event::AgentRequest(AgentRequest { request, .. }) => !matches!(
                request,
                ToWarden::Move { .. } | ToWarden::SharerLost { .. } | ToWarden::Adopt { .. }
            ),
            _ => self.is_routine(),
        }
    }
}

impl HomeWarden {
    /// Handles one event without waiting.
    pub(super) fn handle(&mut self, event: Event) {
        self.inbox.has_replied = matches!(event, Event::FetchFilePages(..));
        let is_routine = event.is_routine();
        if self.family.rehearsal.is_some() && !event.spares_deputies() {
            self.recovery.end_rehearsal(&mut self.family);
        }
        match event {
            Event::WaitStatusReady => self.family.collect_wait_statuses(),
            Event::AgentConnection(change) => self.agents.on_connection(change),
            Event::StreamOpened(id, outbox) => {
                self.calls.attach_stream(id, outbox, &mut self.guests, &self.handoff, &mut self.family)
            }
            Event::FromBody(stream, frame) => {
                self.calls.forwarded_bytes += frame.1.len() as u64;
                if let FromBody::CachedCalls(count) = frame.0 {
                    self.calls.cached_calls = self.calls.cached_calls.saturating_add(count)
                }
                self.on_call(stream, frame);
            }
            Event::FetchFilePages(request, replies, _charge) => {
                if let Some((mut reply, data)) =
                    self.family.read_pages(request, &self.execs, &mut self.auto_recall)
                {
                    reply.has_mapped_file_changed = self.check_mapped_files();
                    replies.send(reply, data.into());
                }
            }
            Event::FilePromisesChanged => self.guests.iter_mut().for_each(Guest::send_file_updates),
            Event::FromGuest(guest, Some((message, _charge))) => self.on_guest_message(guest, message),
            Event::FromGuest(incarnation, None) => {
                self.offloads.on_guest_gone(incarnation, &self.guests);
                self.handoff.decide(HomeEvent::GuestGone(incarnation));
            }
            Event::DirectChannel(event) => {
                let target = self.settled_guest().filter(|_| self.family.may_offload());
                self.offloads.on_event(event, target, &self.guests, &self.execs)
            }
            Event::LinkState(guest, health) => {
                // Any state but a routine probe means that contact is lost or regained, which changes the status.
                if health != LinkHealth::NeedsProbe {
                    self.agents.activity_watcher.notify();
                }
                self.guests.on_link_state(guest, health, &self.transfers);
                if let Some(guest) = self.guests.holding_family(&self.handoff) {
                    let placement = self.handoff.placement();
                    if !placement.is_lost() && self.silent_guest.update(guest, &self.family, &self.recovery) {
                        self.guests.declare_gone(guest.incarnation);
                    }
                    if placement.destination().is_none()
                        && self.recovery.should_give_up(guest, &mut self.family)
                    {
                        self.guests.declare_gone(guest.incarnation);
                    }
                }
            }
            Event::MappingRequest(request) => {
                let is_coming_home = self.handoff.is_coming_home();
                self.staging.set_up_mappings(request, is_coming_home, &mut self.family, &self.execs);
            }
            Event::FileLeaseBreak if self.family.has_new_file_writer() => self.on_mapped_file_write(),
            Event::FileLeaseBreak => {}
            Event::SharedMemoryOpen => self.family.on_shm_open(self.handoff.is_away(), &mut self.auto_recall),
            // A migration and the last exit make their own checks, at times when no content arrives.
            Event::TruncationTimer if self.current_move.is_active() || self.last_exit.has_begun() => {}
            Event::TruncationTimer => {
                self.check_mapped_files();
                drop(check_for_truncation(false, &mut self.family, &self.guests, &self.handoff));
            }
            Event::RetryRecall(cause) if self.handoff.is_away() => {
                self.auto_recall.request(cause, &self.family)
            }
            // The family has already come home for another reason.
            Event::RetryRecall(_) => {}
            // Recovery is updated after every event.
            Event::PointTimer => {}
            Event::AgentRequest(agent_request) => self.on_agent_request(agent_request),
        }
        self.apply_deputy_effects();
        self.rescale_backlog_limits();
        self.update_recovery();
        // A family at home is never watched, because the agent's connection would keep this warden from exiting.
        if !is_routine || self.current_move.is_active() || !self.handoff.is_away() {
            self.agents.activity_watcher.notify();
            self.guests.iter().for_each(|guest| guest.link.on_activity());
        }
    }

    /// Handles a control message from a guest warden. Requests are served at once, and replies are queued for the step
    /// that awaits them.
    fn on_guest_message(&mut self, incarnation: Incarnation, message: ToHome) {
        let is_current = self.current_incarnation() == Some(incarnation);
        let is_moving = self.current_move.is_active();
        match message {
            ToHome::ComeHome { what, is_for_home_shared } if is_current => {
                self.auto_recall.request_for_guest(RecallCause::Need(what), is_for_home_shared, &self.family)
            }
            ToHome::Released(objects) if is_current => self.family.shared_memory().close_objects(&objects),
            ToHome::Trips(trips) if is_current => {
                self.latest_trips.on_summary(trips, is_moving, &self.family, &mut self.auto_recall)
            }
            ToHome::LowOnMemory { bytes } if is_current => {
                if !self.auto_recall.is_pending()
                    && !is_moving
                    && !self.pause_if_reserved_away(MEMORY_NEED, true)
                {
                    self.auto_recall.request_for_memory(bytes, &self.family);
                }
            }
            ToHome::Measured { bytes, cpu_time, has_large_shared_memory } if is_current => self
                .recovery
                .on_measured(FamilySize { bytes, cpu_time }, has_large_shared_memory, &self.family),
            ToHome::ComeHome { .. }
            | ToHome::LowOnMemory { .. }
            | ToHome::Released(_)
            | ToHome::Trips(_)
            | ToHome::Measured { .. } => {}
            ToHome::LookUpFile(_) | ToHome::FileCacheOff | ToHome::ReleaseFiles(_) => {
                if let Some(guest) = self.guests.get_mut(incarnation) {
                    guest
                        .file_promises
                        .on_guest_message(message, self.family.deputy.as_ref().filter(|_| is_current));
                }
            }
            ToHome::Killed(kill) => {
                self.guests.record_kill(incarnation, kill);
                // This is not queued, because the guest's next reply may describe a family without processes.
                self.handle(Event::FromGuest(incarnation, None));
            }
            ToHome::AdoptedEnded { pid, usage } => self.adoptions.meter.end(pid.to_local_at_home(), usage),
            ToHome::Refused(counts) => self.guests.refused_calls.update(incarnation, counts),
            ToHome::RequestChannel(descriptor) => {
                let pid = LocalPid::new(descriptor.pid);
                if self.family.deputy.as_ref().is_some_and(|deputy| deputy.is_alive(pid)) {
                    let target = self.settled_guest().filter(|_| self.family.may_offload());
                    self.offloads.on_request(descriptor, target);
                }
            }
            ToHome::DirectChannel(channel, report) => {
                self.offloads.on_guest_report(incarnation, channel, report, &self.guests)
            }
            ToHome::Progress(progress) => {
                if is_current {
                    self.transfers.on_source_progress(progress);
                }
                if let Some(guest) = self.guests.get_mut(incarnation) {
                    guest.progress_report_count += 1;
                }
            }
            ToHome::Ping => self.guests.answer_probe(incarnation),
            ToHome::AskClocks(query_id) => {
                failpoints::trigger_by_name(format_args!("home.ask clocks"));
                match self.family.context.family_clocks() {
                    // Ignore the error if the guest warden has been dismissed.
                    Ok(clocks) => {
                        let reply = ToGuest::Clocks { query_id, clocks: failpoints::skew_clocks(clocks) };
                        drop(self.guests.send(incarnation, reply));
                    }
                    Err(error) => tracing::error!(%error, "cannot read the home node's clocks"),
                }
            }
            reply => {
                let is_awaited =
                    self.handoff.is_active_guest(incarnation) && self.execs.may_expect_reply(&reply);
                self.guests.replies.push(incarnation, reply, is_awaited);
            }
        }
    }

    /// Sends a message to a body thread, after the notices that must precede it.
    fn send_to_body(
        &mut self,
        tid: LocalPid,
        mut message: ToBody,
        mut tail: Bytes,
        attachable: Option<Attachable>,
    ) {
        self.calls.forwarded_bytes += tail.len() as u64;
        self.inbox.has_replied = true;
        if let Some(target) = self.guests.call_reply_target_mut(&self.handoff) {
            if let (Some(attachable), Some(deputy)) = (attachable, &mut self.family.deputy)
                && target.call_streams.contains_key(&tid)
            {
                target.file_promises.attach(tid, &mut message, &mut tail, attachable, deputy);
            }
            target.announce_withdrawals(tid, &message);
        }
        let has_mapped_file_changed = self.check_mapped_files();
        let target = self.guests.call_reply_target(&self.handoff);
        if has_mapped_file_changed {
            self.calls.send_to_thread(target, tid, ToBody::MappedFileChanged, Bytes::new());
        }
        for channel in self.offloads.poll_fallbacks(&self.guests) {
            self.calls.send_to_thread(target, tid, ToBody::FallBack(channel), Bytes::new());
        }
        self.calls.send_to_thread(target, tid, message, tail);
    }

    /// Sends the replies and handles the events, such as `execve` or an exit, that the deputies have queued.
    pub(super) fn apply_deputy_effects(&mut self) {
        while let Some(effect) = self.family.deputy.as_mut().and_then(Deputy::next_effect) {
            match effect {
                Effect::SendToBody { tid, message, tail, attachable } => {
                    self.send_to_body(tid, message, tail, attachable)
                }
                Effect::Exec { pid, task } => {
                    self.calls.close_stream(pid, &mut self.guests);
                    // The staging mappings were part of the old program's memory.
                    self.staging.remove_process(pid);
                    self.calls.mark_streams_stale(pid);
                    self.execs.add(pid, task, self.current_move.is_active(), &mut self.family);
                    self.adoptions.gate.retire(pid.get());
                    self.family.release_file_leases();
                    self.check_mapped_files();
                }
                Effect::StopAfterExec { pid, event } => self.execs.on_stop(pid, event),
                Effect::FileOpened(tid, descriptor) => {
                    let target = self.guests.call_reply_target(&self.handoff);
                    for channel in self.offloads.fall_back_for_descriptor(descriptor, &self.guests) {
                        self.calls.send_to_thread(target, tid, ToBody::Reopened(channel), Bytes::new());
                    }
                }
                Effect::FileMapped { pid } => {
                    self.family.update_sharer_record();
                    self.family.watch_shm_opens();
                    if !self.current_move.is_active()
                        && self.family.shared_memory().needs_garbage_collection()
                    {
                        self.family.release_unopenable_shm(self.guests.holding_family(&self.handoff));
                    }
                    // A confined family may have mapped dconf's flag file, and no other that has a writer.
                    if !self.family.file_leases().monitor_new_mappings(pid) && self.family.may_come_home() {
                        self.on_mapped_file_write();
                    }
                }
                Effect::RecallForFork { pid } => {
                    self.auto_recall.request(RecallCause::Fork(pid.get()), &self.family)
                }
                Effect::RecallForExec => self
                    .auto_recall
                    .request(RecallCause::Need("execve of shared memory".into()), &self.family),
                Effect::Starved(_) if self.family.may_come_home() => {
                    let need = "signals that are faster than a round trip";
                    self.auto_recall.request(RecallCause::Need(need.into()), &self.family)
                }
                Effect::Starved(Starvation::Hopeless) => self.loss.give_up(LossCause::Starved, &self.guests),
                Effect::OutOfDescriptors => self.loss.give_up(LossCause::OutOfDescriptors, &self.guests),
                Effect::LateFailure { pid, call, errno } => self.loss.on_late_failure(
                    (pid, &call, errno),
                    self.is_given_up(),
                    &mut self.family,
                    &self.guests,
                ),
                Effect::ThreadExited { tid } => {
                    self.adoptions.gate.retire(tid.get());
                    self.calls.on_thread_exit(tid, &mut self.guests)
                }
                Effect::ProcessExited { pid } => self.on_process_exit(pid),
                Effect::OtherTraceeExited { tid } if self.execs.contains(tid) => {
                    self.calls.on_thread_exit(tid, &mut self.guests);
                    self.on_process_exit(tid);
                }
                Effect::Starved(_) | Effect::OtherTraceeExited { .. } => {}
            }
        }
    }

    /// Forgets a process that has been reaped, since its PID can now be reused, and has its body killed.
    fn on_process_exit(&mut self, pid: LocalPid) {
        if self.execs.contains(pid) {
            self.execs.remove(pid, &mut self.guests.replies);
            self.calls.drop_deferred_of(pid);
        }
        self.staging.remove_process(pid);
        self.last_exit.on_process_reaped(pid);
        self.execs.update_joining_leases(&mut self.family);
        self.family.update_sharer_record();
        if self.family.has_exited() && self.execs.members_in_flight().next().is_none() {
            self.adoptions.on_family_empty(self.stay(), &mut self.family);
        }
        self.check_mapped_files();
        self.calls.on_process_exit(pid, self.guests.where_family_runs(&self.handoff));
    }

    fn on_call(&mut self, stream: StreamId, frame: Frame<FromBody>) {
        if matches!(frame.0, FromBody::ProcessExit(_) | FromBody::ProcessKilled(_))
            && !self.current_move.is_migrating()
            && self.current_incarnation() == Some(stream.guest)
            && self.last_exit.on_body_exit(stream.tid, &mut self.family, &self.execs)
        {
            self.last_exit.hold(stream, frame);
            // A point would wait for this exit.
            return self.current_move.abandon_point();
        }
        let pid = self.family.deputy.as_ref().and_then(|deputy| deputy.threads.process_of(stream.tid));
        self.adoptions.meter.count_message(pid, matches!(frame.0, FromBody::Call { .. }));
        let conditions = CallHandlingFlags {
            // After a failed recall a fork no longer waits for one, since it also works at the guest.
            recalls_on_fork: self.family.detaches_new_processes && !self.auto_recall.has_failed(),
            is_balanced: self.family.is_balanced(),
            expects_new_threads: self.execs.contains(stream.tid) || self.current_move.is_active(),
        };
        let guest = self.guests.get_mut(stream.guest);
        let held_file =
            guest.and_then(|guest| guest.file_promises.on_body_message(pid?, stream.tid, &frame.0));
        self.calls.on_call(stream, (frame, held_file), conditions, &mut self.handoff, &mut self.family);
    }

    /// Handles the messages from body threads that were held back until home accepted their body as the valid one.
    pub(super) fn replay_deferred_calls(&mut self) {
        for (stream, frame) in self.calls.take_deferred() {
            self.on_call(stream, frame);
        }
        self.family.collect_wait_statuses();
        self.apply_deputy_effects();
    }

    /// Scales the memory that each guest warden's queued messages may take to the family's thread count.
    fn rescale_backlog_limits(&self) {
        let threads = match &self.family.deputy {
            Some(deputy) => deputy.threads.count(),
            None if self.current_move.is_active() => self.current_move.image().threads().count(),
            None => return,
        };
        self.guests.iter().for_each(|guest| guest.backlog.set_limit_for_threads(threads));
    }

    /// Returns the guest that has the family, unless that is lost or is being handed off.
    fn settled_guest(&self) -> Option<Incarnation> {
        let is_settled = !self.current_move.is_active() && !self.handoff.placement().is_lost();
        self.current_incarnation().filter(|_| is_settled)
    }

    /// Returns whether a mapped file may have changed. Call it after producing anything that could reveal such a change to the
    /// program, and before sending it. If it returns true, a notice must come first on that stream. The control stream has one.
    pub(super) fn check_mapped_files(&mut self) -> bool {
        if self.offloads.is_in_use() && self.family.maps_changeable_data() {
            self.offloads.start_fallbacks(&self.guests);
        }
        self.offloads.limit_to_family(self.family.shared_memory().has_sentinels(), &self.guests);
        let leases = self.family.file_leases();
        if !leases.is_outdated() && leases.may_have_been_written() && self.family.has_new_file_writer() {
            self.on_mapped_file_write();
        }
        if !self.family.file_leases().is_outdated() {
            // The return that follows finds out whether a truncation has destroyed the family's writes.
            let deputy = self.family.deputy.as_mut().filter(|_| !self.last_exit.has_begun());
            if deputy.is_some_and(|deputy| deputy.suspects_truncation(self.handoff.is_coming_home()))
                || self.family.shared_memory().has_outdated_copy()
            {
                self.on_mapped_file_write();
            }
        }
        let is_outdated = self.family.file_leases().is_outdated();
        // The guest cannot hold such a child.
        if is_outdated
            && self.family.deputy.as_ref().is_some_and(|deputy| deputy.processes.has_vfork_child_with_input())
        {
            self.loss.give_up(LossCause::VforkChildOutdated, &self.guests);
        }
        is_outdated
    }

    /// Call this after each change of whether the family is balanced, and after a departure, during which that can change too.
    pub(super) fn guard_private_mappings(&mut self) {
        let Some(is_unguarded) = self.family.guard_private_mappings() else { return };
        if is_unguarded {
            self.on_mapped_file_write();
        }
        self.check_mapped_files();
    }

    /// Handles a write, or an imminent write, to a file that the program has mapped. A confined family is given up, because it
    /// can run neither at its guest nor at home.
    pub(super) fn on_mapped_file_write(&mut self) {
        if !self.handoff.is_away() && !self.current_move.is_active() {
            *self.family.file_leases() = FileLeases::default();
            return;
        }
        self.family.file_leases().mark_outdated();
        self.guests.iter().for_each(|guest| guest.send(ToGuest::MappedFileChanged));
        if self.family.may_come_home() {
            self.auto_recall
                .request(RecallCause::Need("a mapped file that others write".into()), &self.family);
        } else {
            self.loss.give_up(LossCause::MappedFileWritten, &self.guests);
        }
    }
}
