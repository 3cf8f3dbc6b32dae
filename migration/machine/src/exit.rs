//! Exit codes and error reports of the `homing` command.

use std::fmt;

use serde::{Deserialize, Serialize};
use transport::text;
use transport::wire::added;

use crate::reason::{Reason, ReasonCode};

/// The exit codes of `homing` itself. A program started by `run` replaces `homing`, so its own exit code is never
/// translated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum ExitCode {
    /// The command succeeded.
    Done = 0,
    /// The command failed; the reason is on standard error.
    Failed = 1,
    /// The command line is invalid.
    Usage = 2,
    /// The process or node does not exist.
    NotFound = 3,
    /// Permission was denied.
    NotAllowed = 4,
    /// The agent cannot be reached.
    NoAgent = 5,
    /// The process cannot migrate now; `homing why` explains the reason.
    Refused = 6,
    /// The operation was still in progress when `--timeout` expired, or this node cannot show a queued job yet.
    UnderWay = 7,
    /// The peer's version is too old or too new.
    Version = 8,
    /// `run` failed inside homing, before the program started.
    NotStarted = 125,
    /// `run` found the program but cannot execute it.
    NotExecutable = 126,
    /// `run` did not find the program.
    CommandNotFound = 127,
}

impl From<ExitCode> for std::process::ExitCode {
    fn from(code: ExitCode) -> Self {
        std::process::ExitCode::from(code as u8)
    }
}

/// A user-facing error: what failed and where, why, and what to do next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// Exit code of the command.
    pub code: ExitCode,
    /// Description of the operation that failed, and where.
    #[serde(serialize_with = "text::serialize_truncated")]
    pub what: String,
    /// The reasons, most important first.
    #[serde(serialize_with = "text::serialize_truncated_list")]
    pub why: Vec<String>,
    /// Advice for the user, if there is any.
    pub next: Option<String>,
    /// The code of the first reason, if its sender has given one.
    #[serde(default, with = "added")]
    pub stated_cause: ReasonCode,
}

impl Failure {
    /// Creates a failure with one reason.
    #[must_use]
    pub fn new(code: ExitCode, what: impl Into<String>, why: impl fmt::Display) -> Failure {
        Failure::with_reasons(code, what, [ReasonCode::Other.because(why.to_string())])
    }

    /// Creates a failure with any number of reasons that have no codes.
    #[must_use]
    pub fn with_texts(code: ExitCode, what: impl Into<String>, why: Vec<String>) -> Failure {
        Failure { code, what: what.into(), why, next: None, stated_cause: ReasonCode::Other }
    }

    /// Creates a failure with any number of reasons.
    #[must_use]
    pub fn with_reasons(
        code: ExitCode,
        what: impl Into<String>,
        why: impl IntoIterator<Item = Reason>,
    ) -> Failure {
        let mut why = why.into_iter().peekable();
        let stated_cause = why.peek().map_or(ReasonCode::Other, |reason| reason.code);
        Failure { stated_cause, ..Failure::with_texts(code, what, why.map(String::from).collect()) }
    }

    /// Returns the first reason.
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        self.why.first().map(|text| self.stated_cause.or_released(text).because(text))
    }

    /// Returns whether the first reason is of this kind.
    #[must_use]
    pub fn is_because(&self, code: ReasonCode) -> bool {
        self.reason().is_some_and(|reason| reason.code == code)
    }

    /// Creates a failure whose reason is an error with its chain of causes.
    #[must_use]
    pub fn from_error(code: ExitCode, what: impl Into<String>, error: &dyn std::error::Error) -> Failure {
        Failure::new(code, what, error_chain(error))
    }

    /// Adds advice on what to do next.
    #[must_use]
    pub fn with_advice(mut self, next: impl Into<String>) -> Failure {
        self.next = Some(next.into());
        self
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.what)?;
        match self.why.as_slice() {
            [] => {}
            [only] => write!(f, ": {only}")?,
            several => several.iter().try_for_each(|reason| write!(f, "\n  - {reason}"))?,
        }
        self.next.iter().try_for_each(|next| write!(f, "\n  next: {next}"))
    }
}

impl std::error::Error for Failure {}

/// Formats an error and its causes on one line, omitting causes that the preceding text already contains.
#[must_use]
pub fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |&cause| cause.source()).map(ToString::to_string) {
        if !text.contains(&cause) {
            text = format!("{text}: {cause}");
        }
    }
    text
}

/// Exit status of a job whose body was lost with its node or warden: `EX_TEMPFAIL` from sysexits.h, meaning "try
/// again".
pub const JOB_LOST_STATUS: i32 = 75;

/// Converts the error of a `Result` into a [`Failure`].
pub trait OrFail<T> {
    /// Converts an error into a failure with exit code 1.
    ///
    /// # Errors
    /// `what` names the operation that failed, and the error with its causes is the reason.
    fn or_fail(self, what: impl Into<String>) -> Result<T, Failure>;
}

impl<T, E: std::error::Error> OrFail<T> for Result<T, E> {
    fn or_fail(self, what: impl Into<String>) -> Result<T, Failure> {
        self.map_err(|error| Failure::from_error(ExitCode::Failed, what, &error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_match_the_manual() {
        for (code, number) in [
            (ExitCode::Done, 0),
            (ExitCode::Failed, 1),
            (ExitCode::Usage, 2),
            (ExitCode::NotFound, 3),
            (ExitCode::NotAllowed, 4),
            (ExitCode::NoAgent, 5),
            (ExitCode::Refused, 6),
            (ExitCode::UnderWay, 7),
            (ExitCode::Version, 8),
            (ExitCode::NotStarted, 125),
            (ExitCode::NotExecutable, 126),
            (ExitCode::CommandNotFound, 127),
        ] {
            assert_eq!(code as u8, number, "{code:?}");
        }
    }

    #[test]
    fn a_failure_prints_its_reasons_and_advice() {
        let one = Failure::new(ExitCode::NotFound, "cannot move 7", "alpha has no process 7")
            .with_advice("homing ps");
        assert_eq!(one.to_string(), "cannot move 7: alpha has no process 7\n  next: homing ps");
        let two = Failure { why: vec!["a".into(), "b".into()], ..one };
        assert_eq!(two.to_string(), "cannot move 7\n  - a\n  - b\n  next: homing ps");
    }
}
