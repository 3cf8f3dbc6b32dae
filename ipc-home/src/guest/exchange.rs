//! Emulates process_vm_readv(2) and process_vm_writev(2) between processes of the family, as used by MPI and similar
//! libraries.

use migration::process::tracee::Running;
use migration::sys::seccomp::Answer;

use super::memory::View;
use super::state::{Standing, Waiting};
use super::{Guest, low_u32};
use crate::syscall::marshal::Memory;
use crate::syscall::name;

/// A range of memory, decoded from a `struct iovec`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Stretch {
    start: u64,
    bytes: u64,
}

impl Guest {
    /// Handles either call. A target process that is not on this guest, or a missing page, brings the family home.
    pub(super) fn copy_between(&mut self, tid: u32, task: Running, call: Waiting) -> Standing {
        let [pid, ..] = call.args;
        let other = self.processes.get(&low_u32(pid)).filter(|_| self.terms.opens_families);
        let (Some(own), Some(other)) = (self.process_of(tid), other) else {
            let what = name(call.nr);
            return self.call_at_home(tid, task, call, (what, libc::ENOSYS));
        };
        let (own, other) = (View::of(own), View::of(other));
        let result = copy(&own, &other, &call);
        if own.missing().or(other.missing()).is_some() {
            let what = name(call.nr);
            return self.call_at_home(tid, task, call, (what, libc::ENOSYS));
        }
        let result = result.map_or_else(|errno| -i64::from(errno), u64::cast_signed);
        self.answer(tid, task, call.notification, Answer::Return(result))
    }
}

/// Copies as many bytes as both vectors cover, stopping at the first fault.
fn copy(own: &impl Memory, other: &impl Memory, call: &Waiting) -> Result<u64, i32> {
    let [_, own_vector, own_count, other_vector, other_count, flags] = call.args;
    if flags != 0 {
        return Err(libc::EINVAL);
    }
    let reads = i64::from(call.nr) == libc::SYS_process_vm_readv;
    let mut here = vector(own, own_vector, own_count)?.into_iter();
    let mut there = vector(own, other_vector, other_count)?.into_iter();
    let (mut buffer, mut done) = (Vec::new(), 0);
    let (mut mine, mut theirs) = (here.next(), there.next());
    while let (Some(at), Some(from)) = (&mut mine, &mut theirs) {
        let bytes = at.bytes.min(from.bytes).min(PART_BYTES);
        buffer.resize(usize::try_from(bytes).unwrap_or(0), 0);
        let copied = match reads {
            true => other.read(from.start, &mut buffer).and_then(|()| own.write(at.start, &buffer)),
            false => own.read(at.start, &mut buffer).and_then(|()| other.write(from.start, &buffer)),
        };
        if copied.is_err() {
            return if done > 0 { Ok(done) } else { Err(libc::EFAULT) };
        }
        done += bytes;
        for (stretch, next) in [(&mut mine, &mut here), (&mut theirs, &mut there)] {
            let Some(part) = stretch else { continue };
            (part.start, part.bytes) = (part.start + bytes, part.bytes - bytes);
            if part.bytes == 0 {
                *stretch = next.next();
            }
        }
    }
    Ok(done)
}

/// Reads an iovec array and returns its non-empty ranges.
fn vector(memory: &impl Memory, address: u64, count: u64) -> Result<Vec<Stretch>, i32> {
    if count > STRETCHES_MAX {
        return Err(libc::EINVAL);
    }
    let mut bytes = vec![0; usize::try_from(count).unwrap_or(0) * 16];
    if !bytes.is_empty() {
        memory.read(address, &mut bytes).map_err(|_| libc::EFAULT)?;
    }
    let words: Vec<u64> = bytes.as_chunks::<8>().0.iter().map(|word| u64::from_le_bytes(*word)).collect();
    let all = words.as_chunks::<2>().0.iter().map(|[start, bytes]| Stretch { start: *start, bytes: *bytes });
    let all: Vec<Stretch> = all.filter(|stretch| stretch.bytes > 0).collect();
    let is_possible = all.iter().all(|stretch| i64::try_from(stretch.bytes).is_ok());
    is_possible.then_some(all).ok_or(libc::EINVAL)
}

/// Maximum number of bytes copied in one step.
const PART_BYTES: u64 = 1 << 20;
/// The kernel's `UIO_MAXIOV`.
const STRETCHES_MAX: u64 = 1024;
