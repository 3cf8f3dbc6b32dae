//! Completes writes to regular files ahead of home; see [`WriteLogs`](file_cache::WriteLogs).

use std::time::Instant;

use machine::pid::HomePid;
use machine::remote_addr::RemoteAddr;

use super::{FamilyEvent, Handler, Verdict};
use crate::guest::memory::BodyMemory;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::PendingCall;
use crate::protocol::ToBody;
use crate::syscall::marshal::Memory;

/// Connects the descriptors with a grant to the memory of the bodies.
#[derive(Debug, Default)]
pub(crate) struct WriteBehindHandler {
    buffer: Vec<u8>,
}

impl Handler for WriteBehindHandler {
    fn on_call(&mut self, bodies: &mut Bodies, call: &mut PendingCall) -> Option<Verdict> {
        let call = Some(&*call).filter(|call| is_new_write(call))?;
        let (process, buffer) = (bodies.processes.get(&call.pid)?, &mut self.buffer);
        bodies.uplink.descriptors.write_behind(call.as_thread_call(), Instant::now(), move |bytes| {
            buffer.resize(bytes, 0);
            BodyMemory::new(process).read(RemoteAddr::new(call.args[1]), buffer).ok()?;
            Some(buffer.as_slice())
        })?;
        bodies.uplink.count_cached_call(call.tid);
        Some(Verdict::Return(call.args[2].cast_signed()))
    }

    fn before_forward(&mut self, bodies: &mut Bodies, call: &PendingCall, _: &[u8]) -> Option<Verdict> {
        if is_new_write(call) {
            bodies.uplink.descriptors.on_forwarded_write(call.as_thread_call(), Instant::now());
        }
        None
    }

    fn observe(&mut self, bodies: &mut Bodies, tid: HomePid, event: FamilyEvent<'_>) {
        if let FamilyEvent::MessageFromHome(&ToBody::WriteConfirmed { number, is_granted }) = event {
            let is_granted = is_granted && has_private_memory(bodies, tid);
            bodies.uplink.descriptors.on_write_confirmed(tid, number, is_granted, Instant::now());
        }
    }
}

/// Returns whether no other task can learn of a thread's progress from memory on this guest.
fn has_private_memory(bodies: &Bodies, tid: HomePid) -> bool {
    bodies.is_alone_in_memory(tid)
        && bodies.process_of(tid).is_some_and(|process| process.home_mappings.shared_ranges.is_empty())
}

/// Returns whether a call is a `write` of which home cannot have executed anything.
fn is_new_write(call: &PendingCall) -> bool {
    i64::from(call.nr) == libc::SYS_write && call.is_new()
}
