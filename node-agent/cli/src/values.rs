//! Parsers for command-line values.

use std::convert::Infallible;
use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use cluster::queue::limits::TASK_IDS;
use cluster::queue::{ArrayError, DEVICES_MAX, SpecError, TaskArray};
use machine::accounts::look_up_user_id;
use machine::config::{self, NodeNameError};
use machine::exit::{ExitCode, Failure};
use migration::cpu::MicroarchLevel;

mod amounts;
mod point_in_time;
mod resources;

pub(super) use amounts::{MemorySize, TimeLimit, parse_byte_size, parse_duration};
pub(super) use point_in_time::PointInTime;
pub(super) use resources::{parse_resource_offer, parse_resource_request};

/// Why a value on the command line or in a job file is invalid.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum ValueError {
    #[error("`{0}` is not a valid address; use a form such as 10.0.0.1, 10.0.0.1:7749 or [fd00::1]:7749")]
    Address(String),
    #[error(
        "other nodes cannot reach `{0}`; give a specific address of this machine and a non-zero UDP port"
    )]
    UnreachableAddress(String),
    #[error("`{0}` is not a number between {min} and {max}", min = CPU_COUNT_OR_SPEED_RANGE.start(), max = CPU_COUNT_OR_SPEED_RANGE.end())]
    CpuCountOrSpeed(String),
    #[error(
        "`{0}` is not a valid time; use a form such as 500ms, 30s, 10m, 1h30m or 1:30:00, up to one year"
    )]
    Duration(String),
    #[error("`{0}` could mean seconds, or minutes as in Slurm; write {0}s or {0}m")]
    DurationWithoutUnit(String),
    #[error("`{0}` is not a valid size; use a form such as 512M, 2G or 1.5 GiB")]
    Size(String),
    #[error("`{0}` is not a user on this machine")]
    User(String),
    #[error("the supported levels are {}", MicroarchLevel::ALL.map(MicroarchLevel::name).join(" and "))]
    CpuLevel,
    #[error("`{0}` is not a valid signal; use a name or number such as TERM, KILL, STOP, CONT, USR1 or 15")]
    Signal(String),
    #[error("`{0}` is not a valid job; a signal must come first")]
    MisplacedSignal(String),
    #[error("no job was given")]
    MissingJob,
    #[error("a mode must be three octal digits, such as 660")]
    FileMode,
    #[error("a string must not contain a NUL byte")]
    NulByte,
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
    #[error("`{0}` is not a valid cap; use an amount, `none` or `default`")]
    Cap(String),
    #[error(
        "`{0}` is not a valid start; use a delay such as 2h, or a local time such as 18:00 or 2027-03-01T18:00"
    )]
    Begin(String),
    #[error("`{0}` lacks the time before the limit; use a form such as USR1@2m")]
    EarlySignal(String),
}

/// Parses an address at which other nodes can reach this machine. The UDP port defaults to the agent's.
pub(super) fn parse_listen_address(text: &str) -> Result<SocketAddr, ValueError> {
    let addr = text.parse().or_else(|_| text.parse::<IpAddr>().map(|ip| (ip, config::AGENT_PORT).into()));
    let addr: SocketAddr = addr.map_err(|_| ValueError::Address(text.to_owned()))?;
    if addr.ip().is_unspecified() || addr.port() == 0 {
        return Err(ValueError::UnreachableAddress(text.to_owned()));
    }
    Ok(addr)
}

/// Parses a node name. A host name is converted to the corresponding node name.
pub(super) fn parse_node(text: &str) -> Result<String, Infallible> {
    let is_host = text.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'));
    // Pass anything else through: the agent, which knows the nodes, reports the error.
    Ok(if is_host { config::node_name_from_host(text) } else { text.to_owned() })
}

/// Parses a node name or a host name, and rejects anything that does not give a valid node name.
pub(super) fn parse_valid_node(text: &str) -> Result<String, NodeNameError> {
    let Ok(name) = parse_node(text);
    config::parse_node_name(&name)
}

/// Parses a CPU count or a CPU speed, with or without decimals.
pub(super) fn parse_cpu_count_or_speed(text: &str) -> Result<f64, ValueError> {
    let number = text.parse().ok().filter(|number| CPU_COUNT_OR_SPEED_RANGE.contains(number));
    number.ok_or_else(|| ValueError::CpuCountOrSpeed(text.to_owned()))
}

/// Parses a job number or name.
pub(super) fn parse_job(text: &str) -> Result<String, Infallible> {
    // Keep the underscore in a task ID such as `71_3`.
    let is_name = text.starts_with(|c: char| c.is_ascii_alphabetic());
    Ok(if is_name { normalize_job_name(text) } else { text.to_owned() })
}

/// Replaces each range of tasks, such as `71_[1-3,7]`, with its tasks.
pub(super) fn expand_task_ranges(jobs: Vec<String>) -> Result<Vec<String>, Failure> {
    let refuse = |why: &dyn Display| Failure::new(ExitCode::Usage, "cannot use this list of jobs", why);
    let range = |text: &str| {
        let (job, indices) = text.strip_suffix(']')?.split_once("_[")?;
        Some((job.parse::<u64>().ok()?, indices.parse::<TaskArray>()))
    };
    let mut ids = Vec::new();
    for text in jobs {
        let added = match range(&text) {
            Some((job, Ok(array))) => {
                TASK_IDS.extend(&mut ids, array.indices().map(|index| format!("{job}_{index}")))
            }
            // These errors are found by expanding the range, so they must not be repeated.
            Some((
                _,
                Err(error @ (ArrayError::Duplicate(_) | ArrayError::TooManyRuns | ArrayError::TooManyTasks)),
            )) => {
                return Err(refuse(&error));
            }
            _ => TASK_IDS.extend(&mut ids, [text]),
        };
        added.map_err(|error| refuse(&error).with_advice("name whole jobs, or split the list"))?;
    }
    Ok(ids)
}

/// Normalizes a job name. As in node names, `_` becomes `-`, because `_` separates the task index.
pub(super) fn normalize_job_name(text: &str) -> String {
    text.replace('_', "-")
}

/// Parses the name or UID of a user.
pub(super) fn parse_user(text: &str) -> Result<u32, ValueError> {
    text.parse().ok().or_else(|| look_up_user_id(text)).ok_or_else(|| ValueError::User(text.to_owned()))
}

/// Valid range for a CPU count or a CPU speed.
const CPU_COUNT_OR_SPEED_RANGE: RangeInclusive<f64> = 0.01..=10_000.0;

/// Parses an x86-64 microarchitecture level, such as `x86-64-v3` or `v3`.
pub(super) fn parse_cpu_level(text: &str) -> Result<MicroarchLevel, ValueError> {
    let name = format!("x86-64-{}", text.trim_start_matches("x86-64-"));
    MicroarchLevel::ALL.into_iter().find(|level| level.name() == name).ok_or(ValueError::CpuLevel)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_have_names_and_numbers() {
        assert_eq!([parse_user("root"), parse_user("64123")], [Ok(0), Ok(64_123)]);
        assert!(parse_user("nobody-of-this-name").is_err() && parse_user("").is_err());
    }

    #[test]
    fn amounts_are_positive_numbers() {
        assert_eq!(["1", "0.5", "64"].map(parse_cpu_count_or_speed), [Ok(1.0), Ok(0.5), Ok(64.0)]);
        for bad in ["", "0", "-1", "nan", "inf", "2 cores"] {
            assert!(parse_cpu_count_or_speed(bad).is_err(), "{bad}");
        }
    }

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

    #[test]
    fn a_range_of_tasks_is_expanded() {
        let jobs = ["7_[1-2,5]", "8", "9_[x]"].map(String::from).to_vec();
        assert_eq!(expand_task_ranges(jobs).unwrap(), ["7_1", "7_2", "7_5", "8", "9_[x]"]);
    }

    #[test]
    fn listen_address_must_be_specific() {
        assert_eq!(parse_listen_address("10.0.0.1"), Ok(([10, 0, 0, 1], 7749).into()));
        assert_eq!(parse_listen_address("[::1]:9").map(|addr| addr.port()), Ok(9));
        for bad in ["", "alpha", "0.0.0.0", "10.0.0.1:0", "10.0.0.1:x"] {
            assert!(parse_listen_address(bad).is_err(), "{bad}");
        }
    }
}
