//! Sends newly executed programs and adopted processes to the family's guest, and waits for them to start.

use machine::pid::LocalPid;

use crate::control::RecallCause;
use crate::describe;
use crate::home::adoption::{AdoptionRequest, Stay};
use crate::home::exec::{Progress, Settled};
use crate::home::{HomeWarden, MoveError, MoveResult, NextAction};

impl HomeWarden {
    /// Sends pending new programs to the family's guest, and returns once each has started. A program stays at home if
    /// it cannot be sent, or if the agent wants new programs to leave the family so that they can migrate separately.
    ///
    /// While `has_other_work` holds, further programs keep waiting, and this returns once none is in flight. A family
    /// whose programs overlap would otherwise keep the warden here indefinitely.
    pub(crate) async fn send_new_programs(&mut self, has_other_work: impl Fn(&HomeWarden) -> bool) {
        let may_send = |home: &HomeWarden| home.execs.can_send_next() && !has_other_work(home);
        loop {
            while may_send(self) {
                let guest = self.guests.where_family_runs(&self.handoff);
                let Some(next @ (pid, _)) = self.execs.pop_waiting() else {
                    self.execs.adopt_next(self.stay(), &mut self.adoptions, &mut self.family, guest);
                    // The connection sends only when this task yields.
                    tokio::task::yield_now().await;
                    continue;
                };
                let is_moving = self.current_move.is_active();
                if let Err(reason) =
                    self.execs.send_new_program(next, is_moving, &mut self.family, guest).await
                {
                    self.on_program_not_at_guest(pid, &reason);
                }
            }
            // Only the oldest program's deadline counts, because the others are behind it on the same stream.
            let Some((oldest_id, sent_at, timeout)) = self.execs.oldest_in_flight() else { return };
            let check = |home: &mut HomeWarden| {
                let progress = home.execs.poll(oldest_id, &home.handoff, &mut home.guests.replies);
                progress.or_else(|| may_send(home).then_some(Progress::CanSendNext))
            };
            match self.run_until_deadline(sent_at + timeout, check).await {
                Some(Progress::Settled(index, outcome)) => self.settle_program(index, outcome),
                Some(Progress::CanSendNext | Progress::OldestExited) => {}
                None => self.settle_program(0, Err(MoveError::NoAnswer(timeout))),
            }
        }
    }

    fn settle_program(&mut self, index: usize, reply: MoveResult) {
        let Settled { pid, outcome, run_failure, adoption } =
            self.execs.settle(index, reply, &mut self.adoptions, &mut self.family);
        if let Some(reason) = run_failure {
            self.loss.on_sharer_lost(reason.into(), self.is_given_up(), &mut self.family, &self.guests);
        }
        if let Err(reason) = &outcome {
            self.on_program_not_at_guest(pid, reason);
        }
        let (request, _locks) = adoption.unzip();
        if let Some(request) = request {
            self.adoptions.on_settled(request, outcome.is_ok(), &mut self.family);
            self.execs.update_joining_leases(&mut self.family);
        }
        self.replay_deferred_calls();
    }

    fn on_program_not_at_guest(&mut self, pid: LocalPid, reason: &MoveError) {
        tracing::info!(
            %pid,
            reason = describe(reason),
            "the newly executed program cannot follow its family and continues at home"
        );
        if pid == self.context.pid {
            // This warden has the socket that the process needs for its next migration.
            self.adoptions.gate.close();
        }
        let is_reaped = self.family.waiter.has_saved_event(pid);
        let mark = self.context.away_mark();
        if !is_reaped && mark.exists() {
            // The task's time limit stands still from now on, so all of it must wait.
            mark.stop_process(pid.get());
            self.auto_recall
                .request(RecallCause::Need("a program that can run only there".into()), &self.family);
        }
        if !is_reaped && self.family.shared_memory().is_open_in_process(pid) {
            let need = "shared memory used by a program that stayed at home";
            self.auto_recall.request(RecallCause::Need(need.into()), &self.family);
        }
        self.guests.where_family_runs(&self.handoff).inspect(|guest| guest.kill_body(pid));
    }

    /// Returns the facts about the other parts on which an adoption depends.
    pub(crate) fn stay(&self) -> Stay {
        Stay {
            epoch: self.handoff.epoch_of_stay(),
            is_in_contact: self.current_guest().is_some_and(|guest| guest.link.is_in_contact()),
            is_ending: self.current_move.is_migrating()
                || self.handoff.placement().is_lost()
                || self.auto_recall.is_pending()
                || self.auto_recall.has_failed()
                || self.last_exit.has_begun()
                || self.loss.has_lost_sharer(),
        }
    }

    /// Queues an agent's request to adopt a process, unless the family cannot.
    pub(crate) fn on_adoption_request(&mut self, request: AdoptionRequest) {
        match self.execs.adoption_refusal(&request, self.stay(), &self.adoptions, &mut self.family) {
            Some(outcome) => request.end(outcome),
            // A frozen family can take no new process.
            None if self.current_move.is_point() => self.adoptions.deferred.push(request),
            None => self.execs.queue_adoption(request),
        }
    }

    /// Waits until an empty family is asked to adopt a process, or must end. Returns false at once if it must end now.
    pub(crate) async fn linger(&mut self) -> bool {
        let linger_deadline = |home: &mut HomeWarden| {
            let deadline = home.adoptions.linger_deadline(home.stay(), &mut home.family);
            deadline.filter(|_| home.agents.queued_requests.is_empty())
        };
        let Some(deadline) = linger_deadline(self) else { return false };
        let is_over = |home: &mut HomeWarden| {
            home.next_action() != Some(NextAction::Exit) || linger_deadline(home).is_none()
        };
        self.run_until_deadline(deadline, |home| is_over(home).then_some(())).await;
        true
    }
}
