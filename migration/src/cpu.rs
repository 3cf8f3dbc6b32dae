//! Which processor features a body may have come to depend on, and how its registers fit another processor.

use std::arch::x86_64::{__cpuid, __cpuid_count};
use std::fs::File;

use serde::{Deserialize, Serialize};

use crate::arrive::vessel::BuildError;
use crate::process::tracee::Stopped;
use crate::sys::processor;
use crate::travel::image::{FamilyImage, ThreadImage};

mod features;
mod frames;
mod level;
pub mod linker;
mod registers;
pub(crate) mod tiles;

pub(crate) use frames::interrupted;
pub use level::{Level, TUNABLES};
pub use registers::Unfit;
use registers::fitted;
pub(crate) use registers::without_xsave;

/// What a body needs from a processor, or what a processor has for bodies.
///
/// A program chooses its instructions once, at start (IFUNCs, JIT compilers), so a node must offer every feature
/// that programs can use at the node where the program started.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuNeeds {
    /// As `/proc/cpuinfo` names them, sorted. Older nodes tell all that it lists, with what only their kernels use.
    pub flags: Vec<String>,
    /// Size of the XSAVE area in bytes, as `PTRACE_GETREGSET(NT_X86_XSTATE)` returns it. For older nodes, which cannot take
    /// larger ones than their own.
    pub xsave_bytes: u32,
    /// State components enabled by the kernel (XCR0).
    pub xfeatures: u64,
}

impl CpuNeeds {
    /// What user programs can use here.
    #[must_use]
    pub fn of_this_machine() -> CpuNeeds {
        let xfeatures = processor::enabled_components();
        CpuNeeds { flags: features::offered(xfeatures), xsave_bytes: area_bytes(), xfeatures }
    }

    /// Without features that the kernel here does not list in `/proc/cpuinfo`, which is all that older nodes know.
    #[must_use]
    pub fn as_listed(mut self) -> CpuNeeds {
        let listed = features::listed();
        self.flags.retain(|flag| listed.contains(flag));
        self
    }

    /// The features in `needs` that are not here, without those that programs do not use.
    #[must_use]
    pub fn lacks(&self, needs: &CpuNeeds) -> Vec<String> {
        let is_missing = |flag: &&String| features::is_for_programs(flag) && !self.flags.contains(flag);
        needs.flags.iter().filter(is_missing).cloned().collect()
    }

    /// The state components in `needs` that are not here, as bits of XCR0.
    #[must_use]
    pub fn lacks_state(&self, needs: &CpuNeeds) -> u64 {
        needs.xfeatures & registers::ALL & !self.xfeatures
    }
}

/// Gives a stopped thread registers that may come from another processor.
///
/// # Errors
/// When it dies, or has something in registers that are not here.
pub(crate) fn give_registers(task: &Stopped, thread: &ThreadImage, memory: &File) -> Result<(), BuildError> {
    let own = task.xstate()?;
    let fitted = fitted(&thread.xstate, &own)?;
    if fitted != thread.xstate {
        frames::fit(memory, thread.registers.rsp, &own)?;
    }
    Ok(task.set_xstate(&fitted)?)
}

/// Features of a processor in few words, the best known first.
#[must_use]
pub fn in_short(flags: &[String]) -> String {
    features::in_short(flags)
}

/// State components in words, by their bits in XCR0.
#[must_use]
pub fn state_names(components: u64) -> String {
    registers::names(components).join(", ")
}

/// Whether a family can go on with the processor of this machine.
///
/// # Errors
/// When a thread has something in registers that it does not have.
pub fn check_registers(family: &FamilyImage) -> Result<(), Unfit> {
    let own = registers::area(area_bytes() as usize, processor::enabled_components(), 0);
    let mut threads = family.processes.iter().flat_map(|process| &process.threads);
    threads.try_for_each(|thread| fitted(&thread.xstate, &own).map(drop))
}

/// Bytes of an XSAVE area with all that is enabled here.
fn area_bytes() -> u32 {
    let has_leaf = __cpuid(0).eax >= XSAVE_LEAF;
    let bytes = if has_leaf { __cpuid_count(XSAVE_LEAF, 0).ebx } else { 0 };
    bytes.max(AREA_BYTES_MIN)
}

/// The leaf of `cpuid` that tells of state components.
const XSAVE_LEAF: u32 = 0xd;

/// With the registers that every processor has.
const AREA_BYTES_MIN: u32 = 576;
