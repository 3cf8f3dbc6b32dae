//! Completes writes to regular files ahead of home; see [`WriteLogs`](file_cache::WriteLogs).

use std::time::Instant;

use file_cache::Mode;
use machine::pid::HomePid;
use machine::remote_addr::RemoteAddr;

use super::{FamilyEvent, Handler, Verdict};
use crate::guest::low_i32;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::PendingCall;
use crate::protocol::ToBody;
use crate::syscall::marshal::Memory;

/// The writes themselves are in the deferred log, which keeps them in order with all other messages.
#[derive(Debug, Default)]
pub(super) struct WriteBehindHandler {
    buffer: Vec<u8>,
}

impl Handler for WriteBehindHandler {
    fn on_call(&mut self, bodies: &mut Bodies, call: &mut PendingCall) -> Option<Verdict> {
        let fd = descriptor_of_new_write(call)?;
        let (tid, bytes, now) = (call.tid, usize::try_from(call.args[2]).ok()?, Instant::now());
        bodies.uplink.log.writes.accepts(tid, fd, bytes, now).then_some(())?;
        self.buffer.resize(bytes, 0);
        bodies.memory_of(tid)?.read(RemoteAddr::new(call.args[1]), &mut self.buffer).ok()?;
        bodies.uplink.log.writes.append(tid, fd, &self.buffer, now);
        bodies.uplink.count_cached_call(tid);
        Some(Verdict::Return(call.args[2].cast_signed()))
    }

    fn before_forward(&mut self, bodies: &mut Bodies, call: &PendingCall, _: &[u8]) -> Option<Verdict> {
        // The only thread of a process is its leader, so no other need ask.
        if let Some(fd) = descriptor_of_new_write(call)
            && bodies.permissions.file_cache != Mode::Off
            && call.tid == call.pid
        {
            bodies.uplink.log.writes.on_forwarded_write(call.tid, fd, Instant::now());
        }
        None
    }

    fn observe(&mut self, bodies: &mut Bodies, tid: HomePid, event: FamilyEvent<'_>) {
        if let FamilyEvent::MessageFromHome(&ToBody::WriteConfirmed { number, is_granted }) = event {
            let is_granted = is_granted && has_private_memory(bodies, tid);
            bodies.uplink.log.writes.on_confirmed(tid, number, is_granted, Instant::now());
        }
    }
}

/// Returns whether no other task can learn of a thread's progress from memory on this guest.
fn has_private_memory(bodies: &Bodies, tid: HomePid) -> bool {
    bodies.is_alone_in_memory(tid)
        && bodies.process_of(tid).is_some_and(|process| process.home_mappings.shared_ranges.is_empty())
}

/// Returns the descriptor of a `write`, unless home may have executed some of it.
fn descriptor_of_new_write(call: &PendingCall) -> Option<i32> {
    (i64::from(call.nr) == libc::SYS_write && call.is_new()).then(|| low_i32(call.args[0]))
}
