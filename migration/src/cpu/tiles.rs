//! Permission for the AMX tile registers, which a process must request from the kernel before it uses them.
//!
//! The permission is kernel state of the process, stored neither in its memory nor in its registers. Without it, the
//! first tile instruction on the next node raises SIGILL. It is therefore read at each capture and requested again at
//! each restore, including at home, before any thread gets its registers or its alternate stack
//! (Documentation/arch/x86/xstate.rst).

use machine::sys::xcr0;

use crate::process::batch::SyscallBatch;

/// Returns the `arch_prctl` arguments that write the permitted components to `address`, or `None` if this machine has
/// no AMX.
pub(crate) fn amx_permission_args(address: u64) -> Option<[u64; 6]> {
    includes_amx(xcr0::enabled_xfeatures()).then_some([ARCH_GET_XCOMP_PERM, address, 0, 0, 0, 0])
}

/// Returns whether a set of XSAVE components includes the tile registers.
pub(crate) fn includes_amx(components: u64) -> bool {
    components & 1 << TILE_DATA_COMPONENT != 0
}

/// Adds the `arch_prctl` call that lets a process use the AMX tile registers, if this machine has AMX. A thread with
/// data in those registers is refused on a CPU without them anyway.
pub(crate) fn request_amx_permission(batch: &mut SyscallBatch) {
    if includes_amx(xcr0::enabled_xfeatures()) {
        let args = [ARCH_REQ_XCOMP_PERM, TILE_DATA_COMPONENT];
        batch.push_required("requesting permission to use the AMX registers", libc::SYS_arch_prctl, args);
    }
}

/// Number of the XSAVE component that holds the AMX tile registers: `XFEATURE_XTILEDATA`.
const TILE_DATA_COMPONENT: u64 = 18;

/// `ARCH_GET_XCOMP_PERM` and `ARCH_REQ_XCOMP_PERM`.
const ARCH_GET_XCOMP_PERM: u64 = 0x1022;
const ARCH_REQ_XCOMP_PERM: u64 = 0x1023;
