//! Answers queries about descriptors and limits from a recent status; see [`Statuses`].

use std::time::Instant;

use file_cache::{Mode, Query, Statuses};
use machine::pid::HomePid;
use machine::remote_addr::RemoteAddr;

use super::{FamilyEvent, Handler, Verdict};
use crate::guest::bodies::Bodies;
use crate::guest::low_i32;
use crate::guest::replies::is_interruption;
use crate::guest::state::PendingCall;
use crate::protocol::{FromBody, ToBody, is_plain_open};
use crate::syscall::marshal::Memory;

#[derive(Debug, Default)]
pub(super) struct StatusHandler {
    pub(super) statuses: Statuses,
}

impl Handler for StatusHandler {
    fn on_call(&mut self, bodies: &mut Bodies, call: &mut PendingCall) -> Option<Verdict> {
        let result = self.answer(bodies, call);
        match result {
            Some(_) => bodies.outbox.count_cached_call(call.tid),
            None => self.statuses.on_unanswered(call.tid, call.nr, &call.args),
        }
        // The target can learn from its memory what the caller knows.
        if i64::from(call.nr) == libc::SYS_process_vm_writev {
            self.statuses.end_all();
        }
        result.map(Verdict::Return)
    }

    fn before_forward(&mut self, bodies: &mut Bodies, call: &PendingCall, image: &[u8]) -> Option<Verdict> {
        if call.is_new()
            && let Some(query) = Query::decode(call.nr, &call.args, |_| image.first() == Some(&0))
            && may_use_status(bodies, call.tid)
            && let Some(request) = self.statuses.request(call.tid, query, Instant::now())
        {
            bodies.outbox.send(call.tid, FromBody::RequestStatus(request));
        }
        None
    }

    fn observe(&mut self, bodies: &mut Bodies, tid: HomePid, event: FamilyEvent<'_>) {
        match event {
            FamilyEvent::MessageFromHome(ToBody::Status { seq, status }, _) => {
                self.statuses.on_status(tid, *seq, status.clone());
            }
            FamilyEvent::ReplyArrived => self.statuses.on_reply(tid),
            FamilyEvent::CallCompleted { nr, args, result } if !is_interruption(result) => {
                self.on_call_completed(bodies, tid, (nr, args), result);
            }
            FamilyEvent::MessageFromHome(ToBody::Signal { .. } | ToBody::Stop | ToBody::Continue, _) => {
                self.statuses.end(tid);
            }
            // The file may be one for which a status brings a grant.
            FamilyEvent::MappingFile => self.statuses.end_all(),
            FamilyEvent::LifecycleMessage(_) | FamilyEvent::ThreadExited => self.statuses.remove(tid),
            _ => {}
        }
    }
}

impl StatusHandler {
    /// Completes a call from the status of its process, and returns its result.
    fn answer(&mut self, bodies: &mut Bodies, call: &PendingCall) -> Option<i64> {
        (self.statuses.contains(call.tid) && call.is_new()).then_some(())?;
        let (tid, now) = (call.tid, Instant::now());
        let is_empty_string = |address| read(bodies, tid, address, 1).is_some_and(|first| first == [0]);
        let query = Query::decode(call.nr, &call.args, is_empty_string)?;
        let answer = self.statuses.answer(tid, query, &bodies.outbox.writes, now)?;
        let written = match query {
            Query::Write { buffer, bytes, .. } => read(bodies, tid, buffer, bytes)?,
            _ => Vec::new(),
        };
        bodies.memory_of(tid)?.store(RemoteAddr::new(answer.address), &answer.output).ok()?;
        self.statuses.on_answered((tid, query), (&answer, &written), &mut bodies.outbox.writes, now);
        Some(answer.result)
    }

    fn on_call_completed(
        &mut self,
        bodies: &mut Bodies,
        tid: HomePid,
        (nr, args): (u32, &[u64; 6]),
        result: i64,
    ) {
        let flags = low_i32(args[if i64::from(nr) == libc::SYS_open { 1 } else { 2 }]);
        if is_plain_open(nr)
            && flags & libc::O_ACCMODE != libc::O_RDONLY
            && let Ok(fd @ 0..) = i32::try_from(result)
            && may_use_status(bodies, tid)
        {
            self.statuses.on_output_opened(tid, fd);
        }
        // A channel can have appeared during the call.
        let thread = bodies.threads.get(&tid).filter(|_| !bodies.has_direct_channels);
        let Some(seq) = thread.map(|thread| thread.seq) else { return self.statuses.end(tid) };
        let is_system_info = i64::from(nr) == libc::SYS_sysinfo && result == 0;
        let output = is_system_info.then(|| read(bodies, tid, args[0], size_of::<libc::sysinfo>())).flatten();
        self.statuses.on_completed((tid, seq), output, &mut bodies.outbox.writes, Instant::now());
    }
}

/// Check mode uses no status, because it could not distinguish a wrong answer from an unannounced change. Writes
/// with a grant could overtake the bytes on a direct channel.
fn may_use_status(bodies: &Bodies, tid: HomePid) -> bool {
    bodies.permissions.file_cache == Mode::On
        && !bodies.has_direct_channels
        && bodies.pid_of(tid) == Some(tid)
        && bodies.has_private_memory(tid)
}

fn read(bodies: &Bodies, tid: HomePid, address: u64, bytes: usize) -> Option<Vec<u8>> {
    let mut data = vec![0; bytes];
    bodies.memory_of(tid)?.read(RemoteAddr::new(address), &mut data).ok().map(|()| data)
}
