//! The options and the environment of a batch script, which `sbatch` and `homing submit --sbatch` share.

mod directives;
pub(crate) mod job;
mod options;
pub mod script;
pub mod variables;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::time::Duration;

use cluster::queue::{GPU_RESOURCE, JobOptions, Restart, TaskArray};
pub use directives::{Directive, DirectiveError, Directives};
use itertools::Itertools;
pub(crate) use options::OPTIONS;

/// The options of sbatch(1). Those that depend on others are kept apart until all are known.
#[derive(Clone, Debug, Default)]
pub struct BatchOptions {
    /// The settings that the queue takes as they are, including the name.
    pub job: JobOptions,
    /// The indices of the tasks.
    pub array: Option<TaskArray>,
    /// The number of cores for each of Slurm's tasks.
    pub cpus_per_task: Option<u32>,
    /// The memory of the whole job, if it was requested as such.
    pub memory_bytes: Option<u64>,
    /// The time limit.
    pub time_limit: Option<Duration>,
    /// The file name pattern for standard input.
    pub input: Option<String>,
    /// The file name pattern for standard output.
    pub output: Option<String>,
    /// The file name pattern for standard error.
    pub error: Option<String>,
    /// The working directory.
    pub workdir: Option<String>,
    /// The only nodes that the job may use.
    pub nodes: Vec<String>,
    /// The nodes that it must not use.
    pub not_nodes: Vec<String>,
    /// The jobs that must succeed first.
    pub after: Vec<String>,
    /// The jobs that must finish first.
    pub after_any: Vec<String>,
    /// Whether a lost task runs again.
    pub restart: Option<Restart>,
    /// Whether the job gets only the basic variables and the `exported` ones.
    pub limits_environment: bool,
    /// Variables as `NAME` or `NAME=VALUE`.
    pub exported: Vec<String>,
    /// The requests of `--gres`.
    pub resources: Vec<(String, u32)>,
    /// Variables that repeat the value of one option.
    pub echoed: BTreeMap<&'static str, String>,
    /// The options that have named a model of device, which homing does not know.
    pub options_with_model: Vec<String>,
    pub(crate) is_exclusive: bool,
    tasks: Option<u32>,
    tasks_per_node: Option<u32>,
    tasks_per_gpu: Option<u32>,
    cpus_per_gpu: Option<u32>,
    gpus: Option<u32>,
    gpus_per_task: Option<u32>,
    memory_per_cpu_bytes: Option<u64>,
    memory_per_gpu_bytes: Option<u64>,
    /// The number of options in the script's lines so far.
    header_options: usize,
    /// The number of indices in all `--array` options so far.
    array_indices: usize,
}

impl BatchOptions {
    /// Returns the number of Slurm's tasks, if the options give one.
    #[must_use]
    pub fn task_count(&self) -> Option<u32> {
        let for_gpus = || Some(self.tasks_per_gpu?.saturating_mul(self.gpus.or(self.generic_gpus())?));
        self.tasks.or(self.tasks_per_node).or_else(for_gpus)
    }

    /// Returns the number of GPUs that is requested in another way than by `--gres`.
    #[must_use]
    pub fn gpus(&self) -> Option<u32> {
        let per_task = self.gpus_per_task.filter(|_| self.generic_gpus().is_none());
        self.gpus.or(per_task.map(|count| count.saturating_mul(self.task_count().unwrap_or(1))))
    }

    /// Returns the number of cores of the whole job.
    #[must_use]
    pub fn cpus(&self) -> u32 {
        let for_tasks = self.task_count().unwrap_or(1).saturating_mul(self.cpus_per_task.unwrap_or(1));
        for_tasks.max(self.cpus_per_gpu.unwrap_or(0).saturating_mul(self.all_gpus()))
    }

    /// Returns the memory of the whole job, if it has `cpus` cores.
    #[must_use]
    pub fn memory_bytes(&self, cpus: u32) -> Option<u64> {
        let times = |bytes: Option<u64>, count: u32| Some(bytes?.saturating_mul(count.max(1).into()));
        let for_gpus = times(self.memory_per_gpu_bytes, self.all_gpus());
        self.memory_bytes.or(times(self.memory_per_cpu_bytes, cpus)).or(for_gpus)
    }

    /// Iterates over the `exported` variables that have a value.
    pub(crate) fn exported_variables(&self) -> impl Iterator<Item = (OsString, OsString)> {
        // Each repeat of a name would copy its value.
        self.exported.iter().rev().unique().collect_vec().into_iter().rev().filter_map(|item| {
            match item.split_once('=') {
                Some((name, value)) => Some((name.into(), value.into())),
                None => Some((item.into(), std::env::var_os(item)?)),
            }
        })
    }

    pub(crate) fn model_warnings(&self) -> impl Iterator<Item = String> {
        self.options_with_model.iter().map(|option| format!("the model in {option} is ignored"))
    }

    pub(crate) fn all_gpus(&self) -> u32 {
        self.gpus().or(self.generic_gpus()).unwrap_or(0)
    }

    fn generic_gpus(&self) -> Option<u32> {
        self.resources.iter().rfind(|(name, _)| name == GPU_RESOURCE).map(|(_, count)| *count)
    }
}
