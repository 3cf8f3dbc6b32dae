//! Parses the texts that releases send or store without a code. No other module decides by a message's words.
//!
//! These phrases are a part of the wire and storage formats, and never change.

use std::net::SocketAddr;

use derive_more::Display;
use serde::{Deserialize, Serialize};

use super::{Reason, ReasonCode};

/// Returns the code of a refusal or a failure from a release up to 0.3.0.
#[must_use]
pub fn code_of(text: &str) -> ReasonCode {
    if let Some(cause) = text.strip_prefix("it came home by itself ") {
        return cooldown_code(cause);
    }
    let phrases = [
        ("busy: another move is already migrating process", ReasonCode::Superseded),
        ("busy: moving", ReasonCode::Migrating),
        ("has not answered for", ReasonCode::SilentGuest),
        ("writable memory shared with a file", ReasonCode::SharedFile),
        ("it is a part of homing itself", ReasonCode::PartOfHoming),
        ("UDP ports", ReasonCode::UdpPorts),
    ];
    phrases
        .into_iter()
        .find(|(phrase, _)| text.contains(phrase))
        .map_or(ReasonCode::Unknown, |(_, code)| code)
}

/// Returns the code of a cooldown, from the cause that a release has recorded for it.
#[must_use]
pub fn cooldown_code(cause: &str) -> ReasonCode {
    let phrases = [
        " on shared memory",
        " not wholly in shared memory",
        "an access to shared memory",
        "code in shared memory",
        "in both private and shared memory",
        "shared memory that others use",
    ];
    let is_home_shared = phrases.iter().any(|phrase| cause.contains(phrase));
    if is_home_shared { ReasonCode::HomeSharedCooldown } else { ReasonCode::Cooldown }
}

/// Splits the note of a job's row from a release up to 0.3.0.
#[must_use]
pub fn parse_note(note: &str) -> Vec<Reason> {
    let code = |part: &str| match part {
        "held" => ReasonCode::Held,
        _ if part.ends_with(" task failed") || part.ends_with(" tasks failed") => ReasonCode::FailedTasks,
        _ => ReasonCode::Unknown,
    };
    note.split("; ").filter(|part| !part.is_empty()).map(|part| code(part).because(part)).collect()
}

/// Returns the cause of an automatic return, if an event of release 0.1a or 0.1b reports one.
#[must_use]
pub fn cause_of_return(event: &str) -> Option<&str> {
    Some(event.split_once("came home by itself, for ")?.1)
}

/// The words after which the replicated state says why a program has not started.
pub const NOT_STARTED: &str = "could not be started";

/// Removes why a program has not started from the stored result of a dependent job, which quotes that in parentheses.
#[must_use]
pub fn without_start_error(stored: &str) -> String {
    match stored.split_once(&format!("{NOT_STARTED}: ")) {
        Some((before, _)) => format!("{before}{NOT_STARTED}{}", ")".repeat(before.matches('(').count())),
        None => stored.to_owned(),
    }
}

/// Why an agent has closed its connection to another. QUIC carries it as text.
#[derive(Clone, Copy, Debug, Display, PartialEq, Eq)]
pub enum CloseReason {
    /// Both have dialled, and the other connection stays.
    #[display("there is another connection of this pair")]
    Duplicate,
    /// The receiver is no member any more.
    #[display("this node was removed from the cluster")]
    Removed,
    /// The receiver's certificate is from a CA that has been replaced.
    #[display("the certificate is one of a former authority")]
    ReplacedCa,
    /// The receiver's disk is a clone of that of the machine at this address.
    #[display("this is a copied disk: its node lives on another machine, at {_0}")]
    Cloned(SocketAddr),
}

impl CloseReason {
    /// Parses the text with which a connection was closed.
    #[must_use]
    pub fn parse(text: &str) -> Option<CloseReason> {
        let cloned = text.rsplit(' ').next().and_then(|addr| addr.parse().ok()).map(CloseReason::Cloned);
        let all = [CloseReason::Duplicate, CloseReason::Removed, CloseReason::ReplacedCa];
        all.into_iter().chain(cloned).find(|reason| reason.to_string() == text)
    }
}

/// Why another agent did not carry out a request. It is encoded as its text.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub enum PeerError {
    /// The home has no record of the attempt whose output was requested.
    #[error("{OUTPUT_GONE_MESSAGE}")]
    OutputGone,
    /// The task that was to be signalled has not started yet, or has just ended.
    #[error("{TASK_NOT_RUNNING_MESSAGE}")]
    TaskNotRunning,
    /// Any other error, as text that the requester displays without interpreting it.
    #[error("{0}")]
    Reported(String),
}

impl From<String> for PeerError {
    fn from(text: String) -> PeerError {
        match text.as_str() {
            OUTPUT_GONE_MESSAGE => PeerError::OutputGone,
            TASK_NOT_RUNNING_MESSAGE => PeerError::TaskNotRunning,
            _ => PeerError::Reported(text),
        }
    }
}

impl From<PeerError> for String {
    fn from(error: PeerError) -> String {
        error.to_string()
    }
}

const OUTPUT_GONE_MESSAGE: &str =
    "it was removed to make room for its owner's newer output, or is at an earlier home of the job";

const TASK_NOT_RUNNING_MESSAGE: &str = "the task is not running";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_refusals_of_releases_have_their_codes() {
        use ReasonCode::*;
        let cooldown =
            |cause| format!("it came home by itself 1 s ago, for {cause}; it can be moved again in 59 s");
        for (text, code) in [
            (
                "busy: another move is already migrating process 7 and the processes that share memory with it",
                Superseded,
            ),
            ("while inspecting the process: busy: moving", Migrating),
            ("its warden at n2 has not answered for 3 s; (check the wardens' UDP ports)", SilentGuest),
            ("7f00-7f10 /data/db-shm: writable memory shared with a file", SharedFile),
            ("it is a part of homing itself, which cannot be migrated", PartOfHoming),
            ("ana has 9 families that use this node's UDP ports", UdpPorts),
            (&cooldown("`rep movsb` on shared memory"), HomeSharedCooldown),
            (&cooldown("an AVX instruction on shared memory"), HomeSharedCooldown),
            (&cooldown("shared memory that others open"), Cooldown),
            (&cooldown("shmget"), Cooldown),
            ("some of its code in shared memory", Unknown),
        ] {
            assert_eq!(code_of(text), code, "{text}");
        }
    }

    #[test]
    fn the_close_reasons_of_releases_are_recognised() {
        let cloned = CloseReason::Cloned("[::1]:7".parse().unwrap());
        for (text, reason) in [
            ("there is another connection of this pair", Some(CloseReason::Duplicate)),
            ("this node was removed from the cluster", Some(CloseReason::Removed)),
            ("the certificate is one of a former authority", Some(CloseReason::ReplacedCa)),
            ("this is a copied disk: its node lives on another machine, at [::1]:7", Some(cloned)),
            ("no answer from [::1]:7", None),
        ] {
            assert_eq!(CloseReason::parse(text), reason);
        }
    }
}
