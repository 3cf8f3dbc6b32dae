//! CPU compatibility: the features that a body may depend on, and the conversion of its registers for another CPU.

use std::arch::x86_64::{__cpuid, __cpuid_count};
use std::fs::File;

use machine::sys::xcr0;
use serde::{Deserialize, Serialize};

use crate::arrive::stub::BuildError;
use crate::process::tracee::Stopped;
use crate::travel::image::{FamilyImage, ThreadImage};

mod features;
mod frames;
mod level;
pub mod linker;
mod registers;
pub(crate) mod tiles;

pub use features::{feature_bits, summarize_features};
pub use frames::resume_addresses;
pub use level::{MicroarchLevel, TUNABLES};
use registers::convert_xsave_area;
pub(crate) use registers::xsave_from_fxsave;
pub use registers::{UnsupportedRegisters, xfeature_names};

/// A set of CPU features: either those that a body requires or those that a node offers.
///
/// A program chooses its instructions once, at start (IFUNCs, JIT compilers), so a node must offer every feature
/// that programs can use at the node where the program started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuFeatures {
    /// Feature names as in `/proc/cpuinfo`, sorted.
    pub flags: Vec<String>,
    /// Size of the XSAVE area in bytes, as `PTRACE_GETREGSET(NT_X86_XSTATE)` returns it.
    pub xsave_bytes: u32,
    /// State components enabled by the kernel (XCR0).
    pub xfeatures: u64,
}

impl CpuFeatures {
    /// Returns the features that user programs can use on this machine.
    #[must_use]
    pub fn detect() -> CpuFeatures {
        let xfeatures = xcr0::enabled_xfeatures();
        let flags = features::usable_features(xfeatures);
        CpuFeatures { flags, xsave_bytes: xsave_area_bytes(), xfeatures }
    }

    /// Removes the features that this kernel does not list in `/proc/cpuinfo`. Removes none if the file cannot be read.
    #[must_use]
    pub fn only_listed_in_cpuinfo(mut self) -> CpuFeatures {
        let listed = features::cpuinfo_flags();
        self.flags.retain(|flag| listed.is_empty() || listed.contains(flag));
        self
    }

    /// Returns the features in `needs` that this set lacks, ignoring those that user programs cannot use.
    #[must_use]
    pub fn missing_features(&self, needs: &CpuFeatures) -> Vec<String> {
        let is_missing = |flag: &&String| features::is_user_feature(flag) && !self.flags.contains(flag);
        needs.flags.iter().filter(is_missing).cloned().collect()
    }

    /// Returns the XSAVE state components in `needs` that this set lacks, as XCR0 bits.
    #[must_use]
    pub fn missing_xfeatures(&self, needs: &CpuFeatures) -> u64 {
        needs.xfeatures & registers::USER_COMPONENTS & !self.xfeatures
    }
}

/// Restores a stopped thread's extended registers, which may come from a different CPU model.
///
/// # Errors
/// Fails if the thread dies or has data in registers that this CPU lacks.
pub(crate) fn restore_xstate(task: &Stopped, thread: &ThreadImage, memory: &File) -> Result<(), BuildError> {
    let local_area = task.xstate()?;
    let converted = convert_xsave_area(&thread.xstate, &local_area)?;
    if converted != thread.xstate {
        frames::convert_signal_frames(memory, thread.registers.rsp, &local_area)?;
    }
    Ok(task.set_xstate(&converted)?)
}

/// Checks that the registers of all of a family's threads can be restored on this machine's CPU.
///
/// # Errors
/// Fails if a thread has data in registers that this CPU lacks.
pub fn check_registers(family: &FamilyImage) -> Result<(), UnsupportedRegisters> {
    let local_area = registers::new_xsave_area(xsave_area_bytes() as usize, xcr0::enabled_xfeatures(), 0);
    family.threads().try_for_each(|thread| convert_xsave_area(&thread.xstate, &local_area).map(drop))
}

/// Returns the size of an XSAVE area with all components that are enabled on this machine.
fn xsave_area_bytes() -> u32 {
    let has_leaf = __cpuid(0).eax >= XSAVE_LEAF;
    let bytes = if has_leaf { __cpuid_count(XSAVE_LEAF, 0).ebx } else { 0 };
    bytes.max(XSAVE_BYTES_MIN)
}

/// The `cpuid` leaf that describes XSAVE state components.
const XSAVE_LEAF: u32 = 0xd;

/// Size of the smallest XSAVE area, with only the registers that every CPU has.
const XSAVE_BYTES_MIN: u32 = 576;
