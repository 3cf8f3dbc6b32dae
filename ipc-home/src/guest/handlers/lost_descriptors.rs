//! Ends a transfer whose descriptor another thread closes or replaces.
//!
//! Natively the call holds its open file. Here each piece looks up the descriptor again, so the rest would go to whichever
//! file has taken its number. The call returns its count so far instead.

use std::ops::RangeInclusive;

use machine::sys::ptrace::ERESTARTNOINTR;
use syscalls::abi::low_i32;

use super::{Handler, Verdict};
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::{CallWait, PendingCall, ThreadState};
use crate::protocol::FromBody;
use crate::syscall::descriptors::DescriptorEffect;
use crate::syscall::transfers::{Transfer, TransferKind};

/// Marks the transfers that a call takes the descriptor from.
#[derive(Debug, Default)]
pub(crate) struct LostDescriptors;

impl Handler for LostDescriptors {
    fn on_call(&mut self, bodies: &mut Bodies, call: &mut PendingCall) -> Option<Verdict> {
        if call.is_cut_off() && !call.is_outcome_unknown {
            return Some(Verdict::Return(call.transferred.cast_signed()));
        }
        // Home may have executed such a call already, so the number may be another transfer's by now.
        let closed = closed_by(call).filter(|_| !call.is_outcome_unknown)?;
        let mut must_wait = false;
        for (tid, thread) in bodies.threads.iter_mut().filter(|(_, thread)| thread.pid == call.pid) {
            if let ThreadState::Waiting(_, other) = &mut thread.state
                && uses_any(other.nr, &other.args, &closed)
            {
                let is_sent = other.transferred > 0 && matches!(other.wait_state, CallWait::Forwarded { .. });
                if !std::mem::replace(&mut other.has_lost_descriptor, true) && is_sent {
                    bodies.uplink.send(*tid, FromBody::InterruptCall { seq: thread.seq });
                }
                must_wait |= is_sent;
            } else if let Some(other) = &mut thread.interrupted_call
                && uses_any(other.nr, &other.args, &closed)
            {
                other.transfer.has_lost_descriptor = true;
                must_wait |= other.transfer.bytes > 0 && other.is_outcome_unknown;
            }
        }
        // Each thread has its own stream, so this call could overtake a piece. That is harmless only for the first one.
        must_wait.then_some(Verdict::Return(ERESTARTNOINTR))
    }
}

/// Returns the descriptors that a call closes if it succeeds.
fn closed_by(call: &PendingCall) -> Option<RangeInclusive<i32>> {
    let only_sets_flag = i64::from(call.nr) == libc::SYS_close_range
        && call.args[2] & u64::from(libc::CLOSE_RANGE_CLOEXEC) != 0;
    DescriptorEffect::of_call(call.nr, &call.args).closed(0).filter(|_| !only_sets_flag)
}

/// Returns whether a call is a transfer from or to one of these descriptors.
fn uses_any(nr: u32, args: &[u64; 6], descriptors: &RangeInclusive<i32>) -> bool {
    let source = if i64::from(nr) == libc::SYS_sendfile { args[1] } else { args[0] };
    Transfer::of_call(nr.into(), args).is_some_and(|transfer| {
        transfer.kind != TransferKind::Random
            && [transfer.fd, source].into_iter().any(|fd| descriptors.contains(&low_i32(fd)))
    })
}
