//! Executes system calls at home: forwarded calls of bodies that are away, and the program's own while it is at home.

use std::time::Duration;

use handoff::placement::CallVerdict;
use handoff::replies::CallStatus;
use handoff::{Incarnation, Location};

use super::bugs::Bug;
use super::checker::JobState;
use super::context::SimContext;
use super::fail_points::FailPoint;
use super::guest_driver::COMPUTE_MS_MAX;
use super::home_driver::Home;
use super::messages::{Address, Call, SimMessage, Timer};
use super::original::OriginalProcess;

impl Home {
    /// Handles a forwarded call from a body.
    pub(super) fn handle_call(&mut self, ctx: &mut SimContext, from: u64, call: Call) {
        if self.original == OriginalProcess::Exited {
            return;
        }
        let (verdict, actions) = self.warden.on_call(Incarnation(from), call.epoch);
        self.execute_actions(ctx, actions);
        match verdict {
            CallVerdict::RejectStale if !ctx.has_bug(Bug::NobodyIsFenced) => {
                return ctx.send(Address::Guest(from), SimMessage::Fenced(call.epoch));
            }
            // Drop the call; the body will resend it.
            CallVerdict::Defer if !ctx.has_bug(Bug::TakenBackAfterCalls) => return,
            CallVerdict::Execute | CallVerdict::Defer | CallVerdict::RejectStale => {}
        }
        let Call { thread, seq, .. } = call;
        let reply_slot = if ctx.has_bug(Bug::RepliesAreShared) { 0 } else { thread };
        let is_in_progress = self.calls_in_progress[thread].is_some_and(|other| other.seq == seq);
        match self.replies[reply_slot].on_call(seq, is_in_progress) {
            CallStatus::New => self.start_call(ctx, call),
            CallStatus::Answered(_) if ctx.has_bug(Bug::RepeatsAreExecuted) => self.start_call(ctx, call),
            CallStatus::Answered(_) if ctx.has_bug(Bug::RepliesAreSentOnce) => {}
            CallStatus::Answered(reply) => {
                let reply = *reply;
                ctx.send(Address::Guest(from), SimMessage::Return { thread, seq, reply });
            }
            CallStatus::InProgress | CallStatus::Stale => {}
        }
    }

    fn start_call(&mut self, ctx: &mut SimContext, call: Call) {
        let Call { thread, seq, .. } = call;
        self.calls_in_progress[thread] = Some(call);
        let blocks = ctx.should_fail(FailPoint::CallBlocks);
        let time = if blocks { ctx.random_duration_ms(100, 4_000) } else { NONBLOCKING_CALL_TIME };
        ctx.set_timer(time, Timer::CallDone { thread, seq });
    }

    /// Completes a call, which takes effect atomically at this instant.
    pub(super) fn complete_call(&mut self, ctx: &mut SimContext, thread: usize, seq: u64) {
        let Some(call) = self.calls_in_progress[thread].take_if(|call| call.seq == seq) else { return };
        let reply = ctx.checker.execute(self.family, &call);
        let reply_slot = if ctx.has_bug(Bug::RepliesAreShared) { 0 } else { thread };
        self.replies[reply_slot].store(seq, reply);
        self.on_effect(ctx);
        match (self.warden.placement().call_reply_target(), &mut self.original) {
            (_, OriginalProcess::Running(body)) => {
                let before = body.threads[thread];
                if body.threads[thread].apply_reply(seq, reply) {
                    ctx.checker.check_reply(self.family, thread, &before, reply);
                    self.compute(ctx, thread);
                }
            }
            (Some(Location::Guest(Incarnation(to))), _) => {
                ctx.send(Address::Guest(to), SimMessage::Return { thread, seq, reply });
            }
            (None | Some(Location::Home), _) => {}
        }
        if ctx.checker.has_exited(self.family) {
            self.end_job(ctx, JobState::Exited);
        }
    }

    /// Resumes the program at home. Each call left over from its time away is completed, left running or made now.
    pub(super) fn resume_threads(&mut self, ctx: &mut SimContext) {
        self.run_id += 1;
        let OriginalProcess::Running(body) = &mut self.original else { return };
        for (number, thread) in body.threads.iter_mut().enumerate() {
            let cached_reply =
                self.replies[number].get(thread.seq()).copied().filter(|_| thread.outstanding.is_some());
            if let Some(reply) = cached_reply {
                ctx.checker.check_reply(self.family, number, thread, reply);
                thread.apply_reply(thread.seq(), reply);
            }
        }
        let threads = body.threads.clone();
        for (number, thread) in threads.iter().enumerate() {
            match thread.outstanding {
                None => self.compute(ctx, number),
                Some(_) if self.calls_in_progress[number].is_some_and(|call| call.seq == thread.seq()) => {}
                Some(_) => self.call_natively(ctx, number),
            }
        }
    }

    fn compute(&self, ctx: &mut SimContext, thread: usize) {
        let OriginalProcess::Running(body) = &self.original else { return };
        if !body.threads[thread].has_exited {
            let time = ctx.random_duration_ms(1, COMPUTE_MS_MAX);
            ctx.set_timer(time, Timer::Compute { thread, run_id: self.run_id });
        }
    }

    pub(super) fn call_natively(&mut self, ctx: &mut SimContext, thread: usize) {
        let epoch = self.warden.placement().epoch();
        let OriginalProcess::Running(body) = &mut self.original else { return };
        let caller = &mut body.threads[thread];
        let argument = *caller.outstanding.get_or_insert_with(|| ctx.random.next());
        let (seq, history) = (caller.seq(), caller.history);
        self.start_call(ctx, Call { epoch, thread, seq, argument, history });
    }
}

/// Duration of a call that does not block.
const NONBLOCKING_CALL_TIME: Duration = Duration::from_micros(50);
