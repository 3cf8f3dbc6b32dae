//! Slurm's spelling of the options, and its syntax for command lines and values.

pub mod clock;
pub mod getopt;
pub(crate) mod setters;
pub mod values;

use std::collections::BTreeMap;

use cluster::queue::{GPU_RESOURCE, JobChange};

use crate::{Draft, OPTIONS};
use getopt::{Given, OptionError, OptionTable};

pub(crate) type Setter = fn(&mut Draft, &Given) -> Result<(), OptionError>;

/// One or more options of `sbatch` that are applied in the same way.
#[derive(Debug)]
pub struct Spelling {
    /// Their names and letters.
    pub entries: OptionTable,
    /// The variable from which `sbatch` reads the first of them.
    pub input_variable: Option<&'static str>,
    /// What the first of them can describe.
    pub scope: Scope,
    pub(crate) echo_variable: Option<&'static str>,
    pub(crate) set: Setter,
}

/// What an option can describe, which decides whether `srun` has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    /// Any job, or a step of one.
    Step,
    /// Any job, so `srun` has it only outside a job.
    WholeJob,
    /// Only a job of `sbatch`.
    BatchJob,
}

/// A `NAME=VALUE` of `scontrol update`.
#[derive(Debug)]
pub struct Field {
    /// Its name, followed by any synonyms. Case does not matter.
    pub names: &'static [&'static str],
    /// Completes the sentence "it is not" for an invalid value.
    pub expected: &'static str,
    /// Parses its value.
    pub parse: fn(&str) -> Option<JobChange>,
}

/// Iterates over the spellings of all options.
pub fn spellings() -> impl Iterator<Item = &'static Spelling> {
    OPTIONS.iter().flat_map(|option| &option.spellings)
}

/// Finds the spelling that has the option with this long name.
#[must_use]
pub fn find_spelling(name: &str) -> Option<&'static Spelling> {
    spellings().find(|spelling| getopt::entries(spelling.entries).any(|entry| entry.name == name))
}

impl Draft {
    /// Creates a job with Slurm's defaults.
    #[must_use]
    pub fn for_slurm() -> Draft {
        let mut job = Draft { inherits_all: true, ..Draft::default() };
        job.spec.options.follows_slurm = true;
        job
    }

    /// Applies an option of `sbatch` or `srun`, if it describes a job. Fails if its value is invalid or unsupported.
    pub fn set_slurm(&mut self, given: &Given) -> Result<(), OptionError> {
        let Some(spelling) = find_spelling(given.name) else { return Ok(()) };
        (spelling.set)(self, given)?;
        self.slurm.echoed.extend(spelling.echo_variable.zip(given.any_text()?));
        Ok(())
    }
}

/// The requests from which Slurm computes the size of a job.
#[derive(Clone, Debug, Default)]
pub struct SlurmRequest {
    /// The number of cores for each of Slurm's tasks.
    pub cpus_per_task: Option<u32>,
    /// Whether the job takes all cores of a node.
    pub is_exclusive: bool,
    /// Whether `--get-user-env` was given.
    pub wants_login_environment: bool,
    /// Whether `--export` excludes the login environment too.
    pub is_export_nil: bool,
    /// Variables that repeat the value of one option.
    pub echoed: BTreeMap<&'static str, String>,
    /// Warnings about what has no effect.
    pub warnings: Vec<String>,
    pub(crate) tasks: Option<u32>,
    pub(crate) tasks_per_node: Option<u32>,
    pub(crate) tasks_per_gpu: Option<u32>,
    pub(crate) cpus_per_gpu: Option<u32>,
    gpus: Option<u32>,
    gpus_per_task: Option<u32>,
    generic_resources: Vec<(String, u32)>,
    memory_per_cpu_bytes: Option<u64>,
    memory_per_gpu_bytes: Option<u64>,
    /// The number of indices in all `--array` options so far.
    array_indices: usize,
}

impl SlurmRequest {
    /// Returns the number of Slurm's tasks, if the options give one.
    #[must_use]
    pub fn task_count(&self) -> Option<u32> {
        let for_gpus = || Some(self.tasks_per_gpu?.saturating_mul(self.gpus.or(self.generic_gpus())?));
        self.tasks.or(self.tasks_per_node).or_else(for_gpus)
    }

    /// Returns the number of GPUs of the whole job, if the options give one.
    #[must_use]
    pub fn gpus(&self) -> Option<u32> {
        let for_tasks = self.gpus_per_task.map(|count| count.saturating_mul(self.task_count().unwrap_or(1)));
        self.gpus.or(self.generic_gpus()).or(for_tasks)
    }

    /// Returns the number of cores of the whole job, if the options give one.
    pub(crate) fn cpus(&self) -> Option<u32> {
        let for_tasks = self.task_count().into_iter().chain(self.cpus_per_task).reduce(u32::saturating_mul);
        let for_gpus = self.cpus_per_gpu.zip(self.gpus()).map(|(cpus, gpus)| cpus.saturating_mul(gpus));
        for_tasks.max(for_gpus.filter(|cpus| *cpus > 0))
    }

    pub(crate) fn memory_bytes(&self, cpus: u32) -> Option<u64> {
        let times = |bytes: Option<u64>, count: u32| Some(bytes?.saturating_mul(count.max(1).into()));
        times(self.memory_per_cpu_bytes, cpus).or(times(self.memory_per_gpu_bytes, self.gpus().unwrap_or(0)))
    }

    pub(crate) fn resources(&self) -> impl Iterator<Item = (String, u32)> {
        self.generic_resources.iter().cloned().chain(self.gpus().map(|count| (GPU_RESOURCE.into(), count)))
    }

    fn generic_gpus(&self) -> Option<u32> {
        self.generic_resources.iter().rfind(|(name, _)| name == GPU_RESOURCE).map(|(_, count)| *count)
    }
}
