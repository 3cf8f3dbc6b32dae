//! CPU queries that need `unsafe` instructions.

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

#[target_feature(enable = "xsave")]
fn read_xcr0() -> u64 {
    // SAFETY: XCR0 exists on every CPU with XSAVE.
    unsafe { _xgetbv(0) }
}

const OSXSAVE: u32 = 1 << 27;
const X87_AND_SSE: u64 = 0b11;
