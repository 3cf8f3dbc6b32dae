//! The reasons why a node does not accept a family.

use machine::exit::ExitCode;
use machine::reason::ReasonCode;
use machine::units::format_mib;
use migration::cpu::{self, MicroarchLevel};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use transport::text::Text;

use crate::api::RefusalReason;

/// A reason why a node does not accept a family.
#[derive(Clone, Debug, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum Refusal {
    /// The offer came from a node other than the process's home, which alone may send one.
    #[error("the offer does not come from the home of the process")]
    NotHome,
    /// The process belongs to uid 0.
    #[error("the node accepts no processes of uid 0")]
    Root,
    /// The node's CPU lacks features that the program may use.
    #[error("the node's CPU lacks {}", cpu::summarize_features(missing))]
    CpuFlags {
        /// The missing features, named as in `/proc/cpuinfo`.
        missing: Vec<String>,
    },
    /// The node's CPU lacks XSAVE state components that the program may use.
    #[error("the node's CPU lacks registers that the program may use: {}", cpu::xfeature_names(*components))]
    CpuState {
        /// The missing components, as bits of XCR0.
        components: u64,
    },
    /// The program's XSAVE area is too large for a node that runs an older version.
    #[error("the node's XSAVE area holds {has_bytes} bytes, the program's has {needs_bytes}")]
    CpuStateSize {
        /// Size of the program's XSAVE area.
        needs_bytes: u32,
        /// Size of the node's XSAVE area.
        has_bytes: u32,
    },
    /// The node has too little free memory.
    #[error("the node has {} free, the program needs {}", format_mib(*free_bytes), format_mib(*needs_bytes))]
    Memory {
        /// Memory that the family needs, including overhead.
        needs_bytes: u64,
        /// Memory that the node has available.
        free_bytes: u64,
    },
    /// The node already hosts the maximum number of families.
    #[error("the node already hosts its maximum of {GUEST_FAMILIES_MAX} families")]
    Families,
    /// The family has too many threads.
    #[error("the program has {threads} threads, more than the {FAMILY_THREADS_MAX} that can migrate")]
    Threads {
        /// Number of threads in the family.
        threads: u32,
    },
    /// The node is unreachable.
    #[error("the node does not answer: {reason}")]
    Unreachable {
        /// Why the request to the node failed.
        reason: Text,
    },
    /// The node uses an incompatible protocol version.
    #[error("the node uses an incompatible protocol version: {reason}")]
    Version {
        /// Description of both nodes' versions.
        reason: Text,
    },
    /// The node could not start a guest warden.
    #[error("the node's guest warden did not start: {reason}")]
    Warden {
        /// The warden's error message, or the error from starting it.
        reason: Text,
        /// The kind of that error.
        #[serde(default, with = "transport::wire::added")]
        code: ReasonCode,
    },
    /// The node is closed to guest processes, by the cluster or by its owner.
    #[error("the node is closed to guest processes")]
    Closed,
    /// A process or thread ID of the family is too high for the node's `kernel.pid_max`. Home derives this refusal and
    /// `Rseq` from the node's advertised limits; no node sends them.
    #[error("the node's kernel.pid_max is {pid_max}, and the program has the process or thread ID {id}")]
    PidMax {
        /// The highest process or thread ID in the family.
        id: u32,
        /// The node's `kernel.pid_max`.
        pid_max: u32,
    },
    /// The node's kernel is too old for the size of the program's restartable sequences (rseq) area.
    #[error("the node's kernel supports only rseq areas of 32 bytes, and the program's has {bytes}")]
    Rseq {
        /// The size of the program's rseq area.
        bytes: u32,
    },
}

impl Refusal {
    /// Returns the exit code of a `homing move` that is refused for this reason.
    #[must_use]
    pub fn exit_code(&self) -> ExitCode {
        match self {
            Refusal::Root => ExitCode::NotAllowed,
            Refusal::Version { .. } => ExitCode::Version,
            Refusal::Warden { .. } => ExitCode::Failed,
            _ => ExitCode::Refused,
        }
    }

    /// Returns the kind of the refusal.
    #[must_use]
    pub fn code(&self) -> ReasonCode {
        match self {
            Refusal::NotHome => ReasonCode::Other,
            Refusal::Root => ReasonCode::Privileges,
            Refusal::CpuFlags { .. } | Refusal::CpuState { .. } | Refusal::CpuStateSize { .. } => {
                ReasonCode::Cpu
            }
            Refusal::Memory { .. } => ReasonCode::Memory,
            Refusal::Families => ReasonCode::Families,
            Refusal::Threads { .. } => ReasonCode::ProcessState,
            Refusal::Unreachable { .. } => ReasonCode::Unreachable,
            Refusal::Version { .. } => ReasonCode::Version,
            Refusal::Warden { reason, code } => code.or_released(reason),
            Refusal::Closed => ReasonCode::Closed,
            Refusal::PidMax { .. } | Refusal::Rseq { .. } => ReasonCode::Kernel,
        }
    }

    /// Returns the refusal as text, with a suggested fix.
    #[must_use]
    pub fn reason(&self) -> RefusalReason {
        let fix = match self {
            Refusal::Root => {
                Some("start that node's agent with --allow-root, or run the program as another user")
            }
            Refusal::CpuFlags { missing } => Some(cpu_features_fix(missing)),
            Refusal::CpuState { .. } | Refusal::CpuStateSize { .. } => Some(cpu_features_fix(&[])),
            Refusal::Memory { .. } | Refusal::Families => {
                Some("free resources on that node, or choose another node")
            }
            Refusal::NotHome | Refusal::Threads { .. } => None,
            Refusal::Unreachable { .. } => Some("check that the node's agent is running: homing nodes"),
            Refusal::Version { .. } => Some(
                "install the same version on both nodes; a program that left home before the upgrade must come home first, or finish if it is confined",
            ),
            Refusal::Warden { .. } if self.code() == ReasonCode::UdpPorts => Some(NO_UDP_PORTS_HINT),
            Refusal::Warden { .. } => Some("run `homing doctor` on that node"),
            Refusal::PidMax { .. } => Some("run on that node: sysctl -w kernel.pid_max=4194304"),
            Refusal::Rseq { .. } => Some(
                "choose a node with Linux 6.3 or newer, or start the program with GLIBC_TUNABLES=glibc.pthread.rseq=0",
            ),
            Refusal::Closed => Some("choose another node; `homing nodes` shows why this one is closed"),
        };
        RefusalReason::new(self.code().because(self.to_string()), fix)
    }
}

/// Returns the suggested fix for CPU features that a node lacks.
fn cpu_features_fix(missing: &[String]) -> &'static str {
    let uses_none = |level: MicroarchLevel| !missing.iter().any(|flag| level.includes(flag));
    match MicroarchLevel::ALL.into_iter().rev().find(|level| uses_none(*level)) {
        Some(MicroarchLevel::V3) => {
            "choose a node with the same or a newer CPU, or start the program without these features: \
             homing run --cpu-baseline x86-64-v3"
        }
        Some(MicroarchLevel::V2) => {
            "choose a node with the same or a newer CPU, or start the program without these features: \
             homing run --cpu-baseline x86-64-v2"
        }
        None => "choose a node with the same or a newer CPU",
    }
}

/// Maximum number of guest families per node.
pub const GUEST_FAMILIES_MAX: usize = 1024;

/// Maximum number of threads per family.
pub const FAMILY_THREADS_MAX: u32 = 4096;

/// Advice for a user whose families occupy as many of a node's UDP ports as one user may.
pub const NO_UDP_PORTS_HINT: &str =
    "wait until one of these families has exited, or give that node's agent a larger range with --ports";
