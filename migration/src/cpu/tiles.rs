//! The tile registers of AMX, which a process may use only after it has asked the kernel for them.
//!
//! The permission belongs to the process, and is neither in its memory nor in its registers: without it the first tile instruction
//! at the next node raises SIGILL. So it is read at each capture and asked for again at each arrival, home included, before any
//! thread gets its registers or its alternate stack (Documentation/arch/x86/xstate.rst).

use crate::process::batch::Batch;
use crate::sys::processor;

/// The arguments of `arch_prctl` that write the permitted components to `at`; `None` where no process can have tiles.
pub(crate) fn question(at: u64) -> Option<[u64; 6]> {
    are_among(processor::enabled_components()).then_some([GET_PERMISSION, at, 0, 0, 0, 0])
}

/// Whether a set of XSAVE components has them.
pub(crate) fn are_among(components: u64) -> bool {
    components & 1 << COMPONENT != 0
}

/// Asks for them, where there are any. A thread that has something in them is not let onto another processor.
pub(crate) fn request(batch: &mut Batch) {
    if are_among(processor::enabled_components()) {
        batch.must(
            "asking for the registers of AMX",
            libc::SYS_arch_prctl,
            [REQUEST_PERMISSION, COMPONENT, 0, 0, 0, 0],
        );
    }
}

/// `XFEATURE_XTILEDATA`.
const COMPONENT: u64 = 18;

/// `ARCH_GET_XCOMP_PERM` and `ARCH_REQ_XCOMP_PERM`.
const GET_PERMISSION: u64 = 0x1022;
const REQUEST_PERMISSION: u64 = 0x1023;
