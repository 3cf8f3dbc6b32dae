//! Parsers for the values of flags and job files.

use std::convert::Infallible;
use std::str::FromStr;
use std::time::Duration;

use clap::ValueEnum;
use cluster::queue::{DEVICES_MAX, SignalTarget, SpecError};
use machine::clock::unix_ms;
use machine::config::{self, NodeNameError};
use migration::cpu::MicroarchLevel;

use crate::slurm;

mod amounts;
mod resources;

pub use amounts::{Limit, MemorySize, parse_byte_size, parse_duration, parse_limit, to_ms};
pub(crate) use amounts::{memory_warning, parse_duration_with_unit, time_limit_warning};
pub use resources::{parse_resource_offer, parse_resource_request};

/// Why a value on the command line or in a job file is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum ValueError {
    #[error(
        "`{0}` is not a valid time; use a form such as 500ms, 30s, 10m, 1h30m or 1:30:00, up to one year"
    )]
    Duration(String),
    #[error("`{0}` could mean seconds, or minutes as in Slurm; write {0}s or {0}m")]
    DurationWithoutUnit(String),
    #[error("`{0}` is not a valid size; use a form such as 512M, 2G or 1.5 GiB")]
    Size(String),
    #[error("the supported levels are {}", MicroarchLevel::ALL.map(MicroarchLevel::name).join(" and "))]
    CpuLevel,
    #[error("`{0}` is not a valid signal; use a name or number such as TERM, KILL, STOP, CONT, USR1 or 15")]
    Signal(String),
    #[error(
        "`{0}` is not a valid request; use NAME=COUNT, such as fpga=1, with a count of at most {DEVICES_MAX}"
    )]
    ResourceRequest(String),
    #[error(
        "`{0}` is not a valid resource; use a count of at most {DEVICES_MAX} or IDs: gpu=2 or 'gpu=[0,3]'"
    )]
    ResourceOffer(String),
    #[error(transparent)]
    Resource(#[from] SpecError),
    #[error(
        "`{0}` is not a valid start; use a delay such as 2h, or a local time such as 18:00 or 2027-03-01T18:00"
    )]
    Begin(String),
    #[error("`{0}` lacks the time before the limit; use a form such as USR1@2m")]
    EarlySignal(String),
    #[error("`{0}` is not a whole number of at most {1}")]
    Count(String, u64),
    #[error("the recipients must be shell, children or all")]
    Recipients,
    #[error("only Slurm's commands have this option")]
    OnlyForSlurm,
}

/// The processes of a task that get a signal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum Recipients {
    /// The job's own program, which is usually a shell
    #[default]
    Shell,
    /// All other processes
    Children,
    /// All processes
    All,
}

impl From<Recipients> for SignalTarget {
    fn from(recipients: Recipients) -> SignalTarget {
        match recipients {
            Recipients::Shell => SignalTarget::Shell,
            Recipients::Children => SignalTarget::Children,
            Recipients::All => SignalTarget::All,
        }
    }
}

pub(crate) fn parse_recipients(text: &str) -> Result<Recipients, ValueError> {
    Recipients::from_str(text, false).map_err(|_| ValueError::Recipients)
}

pub(crate) fn parse_at_most<T: FromStr + Ord + Into<u64>>(text: &str, max: T) -> Result<T, ValueError> {
    text.parse()
        .ok()
        .filter(|number| *number <= max)
        .ok_or_else(|| ValueError::Count(text.into(), max.into()))
}

/// Parses a delay or a local time into milliseconds since the Unix epoch.
pub(crate) fn parse_begin(text: &str) -> Result<u64, ValueError> {
    let now = unix_ms();
    let delay = || parse_duration(text).ok().filter(|_| text.ends_with(char::is_alphabetic));
    let begin = slurm::clock::parse(text, now, true).or_else(|| now.checked_add(to_ms(delay()?)));
    begin.ok_or_else(|| ValueError::Begin(text.to_owned()))
}

pub(crate) fn parse_early_signal(text: &str) -> Result<(i32, Duration), ValueError> {
    let (signal, before) = text.split_once('@').ok_or_else(|| ValueError::EarlySignal(text.to_owned()))?;
    let signal = slurm::values::parse_signal(signal).ok_or_else(|| ValueError::Signal(signal.to_owned()))?;
    Ok((signal, parse_duration(before)?))
}

/// Parses a node name. A host name is converted to the corresponding node name.
pub fn parse_node(text: &str) -> Result<String, Infallible> {
    let is_host = text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'));
    // Pass anything else through: the agent, which knows the nodes, reports the error.
    Ok(if is_host { config::node_name_from_host(text) } else { text.to_owned() })
}

/// Parses a node name or a host name, and rejects anything that does not give a valid node name.
pub fn parse_valid_node(text: &str) -> Result<String, NodeNameError> {
    let Ok(name) = parse_node(text);
    config::parse_node_name(&name)
}

/// Parses a job number or name.
pub fn parse_job(text: &str) -> Result<String, Infallible> {
    // Keep the underscore in a task ID such as `71_3`.
    let is_name = text.starts_with(|c: char| c.is_ascii_alphabetic());
    Ok(if is_name { normalize_job_name(text) } else { text.to_owned() })
}

/// Normalizes a job name. As in node names, `_` becomes `-`, because `_` separates the task index.
pub fn normalize_job_name(text: &str) -> String {
    text.replace('_', "-")
}

/// Parses an x86-64 microarchitecture level, such as `x86-64-v3` or `v3`.
pub fn parse_cpu_level(text: &str) -> Result<MicroarchLevel, ValueError> {
    let name = format!("x86-64-{}", text.trim_start_matches("x86-64-"));
    MicroarchLevel::ALL.into_iter().find(|level| level.name() == name).ok_or(ValueError::CpuLevel)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_names_are_converted_to_node_names() {
        for (text, name) in [("bravo", "bravo"), ("bravo.lab.example", "bravo"), ("home", "home"), ("", "")] {
            assert_eq!(parse_node(text).as_deref(), Ok(name));
        }
        assert!(parse_valid_node("a b").is_err() && parse_valid_node("home").is_err());
    }

    #[test]
    fn a_job_is_found_by_the_name_that_was_typed() {
        for (text, name) in [("my_job", "my-job"), ("render", "render"), ("71_3", "71_3"), ("71", "71")] {
            assert_eq!(parse_job(text).as_deref(), Ok(name));
        }
    }
}
