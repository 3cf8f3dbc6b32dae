//! Reads and adjusts the system call arguments that the guest must interpret: timeouts, signal masks and structures.

use machine::remote_addr::RemoteAddr;
use migration::travel::image::RemainingTimeout;

use crate::syscall::marshal::{
    Fixup, Memory, OutputBuf, OutputCondition, OutputLength, PointerSite, Request,
};
use crate::syscall::row;
use crate::syscall::vocabulary::Arg;

/// Returns the arguments with the remaining timeout substituted, if the timeout is a millisecond argument.
pub(crate) fn with_remaining_timeout(nr: u32, args: [u64; 6], remaining: RemainingTimeout) -> [u64; 6] {
    let mut adjusted = args;
    if let RemainingTimeout::Nanos(ns) = remaining
        && let Some(timeout) = row(nr).and_then(|row| row.args.iter().position(|arg| *arg == Arg::TimeoutMs))
    {
        adjusted[timeout] = ns.div_ceil(NS_PER_MS);
    }
    adjusted
}

/// Returns the temporary signal mask that a call such as `ppoll` applies while it runs.
pub(crate) fn signal_mask_argument(nr: u32, args: &[u64; 6], memory: &impl Memory) -> Option<u64> {
    let word = |addr: u64| if addr == 0 { None } else { read_words::<1>(memory, addr).map(|[word]| word) };
    let pointer = |(arg, addr): (&Arg, &u64)| match arg {
        Arg::SignalMask => Some(*addr),
        Arg::SigsetPair => word(*addr),
        _ => None,
    };
    row(nr)?.args.iter().zip(args).find_map(pointer).and_then(word)
}

/// Reads the `N` 64-bit words that a pointer argument of a system call points to. Returns `None` on a fault.
pub(crate) fn read_words<const N: usize>(memory: &impl Memory, pointer: u64) -> Option<[u64; N]> {
    let mut raw = [[0; 8]; N];
    memory.read(RemoteAddr::new(pointer), raw.as_flattened_mut()).ok()?;
    Some(raw.map(u64::from_le_bytes))
}

/// Adds an output buffer of `bytes` as argument `arg` to a system call that the warden itself sends home. Home returns
/// its content on success.
pub(crate) fn with_output_buffer(request: Request, arg: u8, bytes: u32) -> Request {
    let (length, sent_when) = (OutputLength::Whole, OutputCondition::Success);
    let outputs = vec![OutputBuf { offset: 0, capacity: bytes, length, sent_when }];
    let fixups = vec![Fixup { place: PointerSite::Arg(arg), points_to: 0 }];
    Request { fixups, slot_bytes: bytes, outputs, ..request }
}

const NS_PER_MS: u64 = 1_000_000;
