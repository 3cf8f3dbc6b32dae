//! The environment of a job. Of Slurm's variables, a task's home sets [some more](jobs::slurm).

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::Path;

use cluster::queue::{GPU_RESOURCE, TaskArray, WHOLE_CLUSTER_PARTITION};
use job_options::Draft;
use jobs::program::login;
use jobs::slurm::host_name;
use machine::accounts::look_up_user_name;

/// A job's requests, as its script learns them from variables.
#[derive(Clone, Debug)]
pub struct Allocation<'a> {
    job: &'a Draft,
    requested: &'a Draft,
    /// The number of Slurm's tasks, if it is to be set.
    pub tasks: Option<u32>,
    /// The cores of each such task, if they are to be set.
    pub cpus_per_task: Option<u32>,
    /// The memory of the whole job, if it is to be set.
    pub memory_bytes: Option<u64>,
}

impl<'a> Allocation<'a> {
    /// Describes `job` as `sbatch` does. `requested` has its name and its options in Slurm's spelling, applied or not.
    #[must_use]
    pub fn new(job: &'a Draft, requested: &'a Draft) -> Self {
        let (tasks, cpus_per_task) = (requested.slurm.task_count(), requested.slurm.cpus_per_task);
        Allocation { job, requested, tasks, cpus_per_task, memory_bytes: job.memory_bytes }
    }

    /// Returns Slurm's variables for a job that is submitted from `submit_dir`.
    #[must_use]
    pub fn variables(self, submit_dir: &Path) -> Vec<(OsString, OsString)> {
        let mut variables: BTreeMap<&str, String> =
            FIXED.iter().map(|(name, value)| (*name, (*value).into())).collect();
        for (name, default) in [("TMPDIR", "/tmp"), ("SLURM_CONF", "/etc/slurm/slurm.conf")] {
            if !self.job.inherits_all || std::env::var_os(name).is_none_or(|value| value.is_empty()) {
                variables.insert(name, default.into());
            }
        }
        variables.extend([
            ("SLURM_JOB_NAME", self.requested.spec.any_name().unwrap_or_default().to_owned()),
            ("SLURM_JOB_USER", look_up_user_name(rustix::process::geteuid().as_raw())),
            ("SLURM_SUBMIT_HOST", host_name()),
        ]);
        let of_array = |number: fn(&TaskArray) -> u32| self.job.spec.array.as_ref().map(number);
        let numbers = [
            ("SLURM_CPUS_ON_NODE", Some(self.job.cpus().max(1))),
            ("SLURM_JOB_CPUS_PER_NODE", Some(self.job.cpus().max(1))),
            ("SLURM_CPUS_PER_TASK", self.cpus_per_task),
            ("SLURM_NTASKS", self.tasks),
            ("SLURM_NPROCS", self.tasks),
            ("SLURM_GPUS_ON_NODE", self.job.resources().remove(GPU_RESOURCE).filter(|count| *count > 0)),
            ("SLURM_ARRAY_TASK_COUNT", of_array(TaskArray::task_count)),
            ("SLURM_ARRAY_TASK_MIN", of_array(TaskArray::first)),
            ("SLURM_ARRAY_TASK_MAX", of_array(|array| array.indices().last().unwrap_or_default())),
            ("SLURM_ARRAY_TASK_STEP", of_array(TaskArray::step)),
        ];
        variables.extend(numbers.into_iter().filter_map(|(name, number)| Some((name, number?.to_string()))));
        variables.extend(self.memory_bytes.map(|bytes| ("SLURM_MEM_PER_NODE", (bytes >> 20).to_string())));
        variables.extend(self.requested.slurm.echoed.clone());
        let own = &self.job.slurm;
        let is_restricted =
            own.echoed.contains_key("SLURM_EXPORT_ENV") && !self.job.inherits_all && !own.is_export_nil;
        if own.wants_login_environment || is_restricted {
            variables.insert(login::REQUEST_VARIABLE, "1".into());
        }
        let variables = variables.into_iter().map(|(name, value)| (name.into(), value.into()));
        variables.chain([("SLURM_SUBMIT_DIR".into(), submit_dir.into())]).collect()
    }
}

/// Iterates over the variables that a job inherits from this process: the basic ones, or `all` but those that describe
/// a task, because this process may itself be one.
pub fn inherited(all: bool, is_for_slurm: bool) -> impl Iterator<Item = (OsString, OsString)> {
    let is_basic = |name: &OsStr| name.to_str().is_some_and(login::is_basic);
    let describes_submitter = move |name: &OsStr| {
        name.to_str()
            .is_some_and(|name| jobs::launch::is_task_variable(name) || is_for_slurm && is_optional(name))
    };
    std::env::vars_os().filter(move |(name, _)| all && !describes_submitter(name) || is_basic(name))
}

/// Returns whether only some Slurm scripts get this variable. A script must not inherit it from a job that submits it.
#[must_use]
pub fn is_optional(name: &str) -> bool {
    let prefixes = [
        "ARRAY_",
        "NTASKS",
        "NPROCS",
        "MEM_PER_",
        "CPUS_PER_",
        "EXPORT_ENV",
        "GPUS",
        "JOB_ACCOUNT",
        "JOB_GPUS",
        "OPEN_MODE",
        "RESTART_COUNT",
        "STEP",
    ];
    name.strip_prefix("SLURM_").is_some_and(|rest| prefixes.iter().any(|prefix| rest.starts_with(prefix)))
}

/// The values for a script that runs once on one node, and the defaults for options that it has not given.
const FIXED: [(&str, &str); 11] = [
    ("SLURM_JOB_NUM_NODES", "1"),
    ("SLURM_NNODES", "1"),
    ("SLURM_NODEID", "0"),
    ("SLURM_PROCID", "0"),
    ("SLURM_LOCALID", "0"),
    ("SLURM_GTIDS", "0"),
    ("SLURM_PRIO_PROCESS", "0"),
    ("SLURM_NODE_ALIASES", "(null)"),
    ("SLURM_TOPOLOGY_ADDR_PATTERN", "node"),
    ("SLURM_JOB_PARTITION", WHOLE_CLUSTER_PARTITION),
    ("SLURM_JOB_QOS", "normal"),
];
