//! The CPU state that the kernel has enabled for programs.

use std::arch::x86_64::{__cpuid, _xgetbv};

/// Returns the state components that the kernel has enabled for programs (XCR0). Without XSAVE these are x87 and SSE.
#[must_use]
pub fn enabled_xfeatures() -> u64 {
    if __cpuid(1).ecx & OSXSAVE == 0 {
        return X87_AND_SSE;
    }
    // SAFETY: the kernel has enabled XSAVE, so `xgetbv` is available.
    unsafe { read_xcr0() }
}

/// Returns whether the kernel lets programs use the instructions that read and write the FS and GS base.
#[must_use]
pub fn is_fsgsbase_enabled() -> bool {
    // SAFETY: the function takes no pointer.
    unsafe { libc::getauxval(libc::AT_HWCAP2) & HWCAP2_FSGSBASE != 0 }
}

#[target_feature(enable = "xsave")]
fn read_xcr0() -> u64 {
    // SAFETY: XCR0 exists on every CPU with XSAVE.
    unsafe { _xgetbv(0) }
}

const HWCAP2_FSGSBASE: u64 = 1 << 1;
const OSXSAVE: u32 = 1 << 27;
const X87_AND_SSE: u64 = 0b11;
