//! Reads and adjusts the system call arguments that the guest must interpret: timeouts and signal masks.

use machine::remote_addr::RemoteAddr;
use migration::travel::image::RemainingTimeout;

use crate::syscall::marshal::Memory;
use crate::syscall::row;
use crate::syscall::vocabulary::Arg;

/// Returns the arguments with the remaining timeout substituted, if the timeout is a millisecond argument.
pub(super) fn with_remaining_timeout(nr: u32, args: [u64; 6], remaining: RemainingTimeout) -> [u64; 6] {
    let mut adjusted = args;
    if let RemainingTimeout::Left(ns) = remaining
        && let Some(timeout) = row(nr).and_then(|row| row.args.iter().position(|arg| *arg == Arg::Millis))
    {
        adjusted[timeout] = ns.div_ceil(NS_PER_MS);
    }
    adjusted
}

/// Returns the temporary signal mask that a call such as `ppoll` applies while it runs.
pub(super) fn mask_argument(nr: u32, args: &[u64; 6], memory: &impl Memory) -> Option<u64> {
    let word = |addr: RemoteAddr| {
        let mut raw = [0; 8];
        (!addr.is_null() && memory.read(addr, &mut raw).is_ok()).then(|| u64::from_le_bytes(raw))
    };
    let pointer = |(arg, addr): (&Arg, &u64)| match arg {
        Arg::Mask => Some(*addr),
        Arg::SigsetPair => word(RemoteAddr::new(*addr)),
        _ => None,
    };
    row(nr)?.args.iter().zip(args).find_map(pointer).map(RemoteAddr::new).and_then(word)
}

const NS_PER_MS: u64 = 1_000_000;
