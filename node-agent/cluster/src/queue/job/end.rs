//! The result of an attempt of a task.

use std::fmt;

use machine::exit::JOB_LOST_STATUS;
use machine::reason::released::{NOT_STARTED, without_start_error};
use machine::units::format_mib;
use serde::{Deserialize, Serialize};

use super::end_reason_bytes_max;

/// The way in which an attempt ended.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttemptEnd {
    /// The program exited with this code.
    Exit(u8),
    /// The program was killed by this signal.
    Signal(i32),
    /// The attempt exceeded its time limit.
    TimeLimit,
    /// The program could not be started.
    NotStarted {
        /// The status that `homing run` would have returned: 125, 126 or 127. See also [`AttemptEnd::out_of_memory`].
        code: u8,
        /// The error that `homing run` would have printed.
        reason: String,
    },
    /// The user cancelled the task, or it could never start.
    Cancelled {
        /// Why the task was cancelled: the user who did it, or the dependency that failed.
        reason: String,
    },
    /// The result of the attempt is unknown.
    Lost {
        /// Why the attempt was lost: what happened to its home or guest.
        reason: String,
    },
}

impl AttemptEnd {
    /// Returns the result of an attempt that exceeded its memory limit.
    ///
    /// Storage format 1 has no variant for it. `NotStarted` is the one that carries a status
    /// and a reason and counts as a failure in every release.
    #[must_use]
    pub fn out_of_memory(used_bytes: u64, limit_bytes: u64) -> AttemptEnd {
        // Whole MiB would misstate a limit such as `100K`.
        let (used, limit) = if limit_bytes < 1 << 30 && !limit_bytes.is_multiple_of(1 << 20) {
            (format!("{} KiB", used_bytes.div_ceil(1024)), format!("{} KiB", limit_bytes / 1024))
        } else {
            (format_mib(used_bytes), format_mib(limit_bytes))
        };
        let reason = format!("out of memory: {used} used, limit {limit}");
        AttemptEnd::NotStarted { code: OOM_EXIT_CODE, reason }
    }

    /// Truncates the text that says why the attempt ended to the length allowed in a job with `count` tasks.
    pub(in crate::queue) fn with_truncated_reason(mut self, count: u32) -> AttemptEnd {
        if let AttemptEnd::NotStarted { reason, .. }
        | AttemptEnd::Cancelled { reason }
        | AttemptEnd::Lost { reason } = &mut self
        {
            reason.truncate(reason.floor_char_boundary(end_reason_bytes_max(count)));
        }
        self
    }

    /// Returns whether the attempt has exceeded its memory limit.
    #[must_use]
    pub fn is_out_of_memory(&self) -> bool {
        matches!(self, AttemptEnd::NotStarted { code: OOM_EXIT_CODE, .. })
    }

    /// Returns whether the program exited with status 0.
    #[must_use]
    pub fn is_success(&self) -> bool {
        *self == AttemptEnd::Exit(0)
    }

    /// Describes the result. Why a program could not be started names its files, so that is left out unless
    /// `may_read_command` is set.
    #[must_use]
    pub fn describe(&self, may_read_command: bool) -> String {
        match self {
            AttemptEnd::TimeLimit => "it exceeded its time limit".to_owned(),
            _ if may_read_command || self.is_out_of_memory() => self.to_string(),
            AttemptEnd::NotStarted { .. } => NOT_STARTED.to_owned(),
            _ => without_start_error(&self.to_string()),
        }
    }

    /// Returns the one-word name of the result.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            AttemptEnd::Exit(0) => "done",
            AttemptEnd::Cancelled { .. } => "cancelled",
            AttemptEnd::Lost { .. } => "lost",
            _ => "failed",
        }
    }

    /// Returns why the attempt ended, as a keyword for programs to read.
    #[must_use]
    pub fn cause(&self) -> &'static str {
        match self {
            AttemptEnd::Exit(_) => "exit",
            AttemptEnd::Signal(_) => "signal",
            AttemptEnd::TimeLimit => "time_limit",
            AttemptEnd::NotStarted { code: OOM_EXIT_CODE, .. } => "out_of_memory",
            AttemptEnd::NotStarted { .. } => "not_started",
            AttemptEnd::Cancelled { .. } => "cancelled",
            AttemptEnd::Lost { .. } => "lost",
        }
    }

    /// Returns the exit status as a shell would report it.
    #[must_use]
    pub fn exit_code(&self) -> u8 {
        match self {
            AttemptEnd::Exit(code) | AttemptEnd::NotStarted { code, .. } => *code,
            AttemptEnd::Signal(signal) => 128_u8.saturating_add(u8::try_from(*signal).unwrap_or(0)),
            AttemptEnd::TimeLimit => TIME_LIMIT_EXIT_CODE,
            AttemptEnd::Cancelled { .. } => CANCELLED_EXIT_CODE,
            AttemptEnd::Lost { .. } => u8::try_from(JOB_LOST_STATUS).unwrap_or(1),
        }
    }
}

/// This text is stored in the replicated state when a failed job cancels its dependents, so it must not change.
impl fmt::Display for AttemptEnd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AttemptEnd::Exit(code) => write!(f, "exit status {code}"),
            AttemptEnd::Signal(signal) => write!(f, "ended by signal {signal}"),
            AttemptEnd::TimeLimit => f.write_str("its time limit was over"),
            AttemptEnd::NotStarted { code: OOM_EXIT_CODE, reason } => f.write_str(reason),
            AttemptEnd::NotStarted { reason, .. } => write!(f, "{NOT_STARTED}: {reason}"),
            AttemptEnd::Cancelled { reason } | AttemptEnd::Lost { reason } => f.write_str(reason),
        }
    }
}

/// Exit status for an exceeded time limit, the same as that of timeout(1).
pub const TIME_LIMIT_EXIT_CODE: u8 = 124;

/// Exit status of a cancelled task: what a shell reports for a program killed by SIGTERM.
pub const CANCELLED_EXIT_CODE: u8 = 143;

/// The status that a shell reports for a program killed by SIGKILL.
const OOM_EXIT_CODE: u8 = 137;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_those_who_may_read_the_command_see_why_it_did_not_start() {
        let end = AttemptEnd::NotStarted { code: 127, reason: "cannot run /home/ana/offer".into() };
        assert_eq!(end.describe(true), "could not be started: cannot run /home/ana/offer");
        assert_eq!(end.describe(false), "could not be started");
        let dependent = AttemptEnd::Cancelled { reason: format!("job 1 has failed ({end})") };
        assert_eq!(dependent.describe(false), "job 1 has failed (could not be started)");
        assert!(AttemptEnd::out_of_memory(2 << 20, 1 << 20).describe(false).starts_with("out of memory"));
    }

    #[test]
    fn a_small_limit_is_stated_in_kib() {
        let end = AttemptEnd::out_of_memory(300 << 10, 100 << 10);
        assert_eq!(end.to_string(), "out of memory: 300 KiB used, limit 100 KiB");
        assert_eq!(end.cause(), "out_of_memory");
        assert_eq!(
            AttemptEnd::out_of_memory(3 << 20, 2 << 20).to_string(),
            "out of memory: 3 MiB used, limit 2 MiB"
        );
    }
}
