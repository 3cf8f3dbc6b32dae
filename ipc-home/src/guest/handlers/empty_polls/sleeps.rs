//! The sleeps that the guest's kernel can execute.
//!
//! A relative sleep normally runs at home, because its remaining time is in a restart block that cannot migrate. A short
//! one can start again instead.

use machine::remote_addr::RemoteAddr;
use machine::sys::ptrace::{ERESTARTNOHAND, RESTART_BLOCK, Registers};
use syscalls::abi::low_i32;

use crate::guest::calls::arguments::read_words;
use crate::guest::tasks::bodies::Bodies;
use crate::guest::tasks::state::PendingCall;

/// Returns whether a call sleeps briefly, and does not ask for its remaining time.
pub(super) fn is_short_sleep(bodies: &Bodies, call: &PendingCall) -> bool {
    let Some(address) = duration_address(call.nr.into(), call.args) else { return false };
    let time = bodies.memory_of(call.tid).and_then(|memory| read_words::<2>(&memory, address.get()));
    matches!(time, Some([0, ..=SHORT_SLEEP_MAX_NS]))
}

/// Makes a thread that has stopped in such a sleep repeat it, unless a signal handler runs first.
pub(crate) fn without_restart_block(registers: Registers) -> Registers {
    let is_local_sleep = registers.rax.cast_signed() == RESTART_BLOCK
        && duration_address(registers.orig_rax.cast_signed(), registers.arguments()).is_some();
    if is_local_sleep { Registers { rax: ERESTARTNOHAND.cast_unsigned(), ..registers } } else { registers }
}

fn duration_address(nr: i64, args: [u64; 6]) -> Option<RemoteAddr> {
    match (nr, args) {
        (libc::SYS_nanosleep, [duration, 0, ..]) => Some(RemoteAddr::new(duration)),
        (libc::SYS_clock_nanosleep, [clock, 0, duration, 0, ..]) => {
            matches!(low_i32(clock), libc::CLOCK_REALTIME | libc::CLOCK_MONOTONIC)
                .then(|| RemoteAddr::new(duration))
        }
        _ => None,
    }
}

/// The longest sleep that may start again, in nanoseconds.
const SHORT_SLEEP_MAX_NS: u64 = 1_000_000;
