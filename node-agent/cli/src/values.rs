//! Parsers for command-line values.

use std::fmt::Display;
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use cluster::queue::limits::TASK_IDS;
use cluster::queue::{ArrayError, TaskArray};
use machine::accounts::look_up_user_id;
use machine::config;
use machine::exit::{ExitCode, Failure};

use crate::args::CommonArgs;
use crate::print_status;

mod point_in_time;

pub(super) use job_options::values::{
    MemorySize, parse_byte_size, parse_cpu_level, parse_duration, parse_job, parse_node,
    parse_resource_offer, parse_valid_node,
};
pub(super) use point_in_time::PointInTime;

/// Why a value on the command line is invalid.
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
    #[error("`{0}` is not a user on this machine")]
    User(String),
    #[error("`{0}` is not a valid job; a signal must come first")]
    MisplacedSignal(String),
    #[error("no job was given")]
    MissingJob,
    #[error("a mode must be three octal digits, such as 660")]
    FileMode,
    #[error(transparent)]
    JobOption(#[from] job_options::values::ValueError),
    #[error("`{0}` is not a valid cap; use an amount, `none` or `default`")]
    Cap(String),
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

/// Returns a size in bytes, and prints a warning if the user probably forgot the unit.
pub(super) fn bytes_with_warning(common: &CommonArgs, size: MemorySize) -> u64 {
    size.missing_unit_warning().inspect(|warning| print_status(common, warning));
    size.bytes
}

/// Parses a CPU count or a CPU speed, with or without decimals.
pub(super) fn parse_cpu_count_or_speed(text: &str) -> Result<f64, ValueError> {
    let number = text.parse().ok().filter(|number| CPU_COUNT_OR_SPEED_RANGE.contains(number));
    number.ok_or_else(|| ValueError::CpuCountOrSpeed(text.to_owned()))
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

/// Parses the name or UID of a user.
pub(super) fn parse_user(text: &str) -> Result<u32, ValueError> {
    text.parse().ok().or_else(|| look_up_user_id(text)).ok_or_else(|| ValueError::User(text.to_owned()))
}

/// Valid range for a CPU count or a CPU speed.
const CPU_COUNT_OR_SPEED_RANGE: RangeInclusive<f64> = 0.01..=10_000.0;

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
