//! Marshals futex operations on home-shared words.
//!
//! The words keep their addresses, because the deputy has the real mapping. An absolute timeout crosses the network as
//! the time left, because the clocks of two nodes differ. It therefore expires a little late, but never early.

use std::ops::Range;

use machine::remote_addr::RemoteAddr;

use super::home::{BadCallRequest, RelocatedCall};
use super::inaccessible::is_faulting_substitute;
use super::request::{Fixup, PointerSite, Request};
use crate::syscall::futex::{FutexOperation, TIMESPEC_BYTES};

/// Replaces the absolute timeout in the input of a gathered operation with the time left. `now_ns` reads one of the
/// program's clocks.
pub(crate) fn convert_to_time_left(
    operation: FutexOperation,
    input: &mut [u8],
    now_ns: impl FnOnce(libc::clockid_t) -> i64,
) {
    if let Some(clock) = operation.clock {
        shift_timespec(input, || -now_ns(clock));
    }
}

/// Validates the request for a futex operation, and relocates its timeout for an argument buffer at `slot_base`.
/// `now_ns` reads one of home's clocks.
///
/// # Errors
/// Fails if a word is not home-shared, or if the request has any other pointer or buffer than its timeout.
pub(crate) fn relocate_futex(
    (operation, request, input): (FutexOperation, &Request, &[u8]),
    slot_base: RemoteAddr,
    is_home_shared: impl Fn(Range<u64>) -> bool,
    now_ns: impl FnOnce(libc::clockid_t) -> i64,
) -> Result<RelocatedCall, BadCallRequest> {
    let (mut args, mut input) = (request.args, input.to_vec());
    let is_valid = match request.fixups[..] {
        [] => operation.timeout(&args).is_none_or(|at| is_faulting_substitute(RemoteAddr::new(at.start))),
        [Fixup { place: PointerSite::Arg(arg), points_to: 0 }]
            if operation.timeout_arg == Some(arg.into()) =>
        {
            args[usize::from(arg)] = slot_base.get();
            true
        }
        _ => false,
    };
    let has_other_buffer = input.len() != request.fixups.len() * TIMESPEC_BYTES as usize
        || !request.outputs.is_empty()
        || request.restart_buffer.is_some();
    if !is_valid || has_other_buffer {
        return Err(BadCallRequest::BadFutexBuffers);
    }
    if !operation.words(&args).all(is_home_shared) {
        return Err(BadCallRequest::FutexNotHomeShared);
    }
    if let Some(clock) = operation.clock {
        shift_timespec(&mut input, || now_ns(clock));
    }
    Ok(RelocatedCall { args, input, outputs: Vec::new(), restart_buffer: None })
}

/// Adds nanoseconds to a `struct timespec`, with saturation. An invalid one is kept, for home's kernel to reject.
fn shift_timespec(timespec: &mut [u8], shift_ns: impl FnOnce() -> i64) {
    let ([seconds, nanos], []) = timespec.as_chunks_mut::<8>() else { return };
    let [old_seconds, old_nanos] = [*seconds, *nanos].map(i64::from_le_bytes).map(i128::from);
    if old_seconds < 0 || !(0..NANOS_PER_SECOND).contains(&old_nanos) {
        return;
    }
    let total_ns = (old_seconds * NANOS_PER_SECOND + old_nanos + i128::from(shift_ns())).max(0);
    let encode = |part: i128| i64::try_from(part).unwrap_or(i64::MAX).to_le_bytes();
    (*seconds, *nanos) = (encode(total_ns / NANOS_PER_SECOND), encode(total_ns % NANOS_PER_SECOND));
}

const NANOS_PER_SECOND: i128 = 1_000_000_000;
