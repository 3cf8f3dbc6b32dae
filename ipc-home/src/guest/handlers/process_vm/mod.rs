//! Emulates process_vm_readv(2) and process_vm_writev(2) between processes of the family, as used by MPI and similar
//! libraries.

use bytes::Bytes;
use machine::pid::{HomePid, LocalPid};
use machine::remote_addr::RemoteAddr;
use syscalls::abi::low_u32;

use super::{Handler, Verdict};
use crate::guest::calls::replies::{Reply, is_restart};
use crate::guest::memory::BodyMemory;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::{CallWait, HandlerCallState, PendingCall};
use crate::protocol::CallAttempt;
use crate::syscall::marshal::vector::{self, Segment};
use crate::syscall::marshal::{Memory, Request};
use crate::syscall::name;
use crate::syscall::vocabulary::{Route, Special};

/// Emulates `process_vm_readv` and `process_vm_writev`, once home's kernel has permitted the access. A target process
/// that is not on this guest, or a missing page, brings the family home.
#[derive(Debug, Default)]
pub(crate) struct ProcessVmHandler;

/// The state of a call that waits for home's permission: the target's body at the time of the request.
#[derive(Debug)]
struct AwaitingPermission(LocalPid);

impl HandlerCallState for AwaitingPermission {}

impl Handler for ProcessVmHandler {
    fn on_call(&mut self, bodies: &mut Bodies, call: &mut PendingCall) -> Option<Verdict> {
        if call.class != Route::Special(Special::ProcessVm) {
            return None;
        }
        let Some(other) = bodies.processes.get(&target(call)) else { return Some(come_home(call)) };
        if target(call) == call.pid {
            return Some(copy(bodies, call, true));
        }
        call.wait_state = CallWait::HeldByHandler(Box::new(AwaitingPermission(other.outer_pid)));
        let query = Request::without_pointers(libc::SYS_process_vm_readv, [call.args[0], 0, 0, 0, 0, 0]);
        bodies.send_call(call.tid, query, Bytes::new(), CallAttempt::First);
        Some(Verdict::StayBlocked)
    }

    fn on_reply(&mut self, bodies: &mut Bodies, call: &mut PendingCall, reply: Reply<'_>) -> Option<Verdict> {
        let checked_body = call.handler_state::<AwaitingPermission>()?.0;
        Some(match bodies.processes.get(&target(call)) {
            _ if is_restart(reply.result) => Verdict::Return(reply.result),
            // The target has executed another program meanwhile, or has exited.
            other if other.is_none_or(|other| other.outer_pid != checked_body) => Verdict::Redispatch,
            _ if reply.result == -i64::from(libc::EFAULT) => copy(bodies, call, true),
            _ if reply.result == -i64::from(libc::EPERM) => copy(bodies, call, false),
            _ => come_home(call),
        })
    }
}

fn target(call: &PendingCall) -> HomePid {
    HomePid::new(low_u32(call.args[0]))
}

fn come_home(call: &PendingCall) -> Verdict {
    Verdict::ComeHome(name(call.nr), libc::ENOSYS)
}

fn copy(bodies: &Bodies, call: &PendingCall, is_permitted: bool) -> Verdict {
    let (Some(own), Some(other)) = (bodies.process_of(call.tid), bodies.processes.get(&target(call))) else {
        return come_home(call);
    };
    let (own, other) = (BodyMemory::new(own), BodyMemory::new(other));
    let result = copy_between_processes(&own, &other, call, is_permitted);
    if own.missing_page().or(other.missing_page()).is_some() {
        return come_home(call);
    }
    Verdict::Return(result.map_or_else(|errno| -i64::from(errno), u64::cast_signed))
}

/// Copies as many bytes as both iovec arrays of the call cover, stopping at the first fault.
fn copy_between_processes(
    own: &impl Memory,
    other: &impl Memory,
    call: &PendingCall,
    is_permitted: bool,
) -> Result<u64, i32> {
    let [_, own_vector, own_count, other_vector, other_count, flags] = call.args;
    if flags != 0 {
        return Err(libc::EINVAL);
    }
    let reads = i64::from(call.nr) == libc::SYS_process_vm_readv;
    let mut local_ranges = read_iovecs(own, RemoteAddr::new(own_vector), own_count)?.into_iter();
    let mut remote_ranges = read_iovecs(own, RemoteAddr::new(other_vector), other_count)?.into_iter();
    let (mut buffer, mut done) = (Vec::new(), 0);
    let (mut local_range, mut remote_range) = (local_ranges.next(), remote_ranges.next());
    while let (Some(local), Some(remote)) = (&mut local_range, &mut remote_range) {
        // The kernel checks the arguments first, and permits an empty transfer.
        if !is_permitted {
            return Err(libc::EPERM);
        }
        let bytes = local.len.min(remote.len).min(COPY_CHUNK_BYTES);
        buffer.resize(usize::try_from(bytes).unwrap_or(0), 0);
        let copied = match reads {
            true => other.read(remote.addr, &mut buffer).and_then(|()| own.write(local.addr, &buffer)),
            false => own.read(local.addr, &mut buffer).and_then(|()| other.write(remote.addr, &buffer)),
        };
        if copied.is_err() {
            return if done > 0 { Ok(done) } else { Err(libc::EFAULT) };
        }
        done += bytes;
        for (range, next) in [(&mut local_range, &mut local_ranges), (&mut remote_range, &mut remote_ranges)]
        {
            let Some(part) = range else { continue };
            (part.addr, part.len) = (part.addr + bytes, part.len - bytes);
            if part.len == 0 {
                *range = next.next();
            }
        }
    }
    Ok(done)
}

/// Reads an iovec array and returns its non-empty ranges.
fn read_iovecs(memory: &impl Memory, address: RemoteAddr, count: u64) -> Result<Vec<Segment>, i32> {
    let segments = vector::decode(memory, address, count).map_err(|error| error.errno())?;
    Ok(segments.into_iter().filter(|segment| segment.len > 0).collect())
}

/// Maximum number of bytes copied in one step.
const COPY_CHUNK_BYTES: u64 = 1 << 20;
