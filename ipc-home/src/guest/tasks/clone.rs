//! Decodes the arguments of `clone`, `clone3`, `fork` and `vfork`.

use std::ops::Range;

use machine::remote_addr::RemoteAddr;
use machine::sys::ptrace::Registers;
use syscalls::abi::low_u32;

use super::state::{NO_CHILD, PendingClone};
use crate::guest::calls::arguments::read_words;
use crate::syscall::marshal::Memory;
use crate::syscall::vocabulary::CloneFlags;

/// Decodes the arguments of `clone`, `clone3`, `fork` or `vfork` into a common form, and also returns the child's exit
/// signal. Fails with the errno for the program.
pub(crate) fn decode_clone(
    registers: &Registers,
    flags: CloneFlags,
    memory: &impl Memory,
) -> Result<(PendingClone, u32), i32> {
    let [first, second, third, fourth, fifth, _] = registers.arguments();
    // The first fields of `struct clone_args`.
    let [flags, pidfd, child_tid, parent_tid, exit_signal, stack, stack_size, tls] = match flags {
        CloneFlags::Fixed(flags) => {
            [flags.unsigned_abs().into(), 0, 0, 0, libc::SIGCHLD.unsigned_abs().into(), 0, 0, 0]
        }
        CloneFlags::InFirstArg => {
            let (flags, exit_signal) = (first & !EXIT_SIGNAL_BITS, first & EXIT_SIGNAL_BITS);
            let (stack, stack_size) = stack_base_and_size(second);
            // clone(2) uses the same argument for the parent TID and the pidfd.
            [flags, third, fourth, third, exit_signal, stack, stack_size, fifth]
        }
        CloneFlags::InCloneArgs if second < CLONE_ARGS_BYTES_MIN => return Err(libc::EINVAL),
        CloneFlags::InCloneArgs => read_words(memory, first).ok_or(libc::EFAULT)?,
    };
    let pidfd = (flags & CLONE_PIDFD != 0).then_some(RemoteAddr::new(pidfd));
    if flags & (NAMESPACE_FLAGS | CLONE_INTO_CGROUP) != 0 || is_thread(flags) && pidfd.is_some() {
        return Err(libc::ENOSYS);
    }
    let flags = flags & !(CLONE_PIDFD | CLONE_DETACHED | CLONE_UNTRACED | CLONE_PTRACE);
    let (registers, tid) = (*registers, NO_CHILD);
    let decoded =
        PendingClone { flags, stack, stack_size, parent_tid, child_tid, tls, registers, pidfd, tid };
    Ok((decoded, low_u32(exit_signal)))
}

/// Converts the top of a stack, which clone(2) takes, to the base and size that clone3(2) takes. clone3 rejects a base
/// of 0 with a size, so a top of 1 cannot be expressed and fails with EINVAL.
fn stack_base_and_size(top: u64) -> (u64, u64) {
    let size = if top == 0 { 0 } else { (top - 1).clamp(1, NOMINAL_STACK_BYTES) };
    (top - size, size)
}

/// Returns the memory that the kernel uses for a new thread or process: its IDs, its TLS and its stack.
pub(crate) fn accessed_ranges(clone: &PendingClone) -> impl Iterator<Item = Range<u64>> {
    let if_set = |flags: i32, address: u64| {
        (clone.flags & u64::from(flags.unsigned_abs()) != 0).then_some((address, 4))
    };
    let objects = [
        if_set(libc::CLONE_PARENT_SETTID, clone.parent_tid),
        if_set(libc::CLONE_CHILD_SETTID | libc::CLONE_CHILD_CLEARTID, clone.child_tid),
        if_set(libc::CLONE_SETTLS, clone.tls),
        clone.pidfd.map(|address| (address.get(), 4)),
        Some((clone.stack, clone.stack_size)),
    ];
    objects.into_iter().flatten().map(|(address, bytes)| address..address.saturating_add(bytes))
}

pub(crate) fn is_thread(flags: u64) -> bool {
    flags & CLONE_THREAD != 0
}

pub(crate) const CLONE_VM: u64 = 0x100;
const CLONE_PIDFD: u64 = 0x1000;
const CLONE_PTRACE: u64 = 0x2000;
pub(crate) const CLONE_VFORK: u64 = 0x4000;
pub(crate) const CLONE_PARENT: u64 = 0x8000;
const CLONE_THREAD: u64 = 0x1_0000;
const CLONE_DETACHED: u64 = 0x40_0000;
const CLONE_UNTRACED: u64 = 0x80_0000;
const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;
/// All `CLONE_NEW*` flags.
const NAMESPACE_FLAGS: u64 = 0x7e02_0080;
const EXIT_SIGNAL_BITS: u64 = 0xff;
/// The stack size that is passed to clone3(2) for a clone(2). The kernel uses only the sum of base and size.
const NOMINAL_STACK_BYTES: u64 = 16;
/// The kernel's `CLONE_ARGS_SIZE_VER0`.
const CLONE_ARGS_BYTES_MIN: u64 = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stack_top_near_zero_does_not_underflow() {
        assert_eq!([0, 1, 2, 16, 17].map(stack_base_and_size), [(0, 0), (0, 1), (1, 1), (1, 15), (1, 16)]);
        assert_eq!(stack_base_and_size(0x7000), (0x6ff0, 16));
    }
}
