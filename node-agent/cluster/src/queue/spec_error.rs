//! The reasons why a job description is invalid.

use super::array::ArrayError;
use super::options::TEXT_BYTES_MAX;
use super::resources::{DEVICE_ID_BYTES_MAX, DEVICES_MAX, RESOURCE_NAME_BYTES_MAX, RESOURCES_MAX};
use super::rules::LABEL_BYTES_MAX;
use super::{DEPENDENCIES_MAX, JOB_NAME_BYTES_MAX, PRIORITY_MAX, RETRIES_MAX, SCRIPT_BYTES_MAX};

/// Why a [`JobSpec`](super::JobSpec), or a part of one, is invalid.
///
/// These texts are stored in the replicated state when a submission is refused, so they must not change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum SpecError {
    #[error(
        "a job name must be a letter followed by at most {max} of a-z, A-Z, 0-9, `-`, `.` and `+`, not `{0}`",
        max = JOB_NAME_BYTES_MAX - 1
    )]
    InvalidName(String),
    #[error(transparent)]
    Array(#[from] ArrayError),
    #[error("no program was given")]
    NoProgram,
    #[error("the batch has {lines} lines but {tasks} tasks")]
    LineCountMismatch { lines: usize, tasks: u32 },
    #[error("the priority must be 0 to {PRIORITY_MAX}, not {0}")]
    PriorityTooHigh(u8),
    #[error("a job can depend on at most {DEPENDENCIES_MAX} other jobs, not {0}")]
    TooManyDependencies(usize),
    #[error("a time limit must be greater than 0")]
    ZeroTimeLimit,
    #[error("a memory limit must be greater than 0")]
    ZeroMemoryLimit,
    #[error("the time between checkpoints must be from 1 second to 30 days")]
    CheckpointInterval,
    #[error("the job cannot have periodic checkpoints, because {0}")]
    NoCheckpoints(&'static str),
    #[error("a job can be retried at most {RETRIES_MAX} times, not {0}")]
    TooManyRetries(u32),
    #[error("the restart policy must be never or always, not `{0}`")]
    UnknownRestartPolicy(String),
    #[error("node {0} is both allowed and excluded")]
    AllowedAndExcluded(String),
    #[error("the job's home {0} is not among the nodes that it may use")]
    HomeNotAllowed(String),
    #[error("the working directory must begin with `/`")]
    RelativeDirectory,
    #[error("arguments, paths and environment variables must not contain a NUL byte")]
    NulByte,
    #[error("`{0}` is not a valid environment variable name")]
    InvalidEnvName(String),
    #[error("the tasks of an array would write over each other's output: put %a into the file name")]
    TasksShareOutputFile,
    #[error(
        "a resource name must start with a letter and have at most {RESOURCE_NAME_BYTES_MAX} of a-z, 0-9 and `_`, \
         not `{0}`"
    )]
    InvalidResourceName(String),
    #[error("there can be at most {RESOURCES_MAX} different resources")]
    TooManyResources,
    #[error("the number of devices of resource {0} must be 1 to {DEVICES_MAX}")]
    InvalidDeviceCount(String),
    #[error(
        "a device ID must be unique and have 1 to {DEVICE_ID_BYTES_MAX} letters, digits or characters of `-_.:/`, \
         unlike `{0}`"
    )]
    InvalidDeviceId(String),
    #[error("a stored script can have at most {SCRIPT_BYTES_MAX} bytes")]
    ScriptTooLong,
    #[error("a job's {0} can have at most {TEXT_BYTES_MAX} bytes, and no control characters")]
    InvalidText(&'static str),
    #[error("there is no signal {0}")]
    InvalidSignal(i32),
    #[error(
        "a label must have 1 to {LABEL_BYTES_MAX} of a-z, A-Z, 0-9, `-`, `_` and `.`, and must not be `main`, unlike `{0}`"
    )]
    InvalidLabel(String),
    #[error("the command of --on-end must not be empty or contain a NUL byte")]
    InvalidEndHook,
}
