//! Brings the family home for a read or write whose buffers reach into shared memory that stays at home.
//!
//! Marshalling finds such memory too, but only when it gets there. Earlier pieces of a large call would have been
//! executed by then.

use machine::remote_addr::RemoteAddr;

use super::{Handler, Verdict};
use crate::guest::calls::arguments::read_words;
use crate::guest::memory::BodyMemory;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::PendingCall;
use crate::syscall::at_home::{IoChunking, call_properties};
use crate::syscall::marshal::vector;
use crate::syscall::row;
use crate::syscall::vocabulary::Arg;

/// Checks the buffers of the reads and writes of a process that has home-shared mappings.
#[derive(Debug, Default)]
pub(crate) struct HomeSharedPayloads;

impl Handler for HomeSharedPayloads {
    fn on_call(&mut self, bodies: &mut Bodies, call: &mut PendingCall) -> Option<Verdict> {
        let process = bodies.processes.get(&call.pid).filter(|process| process.has_home_shared())?;
        let mut buffers = payload(call, &BodyMemory::new(process))?.into_iter();
        let first = buffers
            .find_map(|(start, bytes)| process.first_home_shared(&(start..start.saturating_add(bytes))))?;
        Some(Verdict::FetchPage(RemoteAddr::new(first)))
    }
}

/// Returns the address and length of each buffer of a read or write. If they cannot be read, marshalling fails too.
fn payload(call: &PendingCall, memory: &BodyMemory<'_>) -> Option<Vec<(u64, u64)>> {
    call_properties(call.nr).filter(|properties| properties.chunking != IoChunking::Whole)?;
    let [_, address, count, ..] = call.args;
    let [entries, count] = match row(call.nr)?.args.get(1)? {
        Arg::IovIn(_) | Arg::IovOut(_) => [address, count],
        // `msg_iov` and `msg_iovlen` follow the two fields for the address.
        Arg::MsgIn | Arg::MsgOut => read_words(memory, address.checked_add(16)?)?,
        _ => return Some(vec![(address, count)]),
    };
    let segments = vector::read(memory, RemoteAddr::new(entries), count).ok()?;
    Some(segments.iter().map(|segment| (segment.addr.get(), segment.len)).collect())
}
