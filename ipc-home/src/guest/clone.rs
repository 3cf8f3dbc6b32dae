//! Decodes the arguments of `clone`, `clone3`, `fork` and `vfork`.

use machine::remote_addr::RemoteAddr;
use machine::sys::ptrace::Registers;

use super::low_u32;
use super::state::{NO_CHILD, PendingClone};
use crate::syscall::marshal::Memory;
use crate::syscall::vocabulary::CloneFlags;

/// Decodes any of the four calls into a common form, and also returns the child's exit signal.
pub(super) fn decode_clone(
    registers: &Registers,
    flags: CloneFlags,
    memory: &impl Memory,
) -> Result<(PendingClone, u32), i32> {
    let r = registers;
    let defaults = PendingClone {
        flags: 0,
        stack: 0,
        stack_size: 0,
        parent_tid: 0,
        child_tid: 0,
        tls: 0,
        registers: *r,
        pidfd: None,
        tid: NO_CHILD,
    };
    let (pending_clone, exit_signal) = match flags {
        CloneFlags::Fixed(flags) => {
            (PendingClone { flags: flags.unsigned_abs().into(), ..defaults }, libc::SIGCHLD.unsigned_abs())
        }
        CloneFlags::Argument => {
            let (stack, stack_size) = stack_below(r.rsi);
            let flags = r.rdi & !EXIT_SIGNAL_BITS;
            // clone(2) uses the same argument for the parent TID and the pidfd.
            let pidfd = (flags & CLONE_PIDFD != 0).then_some(RemoteAddr::new(r.rdx));
            let (child_tid, tls) = (r.r10, r.r8);
            let pending_clone = PendingClone {
                flags,
                stack,
                stack_size,
                parent_tid: r.rdx,
                child_tid,
                tls,
                pidfd,
                ..defaults
            };
            (pending_clone, low_u32(r.rdi & EXIT_SIGNAL_BITS))
        }
        CloneFlags::Structure => from_clone_args(r, memory, defaults)?,
    };
    let is_thread_with_pidfd = is_thread(pending_clone.flags) && pending_clone.pidfd.is_some();
    if pending_clone.flags & (NAMESPACES | CLONE_INTO_CGROUP) != 0 || is_thread_with_pidfd {
        return Err(libc::ENOSYS);
    }
    let flags = pending_clone.flags & !(CLONE_PIDFD | CLONE_DETACHED | CLONE_UNTRACED | CLONE_PTRACE);
    Ok((PendingClone { flags, ..pending_clone }, exit_signal))
}

/// Converts the top of a stack, which clone(2) takes, to the base and size that clone3(2) takes. clone3 rejects a base
/// of 0 with a size, so a top of 1 cannot be expressed and fails with EINVAL.
fn stack_below(top: u64) -> (u64, u64) {
    let size = if top == 0 { 0 } else { (top - 1).clamp(1, STACK_STEP) };
    (top - size, size)
}

fn from_clone_args(
    r: &Registers,
    memory: &impl Memory,
    defaults: PendingClone,
) -> Result<(PendingClone, u32), i32> {
    let mut raw = [0; 64];
    if r.rsi < raw.len() as u64 {
        return Err(libc::EINVAL);
    }
    memory.read(RemoteAddr::new(r.rdi), &mut raw).map_err(|_| libc::EFAULT)?;
    let mut words = [0u64; 8];
    for (word, bytes) in words.iter_mut().zip(raw.chunks_exact(8)) {
        let mut part = [0; 8];
        part.copy_from_slice(bytes);
        *word = u64::from_le_bytes(part);
    }
    let [flags, pidfd, child_tid, parent_tid, exit_signal, stack, stack_size, tls] = words;
    let pidfd = (flags & CLONE_PIDFD != 0).then_some(RemoteAddr::new(pidfd));
    let pending_clone =
        PendingClone { flags, stack, stack_size, parent_tid, child_tid, tls, pidfd, ..defaults };
    Ok((pending_clone, low_u32(exit_signal)))
}

pub(super) fn is_thread(flags: u64) -> bool {
    flags & CLONE_THREAD != 0
}

pub(super) const CLONE_VM: u64 = 0x100;
const CLONE_PIDFD: u64 = 0x1000;
const CLONE_PTRACE: u64 = 0x2000;
pub(super) const CLONE_VFORK: u64 = 0x4000;
pub(super) const CLONE_PARENT: u64 = 0x8000;
const CLONE_THREAD: u64 = 0x1_0000;
const CLONE_DETACHED: u64 = 0x40_0000;
const CLONE_UNTRACED: u64 = 0x80_0000;
const CLONE_INTO_CGROUP: u64 = 0x2_0000_0000;
/// All `CLONE_NEW*` flags.
const NAMESPACES: u64 = 0x7e02_0080;
const EXIT_SIGNAL_BITS: u64 = 0xff;
const STACK_STEP: u64 = 16;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stack_top_near_zero_does_not_underflow() {
        assert_eq!([0, 1, 2, 16, 17].map(stack_below), [(0, 0), (0, 1), (1, 1), (1, 15), (1, 16)]);
        assert_eq!(stack_below(0x7000), (0x6ff0, 16));
    }
}
