//! Describes a task in Slurm's words.

use std::path::Path;

use cluster::queue::WHOLE_CLUSTER_PARTITION;
use itertools::Itertools;
use machine::clock::unix_ms;
use protocol::api::details::{DetailedState, RequestDetails, TaskDetails};

use crate::values::{MemoryFormat, format_memory};

/// One of Slurm's job states, with its long and its short name.
pub(crate) type State = (&'static str, &'static str);

pub(crate) const PENDING: State = ("PENDING", "PD");
const RUNNING: State = ("RUNNING", "R");
const COMPLETING: State = ("COMPLETING", "CG");
const COMPLETED: State = ("COMPLETED", "CD");
const FAILED: State = ("FAILED", "F");
const TIMEOUT: State = ("TIMEOUT", "TO");
const OUT_OF_MEMORY: State = ("OUT_OF_MEMORY", "OOM");
const CANCELLED: State = ("CANCELLED", "CA");
const NODE_FAIL: State = ("NODE_FAIL", "NF");
const SUSPENDED: State = ("SUSPENDED", "S");

/// The states that a task can have, followed by those that a client may still ask for.
pub(crate) const STATES: [State; 24] = [
    PENDING,
    RUNNING,
    COMPLETING,
    COMPLETED,
    FAILED,
    TIMEOUT,
    OUT_OF_MEMORY,
    CANCELLED,
    NODE_FAIL,
    SUSPENDED,
    ("BOOT_FAIL", "BF"),
    ("CONFIGURING", "CF"),
    ("DEADLINE", "DL"),
    ("PREEMPTED", "PR"),
    ("REQUEUED", "RQ"),
    ("REQUEUE_FED", "RF"),
    ("REQUEUE_HOLD", "RH"),
    ("RESIZING", "RS"),
    ("RESV_DEL_HOLD", "RD"),
    ("REVOKED", "RV"),
    ("SIGNALING", "SI"),
    ("SPECIAL_EXIT", "SE"),
    ("STAGE_OUT", "SO"),
    ("STOPPED", "ST"),
];

pub(crate) fn state(task: &TaskDetails) -> State {
    use DetailedState::{
        Cancelled, Deferred, Dependent, Done, Failed, Held, HeldByRoot, Lost, OutOfMemory, Queued, Running,
        Stopping, Suspended, Throttled, TimeLimit,
    };
    match task.state {
        Queued | Held | HeldByRoot | Dependent | Deferred | Throttled => PENDING,
        Running => RUNNING,
        Suspended => SUSPENDED,
        Stopping => COMPLETING,
        Done => COMPLETED,
        Failed => FAILED,
        TimeLimit => TIMEOUT,
        OutOfMemory => OUT_OF_MEMORY,
        Cancelled => CANCELLED,
        Lost => NODE_FAIL,
    }
}

pub(crate) fn reason(task: &TaskDetails) -> &'static str {
    match task.state {
        DetailedState::Queued => "Resources",
        DetailedState::Held => "JobHeldUser",
        DetailedState::HeldByRoot => "JobHeldAdmin",
        DetailedState::Dependent => "Dependency",
        DetailedState::Deferred => "BeginTime",
        DetailedState::Throttled => "JobArrayTaskLimit",
        // Slurm 22.05 gives this reason for any signal.
        DetailedState::Failed if task.signal.is_some() => "JobLaunchFailure",
        DetailedState::Failed => "NonZeroExitCode",
        DetailedState::TimeLimit => "TimeLimit",
        DetailedState::OutOfMemory => "OutOfMemory",
        DetailedState::Lost => "NodeDown",
        DetailedState::Running
        | DetailedState::Suspended
        | DetailedState::Stopping
        | DetailedState::Done
        | DetailedState::Cancelled => "None",
    }
}

/// Returns `7`, `7_1` or `7_[2-9%4]`.
pub(crate) fn id(task: &TaskDetails) -> String {
    match (task.index, &task.indices) {
        (Some(index), _) => format!("{}_{index}", task.job),
        (None, Some(indices)) => format!("{}_[{indices}]", task.job),
        (None, None) => task.job.to_string(),
    }
}

/// Returns the index or the indices of an array's row.
pub(crate) fn indices(task: &TaskDetails) -> Option<String> {
    task.index.map(|index| index.to_string()).or_else(|| task.indices.clone())
}

pub(crate) fn partition(task: &TaskDetails) -> &str {
    task.partition.as_deref().unwrap_or(WHOLE_CLUSTER_PARTITION)
}

pub(crate) fn elapsed_ms(task: &TaskDetails) -> u64 {
    task.started_unix_ms
        .map_or(0, |started| task.ended_unix_ms.unwrap_or_else(unix_ms).saturating_sub(started))
        .saturating_sub(task.suspended_ms)
}

/// Returns the time of the end or, for a running task, of its limit.
pub(crate) fn expected_end_unix_ms(task: &TaskDetails) -> Option<u64> {
    task.ended_unix_ms
        .or_else(|| task.started_unix_ms?.checked_add(task.time_limit_ms?)?.checked_add(task.suspended_ms))
}

/// Returns `STATUS:SIGNAL`.
pub(crate) fn exit_code(task: &TaskDetails) -> String {
    match (task.state, task.signal) {
        (_, Some(signal)) => format!("0:{signal}"),
        // Slurm's mark for a failed launch is this signal.
        _ if task.setup_failed => "0:53".to_owned(),
        (DetailedState::Failed | DetailedState::Lost, _) => format!("{}:0", task.code.unwrap_or(1)),
        (DetailedState::OutOfMemory, _) => "0:125".to_owned(),
        _ => "0:0".to_owned(),
    }
}

/// Returns the memory as it was requested: for one core, or for the whole task.
pub(crate) fn requested_memory_bytes(task: &TaskDetails) -> u64 {
    task.memory_bytes / if task.is_memory_per_cpu { task.cpus.max(1).into() } else { 1 }
}

/// Returns a list such as `gres:gpu:2`, if the task needs devices.
pub(crate) fn generic_resources(task: &TaskDetails) -> Option<String> {
    let list = task.resources.iter().map(|(name, count)| format!("gres:{name}:{count}")).join(",");
    Some(list).filter(|list| !list.is_empty())
}

/// Returns a list such as `cpu=2,mem=4G,node=1,billing=2,gres/gpu=1`.
pub(crate) fn trackable_resources(task: &TaskDetails) -> String {
    trackable_amounts(task, format_memory).join(",")
}

/// Iterates over the items of [`trackable_resources`].
pub(crate) fn trackable_amounts(task: &TaskDetails, format: MemoryFormat) -> impl Iterator<Item = String> {
    let memory = (task.memory_bytes > 0).then(|| format!("mem={}", format(task.memory_bytes)));
    let devices = task.resources.iter().map(|(name, count)| format!("gres/{name}={count}"));
    let others = ["node=1".to_owned(), format!("billing={}", task.cpus)];
    [format!("cpu={}", task.cpus)].into_iter().chain(memory).chain(others).chain(devices)
}

/// Returns the script and its arguments. `sbatch` gives a script without a file a command that is no path.
pub(crate) fn command(task: &TaskDetails) -> Option<String> {
    private(task, |job| Some(&job.command)).filter(|command| ![WRAPPED, PIPED].contains(&command.as_str()))
}

/// The command and default name of a job whose script is the value of `--wrap`.
pub(crate) const WRAPPED: &str = "wrap";

/// The command and default name of a job whose script is standard input.
pub(crate) const PIPED: &str = "sbatch";

/// Returns the absolute path of one of the job's streams.
pub(crate) fn stream_path(
    task: &TaskDetails,
    stream: fn(&RequestDetails) -> Option<&String>,
) -> Option<String> {
    let request = task.request.as_deref()?;
    Some(Path::new(&request.workdir).join(stream(request)?).display().to_string())
}

/// Returns a part of the job's description, if it has that part and the caller may read it.
pub(crate) fn private(
    task: &TaskDetails,
    part: impl Fn(&RequestDetails) -> Option<&String>,
) -> Option<String> {
    part(task.request.as_deref()?).cloned()
}

pub(crate) fn dependencies(task: &TaskDetails) -> Option<String> {
    let request = task.request.as_deref().filter(|_| task.state == DetailedState::Dependent)?;
    let after = request.after.iter().map(|job| format!("afterok:{job}"));
    let after_any = request.after_any.iter().map(|job| format!("afterany:{job}"));
    let others = request.conditions.iter().map(ToString::to_string);
    let singleton = request.is_singleton.then(|| "singleton".to_owned());
    let conditions = after.chain(after_any).chain(others).chain(singleton);
    Some(conditions.map(|condition| condition + "(unfulfilled)").join(","))
}
