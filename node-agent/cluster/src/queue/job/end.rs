//! How an attempt of a task ended.

use std::fmt;

use machine::exit::JOB_LOST;
use machine::proc::mib;
use serde::{Deserialize, Serialize};

use super::reason_bytes_max;

/// How an attempt ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum End {
    /// It ended by itself.
    Exit(u8),
    /// A signal ended it.
    Signal(i32),
    /// Its time was over.
    TimeLimit,
    /// It could not be started: `homing run` would have ended with this status.
    NotStarted {
        /// 125, 126 or 127; see also [`End::out_of_memory`].
        code: u8,
        /// What `homing run` would have said.
        reason: String,
    },
    /// The user did not want it any more, or it could never start.
    Cancelled {
        /// Who cancelled it, or what it was waiting for in vain.
        reason: String,
    },
    /// Nobody knows how it ended.
    Lost {
        /// What became of its home.
        reason: String,
    },
}

impl End {
    /// Returns the end of an attempt that exceeded its memory limit.
    ///
    /// `End` is replicated and stored, so it cannot gain a variant. `NotStarted` is the one that carries a status and a
    /// reason and counts as a failure in every release.
    #[must_use]
    pub fn out_of_memory(used_bytes: u64, limit_bytes: u64) -> End {
        let reason = format!("out of memory: {} used, limit {}", mib(used_bytes), mib(limit_bytes));
        End::NotStarted { code: OUT_OF_MEMORY_CODE, reason }
    }

    /// The same with a reason that is short enough to be remembered for each of so many tasks.
    pub(in crate::queue) fn shortened(mut self, count: u32) -> End {
        if let End::NotStarted { reason, .. } | End::Cancelled { reason } | End::Lost { reason } = &mut self {
            let end = (0..=reason_bytes_max(count)).rev().find(|at| reason.is_char_boundary(*at));
            reason.truncate(end.unwrap_or(0));
        }
        self
    }

    /// True for status 0 alone.
    #[must_use]
    pub fn is_success(&self) -> bool {
        *self == End::Exit(0)
    }

    /// In one word.
    #[must_use]
    pub fn word(&self) -> &'static str {
        match self {
            End::Exit(0) => "done",
            End::Cancelled { .. } => "cancelled",
            End::Lost { .. } => "lost",
            _ => "failed",
        }
    }

    /// The exit status, as a shell has it.
    #[must_use]
    pub fn code(&self) -> u8 {
        match self {
            End::Exit(code) | End::NotStarted { code, .. } => *code,
            End::Signal(signal) => 128_u8.saturating_add(u8::try_from(*signal).unwrap_or(0)),
            End::TimeLimit => TIME_LIMIT_CODE,
            End::Cancelled { .. } => CANCELLED_CODE,
            End::Lost { .. } => u8::try_from(JOB_LOST).unwrap_or(1),
        }
    }
}

impl fmt::Display for End {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            End::Exit(code) => write!(f, "exit status {code}"),
            End::Signal(signal) => write!(f, "ended by signal {signal}"),
            End::TimeLimit => f.write_str("its time limit was over"),
            End::NotStarted { code: OUT_OF_MEMORY_CODE, reason } => f.write_str(reason),
            End::NotStarted { reason, .. } => write!(f, "could not be started: {reason}"),
            End::Cancelled { reason } | End::Lost { reason } => f.write_str(reason),
        }
    }
}

/// As of timeout(1).
pub const TIME_LIMIT_CODE: u8 = 124;

/// As a shell says it of a program that SIGTERM ended.
pub const CANCELLED_CODE: u8 = 143;

/// The status that a shell reports for a program killed by SIGKILL.
const OUT_OF_MEMORY_CODE: u8 = 137;
