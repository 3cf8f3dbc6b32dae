//! Those of Slurm's environment variables that only a task's home knows. `homing submit` sets the others.

use cluster::queue::{Job, OsBytes};

/// The names of a task's home and of its cluster.
#[derive(Clone, Debug)]
pub struct HomeNames {
    /// The cluster's name.
    pub cluster: String,
    /// The node's name.
    pub node: String,
}

struct Attempt<'a> {
    job: &'a Job,
    index: u32,
    number: u32,
    home: &'a HomeNames,
    /// MPI and PyTorch resolve the names in the node list, which a node's own name need not allow.
    host: String,
}

/// A variable's name, and the function that computes its value.
type Variable = (&'static str, fn(&Attempt<'_>) -> String);

/// Returns the variables of attempt `number` of a task, except [`TASK_PID_VARIABLE`].
pub(crate) fn variables(job: &Job, index: u32, number: u32, home: &HomeNames) -> Vec<(OsBytes, OsBytes)> {
    let attempt = Attempt { job, index, number, home, host: host_name() };
    // Release 0.2.0 sets the count to 0 for `homing submit`, where Slurm has none.
    let lacks_count = number == 0 && job.spec.options.has_slurm_patterns;
    table(job.spec.array.is_some())
        .filter(|(name, _)| !(lacks_count && *name == RESTART_COUNT))
        .map(|(name, value)| ((*name).into(), value(&attempt).into()))
        .collect()
}

/// Returns whether a task's home sets this variable for a Slurm script.
#[must_use]
pub fn is_set_at_home(name: &str, is_array: bool) -> bool {
    name == TASK_PID_VARIABLE || table(is_array).any(|(known, _)| *known == name)
}

/// Returns this machine's host name.
#[must_use]
pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

fn table(is_array: bool) -> impl Iterator<Item = &'static Variable> {
    VARIABLES.iter().filter(move |(name, _)| is_array || !name.starts_with("SLURM_ARRAY_"))
}

/// Open MPI needs this together with the node list, also in a job that an earlier release has submitted.
fn tasks_per_node(attempt: &Attempt<'_>) -> String {
    let spec = &attempt.job.spec;
    let fitting = spec.cpus.checked_div(spec.slurm_number("SLURM_CPUS_PER_TASK").unwrap_or(1));
    let default = fitting.filter(|_| spec.options.has_slurm_patterns);
    spec.slurm_number("SLURM_NTASKS").or(default).unwrap_or(1).max(1).to_string()
}

/// The variable that holds the PID of the script, or of a step's copy.
pub const TASK_PID_VARIABLE: &str = "SLURM_TASK_PID";

const RESTART_COUNT: &str = "SLURM_RESTART_COUNT";

const VARIABLES: &[Variable] = &[
    ("SLURM_JOB_ID", |attempt| attempt.job.task_number(attempt.index).to_string()),
    ("SLURM_JOBID", |attempt| attempt.job.task_number(attempt.index).to_string()),
    ("SLURM_ARRAY_JOB_ID", |attempt| attempt.job.id.to_string()),
    ("SLURM_ARRAY_TASK_ID", |attempt| attempt.index.to_string()),
    (RESTART_COUNT, |attempt| attempt.number.to_string()),
    ("SLURM_JOB_UID", |attempt| attempt.job.owner.uid.to_string()),
    ("SLURM_JOB_GID", |attempt| attempt.job.owner.gid.to_string()),
    ("SLURM_JOB_NODELIST", |attempt| attempt.host.clone()),
    ("SLURM_NODELIST", |attempt| attempt.host.clone()),
    ("SLURM_TASKS_PER_NODE", tasks_per_node),
    ("SLURMD_NODENAME", |attempt| attempt.home.node.clone()),
    ("SLURM_TOPOLOGY_ADDR", |attempt| attempt.home.node.clone()),
    ("SLURM_CLUSTER_NAME", |attempt| attempt.home.cluster.clone()),
    // The zeros stand for the port, protocol version and plugin of Slurm's controller.
    ("SLURM_WORKING_CLUSTER", |attempt| format!("{}:{}:0:0:0", attempt.home.cluster, attempt.host)),
];
