//! Whether a node takes a body: asked before anything is frozen.

use machine::exit::ExitCode;
use machine::proc::mib;
use migration::cpu::{self, CpuNeeds, Level};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use transport::text::Text;
use wardens::control::Needs;

use crate::api::Reason;

/// What a node has for bodies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capacity {
    /// Its processor.
    pub cpu: CpuNeeds,
    /// Memory that programs could still get, in bytes.
    pub memory_free_bytes: u64,
    /// Families that it holds already.
    pub families: usize,
    /// Whether it takes processes of uid 0.
    pub allow_root: bool,
}

/// What a node keeps back from guests, as its agent was told.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reserve {
    /// Processor features that it does not offer, as in `/proc/cpuinfo`.
    pub cpu_flags: Vec<String>,
    /// What bodies may have in all, in bytes; without it, all that is free.
    pub guest_memory_bytes: Option<u64>,
}

impl Reserve {
    /// What is left of `all` for one more body where bodies have `guests_bytes` already.
    #[must_use]
    pub fn offered(&self, mut all: Capacity, guests_bytes: u64) -> Capacity {
        all.cpu.flags.retain(|flag| !self.cpu_flags.contains(flag));
        if let Some(limit_bytes) = self.guest_memory_bytes {
            let left_bytes = limit_bytes.saturating_sub(guests_bytes);
            // What a body needs besides its own memory is not a guest's.
            let offered_bytes = left_bytes.saturating_add(MEMORY_SPARE_BYTES);
            all.memory_free_bytes = all.memory_free_bytes.min(offered_bytes);
        }
        all
    }

    /// What one family may take at most of a machine with so much memory: all that guests may have, or as much as leaves
    /// the machine's own programs something.
    #[must_use]
    pub fn family_bytes(&self, machine_bytes: u64) -> u64 {
        let of_guests = self.guest_memory_bytes.map(|bytes| bytes.saturating_add(MEMORY_SPARE_BYTES));
        of_guests.unwrap_or(machine_bytes / 10 * 9)
    }
}

/// Compares what a body needs with what a node has; empty if the node takes it.
#[must_use]
pub fn check(needs: &Needs, capacity: &Capacity) -> Vec<Refusal> {
    let mut refusals = Vec::new();
    if needs.uid == 0 && !capacity.allow_root {
        refusals.push(Refusal::Root);
    }
    let missing = capacity.cpu.lacks(&needs.cpu);
    let components = capacity.cpu.lacks_state(&needs.cpu);
    if !missing.is_empty() {
        refusals.push(Refusal::CpuFlags { missing });
    } else if components != 0 {
        refusals.push(Refusal::CpuState { components });
    }
    let needs_bytes = needs.memory_bytes.saturating_add(MEMORY_SPARE_BYTES);
    if capacity.memory_free_bytes < needs_bytes {
        refusals.push(Refusal::Memory { needs_bytes, free_bytes: capacity.memory_free_bytes });
    }
    if capacity.families >= FAMILIES_MAX {
        refusals.push(Refusal::Families);
    }
    if needs.threads > THREADS_MAX {
        refusals.push(Refusal::Threads { threads: needs.threads });
    }
    refusals
}

/// Why a node does not take a body.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum Refusal {
    /// Only its home may offer a process.
    #[error("the offer does not come from the home of the process")]
    NotHome,
    /// The process belongs to uid 0.
    #[error("it takes no processes of uid 0")]
    Root,
    /// Instructions are missing.
    #[error("its processor lacks {}", cpu::in_short(missing))]
    CpuFlags {
        /// As in `/proc/cpuinfo`.
        missing: Vec<String>,
    },
    /// Register state has no place.
    #[error("its processor lacks registers that the program may use: {}", cpu::state_names(*components))]
    CpuState {
        /// Bits of XCR0.
        components: u64,
    },
    /// Register state is too large for a node of an older version.
    #[error("its XSAVE area holds {has_bytes} bytes, the program's has {needs_bytes}")]
    CpuStateSize {
        /// Of the program.
        needs_bytes: u32,
        /// Of the node.
        has_bytes: u32,
    },
    /// Too little memory.
    #[error("it has {} free, the program needs {}", mib(*free_bytes), mib(*needs_bytes))]
    Memory {
        /// With something to spare.
        needs_bytes: u64,
        /// What is left.
        free_bytes: u64,
    },
    /// It is full.
    #[error("it holds {FAMILIES_MAX} families, its limit")]
    Families,
    /// The family is too large.
    #[error("the program has {threads} threads, more than the {THREADS_MAX} that may move")]
    Threads {
        /// The number of its threads.
        threads: u32,
    },
    /// It does not answer.
    #[error("it does not answer: {reason}")]
    Unreachable {
        /// What came of asking it.
        reason: Text,
    },
    /// It speaks another version.
    #[error("it speaks another version: {reason}")]
    Version {
        /// Which, and which is ours.
        reason: Text,
    },
    /// Its warden did not start.
    #[error("its warden did not start: {reason}")]
    Warden {
        /// What the warden said, or what came of starting it.
        reason: Text,
    },
    /// The cluster or its owner wants it empty.
    #[error("it is to be empty")]
    Closed,
    /// An ID is too high. Home finds this and the next two by the node's [limits](super::limits); no node sends them.
    #[error("its kernel.pid_max is {pid_max}, and the program has the process or thread ID {id}")]
    PidMax {
        /// The highest of the family.
        id: u32,
        /// The node's `kernel.pid_max`.
        pid_max: u32,
    },
    /// Its kernel is older than the program's C library expects.
    #[error("its kernel takes rseq areas of 32 bytes only, and the program's has {bytes}")]
    Rseq {
        /// The size of the program's rseq area.
        bytes: u32,
    },
    /// The node's version takes an image only as one message.
    #[error("its version of homing cannot take {threads} threads")]
    ImageSize {
        /// The number of threads in the family.
        threads: u32,
    },
}

impl Refusal {
    /// How a `move` ends that this refuses.
    #[must_use]
    pub fn code(&self) -> ExitCode {
        match self {
            Refusal::Root => ExitCode::NotAllowed,
            Refusal::Version { .. } => ExitCode::Version,
            Refusal::Warden { .. } => ExitCode::Failed,
            _ => ExitCode::Refused,
        }
    }

    /// With what would change it.
    #[must_use]
    pub fn reason(&self) -> Reason {
        let fix = match self {
            Refusal::Root => Some("start its agent with --allow-root, or run the program as another user"),
            Refusal::CpuFlags { missing } => Some(other_processor(missing)),
            Refusal::CpuState { .. } | Refusal::CpuStateSize { .. } => Some(other_processor(&[])),
            Refusal::Memory { .. } | Refusal::Families => Some("free something there or choose another node"),
            Refusal::NotHome | Refusal::Threads { .. } => None,
            Refusal::Unreachable { .. } => Some("see whether its agent runs: homing nodes"),
            Refusal::Version { .. } => Some("install the same version on both nodes"),
            Refusal::Warden { .. } => Some("run `homing doctor` there"),
            Refusal::PidMax { .. } => Some("run there: sysctl -w kernel.pid_max=4194304"),
            Refusal::Rseq { .. } => Some(
                "choose a node with Linux 6.3 or newer, or start the program with GLIBC_TUNABLES=glibc.pthread.rseq=0",
            ),
            Refusal::ImageSize { .. } => Some("upgrade homing there"),
            Refusal::Closed => Some("choose another node, or use it again: homing undrain"),
        };
        Reason { text: Text::from(self.to_string()).into(), fix: fix.map(Into::into) }
    }
}

/// What to do about features that a processor lacks.
fn other_processor(missing: &[String]) -> &'static str {
    let uses_none = |level: Level| !missing.iter().any(|flag| level.has(flag));
    match Level::ALL.into_iter().rev().find(|level| uses_none(*level)) {
        Some(Level::V3) => {
            "choose a node with the same or a newer processor, or start the program so that it does without: \
             homing run --cpu-baseline x86-64-v3"
        }
        Some(Level::V2) => {
            "choose a node with the same or a newer processor, or start the program so that it does without: \
             homing run --cpu-baseline x86-64-v2"
        }
        None => "choose a node with the same or a newer processor",
    }
}

/// What must stay free besides the body: its warden, its page tables and what the node itself needs.
pub const MEMORY_SPARE_BYTES: u64 = 64 << 20;

/// Families that a node holds at most.
pub const FAMILIES_MAX: usize = 1024;

/// Threads that a family may have.
pub const THREADS_MAX: u32 = 4096;

#[cfg(test)]
mod tests;
