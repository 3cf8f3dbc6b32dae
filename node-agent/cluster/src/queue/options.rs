//! The settings of a job that need storage format 3.

use serde::{Deserialize, Serialize};

use super::{Condition, JobSpec, SpecError, StoredScript, check_label};
use crate::format::{StorageFormat, is_default};

/// The part of a job's description that release 0.2.0 lacks. It is one field, because only a struct's last field can be
/// omitted from its encoding.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobOptions {
    /// The submitted text, if the program is a script.
    pub script: Option<Box<StoredScript>>,
    /// A name that other jobs may have too.
    pub name: Option<String>,
    /// Free text that only the owner and root can read.
    pub comment: Option<String>,
    /// The account that a Slurm script has named. It has no effect.
    pub account: Option<String>,
    /// Node labels, separated by commas, of which a node must have one. They are ignored if the cluster has no labels.
    pub partition: Option<String>,
    /// The labels that a node must have.
    pub labels: Vec<String>,
    /// Whether the job is held from its submission.
    pub starts_held: bool,
    /// The earliest time at which a task may start.
    pub begin_unix_ms: Option<u64>,
    /// Whether the job waits for its owner's earlier jobs of the same name.
    pub is_singleton: bool,
    /// Whether the job must not be requeued.
    pub forbids_requeue: bool,
    /// The signal that announces the time limit.
    pub early_signal: Option<EarlySignal>,
    /// Whether output files are opened with `O_APPEND`, and never truncated.
    pub appends_output: bool,
    /// Whether the job is a Slurm script or is interactive. The processes that outlive its program are then terminated,
    /// and its output files are in append mode.
    pub follows_slurm: bool,
    /// Whether the names of the standard streams have Slurm's placeholders instead of homing's.
    pub has_slurm_patterns: bool,
    /// For an interactive job, the port of the submitting command, which has its standard streams.
    pub console_port: Option<String>,
    /// A shell command that is submitted as a job of its own when this one has finished.
    pub end_hook: Option<String>,
    /// Whether a running task is suspended for a job of higher priority.
    #[serde(default)]
    pub is_preemptible: bool,
    /// The settings that need storage format 4.
    #[serde(default, skip_serializing_if = "is_default")]
    pub newer: NewerOptions,
}

/// The part of a job's description that release 0.3.0 lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewerOptions {
    /// The time between the periodic checkpoints of a running task.
    pub checkpoint_interval_ms: Option<u64>,
    /// The dependencies that [`JobSpec::after`] cannot express.
    pub conditions: Vec<Condition>,
    /// The number of an array's failed tasks at which the waiting ones are cancelled.
    pub failures_max: Option<u32>,
    /// Whether each task has its home to itself, and the node that it prefers.
    pub exclusive_node: Option<String>,
    /// Whether that node is the last choice instead, because others submit there and all nodes have the job's files.
    pub prefers_other_node: bool,
}

/// A signal that a task gets before its time limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EarlySignal {
    /// Signal number, as in signal(7).
    pub signal: i32,
    /// Time from the signal to the limit.
    pub before_ms: u64,
    /// The processes that get it.
    pub target: SignalTarget,
}

/// The processes of a task that get a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SignalTarget {
    /// The whole process tree.
    All,
    /// The task's program, which is usually a shell.
    Shell,
    /// All processes except that program.
    Children,
    /// The programs that `srun` has started.
    Steps,
}

impl JobOptions {
    /// Returns the oldest storage format that can express these settings.
    #[must_use]
    pub fn required_format(&self) -> StorageFormat {
        match () {
            () if is_default(self) => StorageFormat::V1,
            () if is_default(&self.newer) => StorageFormat::V3,
            () => StorageFormat::V4,
        }
    }

    pub(super) fn check(&self) -> Result<(), SpecError> {
        let texts = [("name", &self.name), ("comment", &self.comment), ("account", &self.account)];
        let others = [
            ("partition", &self.partition),
            ("port", &self.console_port),
            ("node", &self.newer.exclusive_node),
        ];
        for (what, text) in texts.into_iter().chain(others) {
            let is_invalid = |text: &String| text.len() > TEXT_BYTES_MAX || text.contains(char::is_control);
            if text.as_ref().is_some_and(is_invalid) {
                return Err(SpecError::InvalidText(what));
            }
        }
        if let Some(early) = self.early_signal.filter(|early| !(1..=SIGNAL_MAX).contains(&early.signal)) {
            return Err(SpecError::InvalidSignal(early.signal));
        }
        if self.end_hook.as_ref().is_some_and(|command| command.trim().is_empty() || command.contains('\0')) {
            return Err(SpecError::InvalidEndHook);
        }
        self.labels.iter().try_for_each(|label| check_label(label))
    }
}

impl JobSpec {
    pub(super) fn check_periodic_checkpoints(&self) -> Result<(), SpecError> {
        let Some(interval_ms) = self.options.newer.checkpoint_interval_ms else { return Ok(()) };
        if !CHECKPOINT_INTERVALS_MS.contains(&interval_ms) {
            return Err(SpecError::CheckpointInterval);
        }
        let is_interactive = self.options.console_port.is_some().then_some("it is interactive");
        let never_restarts = (self.restart != super::Restart::Always).then_some("they need --restart always");
        self.obstacle_to_saving()
            .or(is_interactive)
            .or(never_restarts)
            .map_or(Ok(()), |why| Err(SpecError::NoCheckpoints(why)))
    }

    /// Returns whether each task has its home to itself.
    #[must_use]
    pub fn is_exclusive(&self) -> bool {
        self.options.newer.exclusive_node.is_some()
    }

    /// Returns the job's name, whether or not it is unique.
    #[must_use]
    pub fn any_name(&self) -> Option<&str> {
        self.name.as_deref().or(self.options.name.as_deref())
    }
}

/// Maximum length of a name that may repeat, a comment, an account or a partition.
pub(super) const TEXT_BYTES_MAX: usize = 1024;

const CHECKPOINT_INTERVALS_MS: std::ops::RangeInclusive<u64> = 1000..=30 * 86_400_000;

const SIGNAL_MAX: i32 = 31;
