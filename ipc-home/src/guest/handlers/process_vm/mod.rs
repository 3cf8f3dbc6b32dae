//! Emulates process_vm_readv(2) and process_vm_writev(2) between processes of the family, as used by MPI and similar
//! libraries.

use machine::pid::HomePid;
use machine::remote_addr::RemoteAddr;
use syscalls::abi::{IOVECS_MAX, low_u32};

use super::{Handler, Verdict};
use crate::guest::memory::BodyMemory;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::PendingCall;
use crate::syscall::marshal::Memory;
use crate::syscall::name;
use crate::syscall::vocabulary::{Route, Special};

/// A range of memory, decoded from a `struct iovec`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct IoRange {
    start: RemoteAddr,
    bytes: u64,
}

/// Emulates `process_vm_readv` and `process_vm_writev`. A target process that is not on this guest, or a missing
/// page, brings the family home.
#[derive(Debug, Default)]
pub(crate) struct ProcessVmHandler;

impl Handler for ProcessVmHandler {
    fn on_call(&mut self, bodies: &mut Bodies, call: &mut PendingCall) -> Option<Verdict> {
        if call.class != Route::Special(Special::ProcessVm) {
            return None;
        }
        let come_home = Some(Verdict::ComeHome(name(call.nr), libc::ENOSYS));
        let other_pid = HomePid::new(low_u32(call.args[0]));
        let other = bodies.processes.get(&other_pid).filter(|_| bodies.permissions.allows_process_vm);
        let (Some(own), Some(other)) = (bodies.process_of(call.tid), other) else { return come_home };
        let (own, other) = (BodyMemory::new(own), BodyMemory::new(other));
        let result = copy_between_processes(&own, &other, call);
        if own.missing_page().or(other.missing_page()).is_some() {
            return come_home;
        }
        Some(Verdict::Return(result.map_or_else(|errno| -i64::from(errno), u64::cast_signed)))
    }
}

/// Copies as many bytes as both iovec arrays of the call cover, stopping at the first fault.
fn copy_between_processes(own: &impl Memory, other: &impl Memory, call: &PendingCall) -> Result<u64, i32> {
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
        let bytes = local.bytes.min(remote.bytes).min(COPY_CHUNK_BYTES);
        buffer.resize(usize::try_from(bytes).unwrap_or(0), 0);
        let copied = match reads {
            true => other.read(remote.start, &mut buffer).and_then(|()| own.write(local.start, &buffer)),
            false => own.read(local.start, &mut buffer).and_then(|()| other.write(remote.start, &buffer)),
        };
        if copied.is_err() {
            return if done > 0 { Ok(done) } else { Err(libc::EFAULT) };
        }
        done += bytes;
        for (range, next) in [(&mut local_range, &mut local_ranges), (&mut remote_range, &mut remote_ranges)]
        {
            let Some(part) = range else { continue };
            (part.start, part.bytes) = (part.start + bytes, part.bytes - bytes);
            if part.bytes == 0 {
                *range = next.next();
            }
        }
    }
    Ok(done)
}

/// Reads an iovec array and returns its non-empty ranges.
fn read_iovecs(memory: &impl Memory, address: RemoteAddr, count: u64) -> Result<Vec<IoRange>, i32> {
    if count > IOVECS_MAX {
        return Err(libc::EINVAL);
    }
    let mut bytes = vec![0; usize::try_from(count).unwrap_or(0) * 16];
    if !bytes.is_empty() {
        memory.read(address, &mut bytes).map_err(|_| libc::EFAULT)?;
    }
    let words: Vec<u64> = bytes.as_chunks::<8>().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
    let nonempty = words.as_chunks::<2>().0.iter().filter(|[_, bytes]| *bytes > 0);
    let all: Vec<_> =
        nonempty.map(|&[start, bytes]| IoRange { start: RemoteAddr::new(start), bytes }).collect();
    let is_valid = all.iter().all(|range| i64::try_from(range.bytes).is_ok());
    is_valid.then_some(all).ok_or(libc::EINVAL)
}

/// Maximum number of bytes copied in one step.
const COPY_CHUNK_BYTES: u64 = 1 << 20;
