//! Keeps a thread that busy-polls, such as a waiting MPI rank, from making a trip home for each poll.
//!
//! A `poll` or `epoll_wait` with a timeout of 0 that has just found nothing is answered here if it is repeated. The family
//! has neither made another call nor received anything in between, so the result is that of a thread that has polled
//! faster. Letting such polls wait at home instead would slow every program that computes briefly between them.
//! The [short sleeps](sleeps) of such a loop run here too.

pub(crate) mod sleeps;
mod streak;

use std::collections::HashMap;
use std::time::Instant;

use machine::pid::HomePid;
use machine::remote_addr::RemoteAddr;
use syscalls::abi::low_u32;

use self::streak::{Poll, Streak};
use super::{FamilyEvent, Handler, Verdict};
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::PendingCall;
use crate::protocol::ToBody;
use crate::syscall::marshal::Memory;

/// The threads whose latest calls were empty polls or short sleeps. This handler must be the first, to see every call.
#[derive(Debug, Default)]
pub(crate) struct EmptyPollHandler {
    streaks: HashMap<HomePid, Streak>,
    /// The number of calls and messages that could have made a descriptor ready, or revealed that one is.
    activity: u64,
}

impl EmptyPollHandler {
    /// Records the result of a call, whether home or a handler has produced it.
    pub(crate) fn on_result(&mut self, tid: HomePid, result: i64) {
        match self.streaks.get_mut(&tid) {
            Some(streak) if result == 0 => streak.on_empty_result(Instant::now()),
            _ => self.end_streak(tid),
        }
    }

    fn end_streak(&mut self, tid: HomePid) {
        self.activity += 1;
        self.streaks.remove(&tid);
    }
}

impl Handler for EmptyPollHandler {
    fn on_call(&mut self, bodies: &mut Bodies, call: &mut PendingCall) -> Option<Verdict> {
        let is_eligible = call.is_new() && bodies.uplink.descriptors.uses_cache();
        if is_eligible && sleeps::is_short_sleep(bodies, call) {
            let now = Instant::now();
            let streak = self.streaks.entry(call.tid).or_insert_with(|| Streak::new(now));
            return streak.may_sleep_locally().then_some(Verdict::RunLocally);
        }
        let Some(poll) = immediate_poll(bodies, call).filter(|_| is_eligible) else {
            self.end_streak(call.tid);
            return None;
        };
        let (now, activity) = (Instant::now(), self.activity + bodies.uplink.outside_inputs);
        let streak = self.streaks.entry(call.tid).or_insert_with(|| Streak::new(now));
        streak.is_known_empty(call.notification_id, poll, activity, now).then_some(Verdict::Return(0))
    }

    fn observe(&mut self, _: &mut Bodies, tid: HomePid, event: FamilyEvent<'_>) {
        match event {
            FamilyEvent::ReplyArrived => {}
            FamilyEvent::MessageFromHome(ToBody::CallResult { result: 0, .. })
                if self.streaks.get(&tid).is_some_and(Streak::awaits_result) => {}
            FamilyEvent::MessageFromHome(_) => self.activity += 1,
            FamilyEvent::CallCompleted { result, .. } => self.on_result(tid, result),
            _ => self.end_streak(tid),
        }
    }
}

/// Describes a call if it is a poll that does not wait, and that writes nothing if it finds nothing.
fn immediate_poll(bodies: &Bodies, call: &PendingCall) -> Option<Poll> {
    let [first, second, third, fourth, mask, _] = call.args;
    match i64::from(call.nr) {
        libc::SYS_poll if low_u32(third) == 0 && second <= POLL_ENTRIES_MAX => {
            let mut entries = vec![[0; 8]; usize::try_from(second).ok()?];
            bodies.memory_of(call.tid)?.read(RemoteAddr::new(first), entries.as_flattened_mut()).ok()?;
            let has_clear_revents = entries.iter().all(|entry| entry[6..] == [0, 0]);
            has_clear_revents.then_some(Poll { args: [first, second, 0], entries })
        }
        libc::SYS_epoll_pwait if mask != 0 => None,
        libc::SYS_epoll_wait | libc::SYS_epoll_pwait if low_u32(fourth) == 0 && low_u32(third) > 0 => {
            Some(Poll { args: [first, second, third], entries: Vec::new() })
        }
        _ => None,
    }
}

/// Maximum number of descriptors in a `poll` that is remembered.
const POLL_ENTRIES_MAX: u64 = 1024;
