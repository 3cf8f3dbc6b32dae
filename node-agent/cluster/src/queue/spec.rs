//! The job description that a user submits.

use std::collections::BTreeMap;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::array::TaskArray;
use super::node_list::NodeList;
use super::options::JobOptions;
use super::spec_error::SpecError;
use super::{DEFAULT_PRIORITY, DEPENDENCIES_MAX, JOB_NAME_BYTES_MAX, PRIORITY_MAX, RETRIES_MAX};

/// A path, argument or environment string, as raw bytes.
pub type OsBytes = Vec<u8>;

/// The description of a job.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobSpec {
    /// Job name, unique among the user's unfinished jobs.
    pub name: Option<String>,
    /// The program to run.
    pub program: ProgramSpec,
    /// The task indices, if the job is an array.
    pub array: Option<TaskArray>,
    /// Priority from 0 to [`PRIORITY_MAX`]. Higher priorities start first.
    pub priority: u8,
    /// Jobs that must finish before this one starts.
    pub after: Vec<Dependency>,
    /// Number of cores that one task keeps busy; 0 for a task that mostly waits.
    pub cpus: u32,
    /// Memory that one task needs; 0 if unknown.
    pub memory_bytes: u64,
    /// The requested home node.
    pub home: Home,
    /// The only nodes that the job may use; all nodes if empty.
    pub nodes: NodeList,
    /// Nodes that the job must not use.
    pub not_nodes: NodeList,
    /// Maximum run time of one attempt.
    pub time_limit_ms: Option<u64>,
    /// Number of times a failed task is retried.
    pub retries: u32,
    /// Whether a task is restarted after its home or its body was lost.
    pub restart: Restart,
    /// Working directory, environment, standard streams and limits.
    pub setting: ExecEnvironment,
    /// Number of devices that one task needs at its home, by the name of their resource.
    #[serde(default, with = "transport::wire::added")]
    pub resources: BTreeMap<String, u32>,
    /// The settings that need storage format 3.
    #[serde(default, with = "transport::wire::added", skip_serializing_if = "crate::format::is_default")]
    pub options: JobOptions,
}

/// The execution environment in which a job's program starts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecEnvironment {
    /// The working directory.
    pub dir: OsBytes,
    /// File to use as standard input; `/dev/null` if unset.
    pub stdin: Option<OsBytes>,
    /// File to write standard output to. If unset, homing stores the output.
    pub stdout: Option<OsBytes>,
    /// File to write standard error to. If unset, homing stores the output.
    pub stderr: Option<OsBytes>,
    /// The complete set of environment variables.
    pub env: Vec<(OsBytes, OsBytes)>,
    /// File mode creation mask, as in umask(2).
    pub umask: u32,
    /// Resource limits of the submitting process, as in setrlimit(2).
    pub limits: Vec<ResourceLimit>,
    /// Whether a task also gets its job number and index in the variables that Slurm uses.
    #[serde(default, with = "transport::wire::added")]
    pub has_slurm_variables: bool,
}

/// The command or commands that a job runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ProgramSpec {
    /// A program with its arguments, the same for each task.
    Command(Vec<OsBytes>),
    /// One shell command line for each task of the array.
    Lines(Vec<OsBytes>),
}

/// A dependency on a job that must finish first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dependency {
    /// Number of the job to wait for.
    pub job: u64,
    /// Whether to start even if that job failed. Otherwise its failure cancels the waiting job.
    pub any_end: bool,
}

/// The choice of a job's home node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Home {
    /// The named node. By default this is the submitting node.
    Node(String),
    /// Any node with free capacity.
    Any,
}

/// Restart policy for a task whose home or body was lost. Its external side effects may or may not have happened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum Restart {
    /// A lost task is not restarted, and ends with status 75.
    #[default]
    Never,
    /// A lost task is restarted from the beginning.
    Always,
}

impl FromStr for Restart {
    type Err = SpecError;

    fn from_str(text: &str) -> Result<Restart, SpecError> {
        match text {
            "never" => Ok(Restart::Never),
            "always" => Ok(Restart::Always),
            _ => Err(SpecError::UnknownRestartPolicy(text.to_owned())),
        }
    }
}

/// A setrlimit(2) resource limit. `None` means unlimited.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResourceLimit {
    /// The kernel's resource number.
    pub resource: u32,
    /// The soft limit, which the kernel enforces.
    pub soft: Option<u64>,
    /// The hard limit, up to which the process may raise the soft limit.
    pub hard: Option<u64>,
}

/// The pseudo rlimit number under which a task's memory limit is stored. Storage format 1 has no field for it,
/// and every release skips rlimit numbers that the kernel does not have.
const TASK_MEMORY_PSEUDO_RLIMIT: u32 = 1 << 16;

impl ResourceLimit {
    /// Returns whether this encodes a setting of the job, under a number that the kernel does not have.
    pub(super) fn is_pseudo(&self) -> bool {
        self.resource >= TASK_MEMORY_PSEUDO_RLIMIT
    }
}

impl Default for JobSpec {
    fn default() -> JobSpec {
        JobSpec::new(Vec::new(), Vec::new(), Home::Any)
    }
}

impl JobSpec {
    /// Returns the number of tasks in the job.
    #[must_use]
    pub fn task_count(&self) -> u32 {
        self.array.as_ref().map_or(1, |array| array.task_count())
    }

    /// Returns the memory that all processes of one task may use together, if that is limited.
    #[must_use]
    pub fn memory_limit_bytes(&self) -> Option<u64> {
        self.setting.memory_limit_bytes()
    }

    /// Sets the limit that [`JobSpec::memory_limit_bytes`] returns.
    pub fn limit_memory(&mut self, bytes: u64) {
        let resource = TASK_MEMORY_PSEUDO_RLIMIT;
        self.remove_memory_limit();
        self.setting.limits.push(ResourceLimit { resource, soft: Some(bytes), hard: Some(bytes) });
    }

    pub(super) fn remove_memory_limit(&mut self) {
        self.setting.limits.retain(|limit| limit.resource != TASK_MEMORY_PSEUDO_RLIMIT);
    }

    /// Creates a description that runs `command` in `dir` at `home`, with defaults for everything else.
    #[must_use]
    pub fn new(command: Vec<OsBytes>, dir: OsBytes, home: Home) -> JobSpec {
        JobSpec {
            name: None,
            program: ProgramSpec::Command(command),
            array: None,
            priority: DEFAULT_PRIORITY,
            after: Vec::new(),
            cpus: 1,
            memory_bytes: 0,
            home,
            nodes: NodeList::default(),
            not_nodes: NodeList::default(),
            time_limit_ms: None,
            retries: 0,
            restart: Restart::Never,
            setting: ExecEnvironment::in_dir(dir),
            resources: BTreeMap::new(),
            options: JobOptions::default(),
        }
    }

    /// Validates the description as far as possible without knowing the cluster.
    ///
    /// # Errors
    /// Returns the first problem found.
    pub fn check(&self) -> Result<(), SpecError> {
        self.name.as_deref().map_or(Ok(()), check_name)?;
        self.check_program()?;
        self.check_script()?;
        self.check_periodic_checkpoints()?;
        self.options.check()?;
        if self.priority > PRIORITY_MAX {
            return Err(SpecError::PriorityTooHigh(self.priority));
        }
        let dependencies = self.after.len() + self.options.newer.conditions.len();
        if dependencies > DEPENDENCIES_MAX {
            return Err(SpecError::TooManyDependencies(dependencies));
        }
        if self.time_limit_ms == Some(0) {
            return Err(SpecError::ZeroTimeLimit);
        }
        if self.memory_limit_bytes() == Some(0) {
            return Err(SpecError::ZeroMemoryLimit);
        }
        if self.retries > RETRIES_MAX {
            return Err(SpecError::TooManyRetries(self.retries));
        }
        if let Some(node) = self.nodes.iter().find(|node| self.not_nodes.contains(node)) {
            return Err(SpecError::AllowedAndExcluded(node.clone()));
        }
        if let Home::Node(home) = &self.home
            && !self.allows_node(home)
        {
            return Err(SpecError::HomeNotAllowed(home.clone()));
        }
        if self.setting.dir.first() != Some(&b'/') {
            return Err(SpecError::RelativeDirectory);
        }
        self.check_resources()?;
        self.check_strings()
    }

    /// Returns whether the job may run on this node.
    #[must_use]
    pub fn allows_node(&self, node: &str) -> bool {
        let is_listed = |list: &[String]| list.iter().any(|name| name == node);
        (self.nodes.is_empty() || is_listed(&self.nodes)) && !is_listed(&self.not_nodes)
    }

    /// Returns whether the job may have this node as its home.
    #[must_use]
    pub fn allows_home(&self, node: &str) -> bool {
        self.allows_node(node) && !matches!(&self.home, Home::Node(home) if home != node)
    }

    fn check_program(&self) -> Result<(), SpecError> {
        if let Some(array) = &self.array {
            array.check()?;
        }
        let tasks = self.array.as_ref().map_or(0, |array| array.task_count());
        // A list selects some of the lines.
        let has_line_for_each_task = |lines: usize| match &self.array {
            Some(array) if array.is_list() => (array.upper_bound() as usize) < lines,
            _ => tasks as usize == lines,
        };
        match &self.program {
            ProgramSpec::Command(argv) if argv.first().is_none_or(Vec::is_empty) => Err(SpecError::NoProgram),
            ProgramSpec::Lines(lines) if lines.is_empty() || !has_line_for_each_task(lines.len()) => {
                Err(SpecError::LineCountMismatch { lines: lines.len(), tasks })
            }
            _ => Ok(()),
        }
    }

    /// Rejects NUL bytes, invalid variable names, and output files that the tasks of an array would share.
    fn check_strings(&self) -> Result<(), SpecError> {
        let (ProgramSpec::Command(argv) | ProgramSpec::Lines(argv)) = &self.program;
        let ExecEnvironment { dir, stdin, stdout, stderr, env, .. } = &self.setting;
        let files = [Some(dir), stdin.as_ref(), stdout.as_ref(), stderr.as_ref()];
        let variables = env.iter().flat_map(|(key, value)| [key, value]);
        if argv.iter().chain(files.into_iter().flatten()).chain(variables).any(|text| text.contains(&0)) {
            return Err(SpecError::NulByte);
        }
        if let Some((key, _)) = env.iter().find(|(key, _)| key.is_empty() || key.contains(&b'=')) {
            return Err(SpecError::InvalidEnvName(String::from_utf8_lossy(key).into_owned()));
        }
        let is_shared = |path: &&OsBytes| !path.windows(2).any(|two| two == b"%a");
        // An agent checks Slurm's placeholders before it submits the job.
        let needs_index =
            self.array.is_some() && !self.options.appends_output && !self.options.has_slurm_patterns;
        if needs_index && [stdout, stderr].into_iter().flatten().any(|path| is_shared(&path)) {
            return Err(SpecError::TasksShareOutputFile);
        }
        Ok(())
    }
}

impl ExecEnvironment {
    /// Returns the memory that all processes of a task may use together.
    #[must_use]
    pub fn memory_limit_bytes(&self) -> Option<u64> {
        self.limits.iter().find(|limit| limit.resource == TASK_MEMORY_PSEUDO_RLIMIT)?.hard
    }

    /// Creates an environment in `dir` with no input, no variables, and output that homing stores.
    #[must_use]
    pub fn in_dir(dir: OsBytes) -> ExecEnvironment {
        ExecEnvironment {
            dir,
            stdin: None,
            stdout: None,
            stderr: None,
            env: Vec::new(),
            umask: 0o022,
            limits: Vec::new(),
            has_slurm_variables: false,
        }
    }
}

/// Validates a job name, which must not look like a job number.
///
/// # Errors
/// [`SpecError::InvalidName`].
pub fn check_name(name: &str) -> Result<(), SpecError> {
    let is_name_char = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '+');
    let starts_with_letter = name.starts_with(|c: char| c.is_ascii_alphabetic());
    if starts_with_letter && name.len() <= JOB_NAME_BYTES_MAX && name.chars().all(is_name_char) {
        return Ok(());
    }
    Err(SpecError::InvalidName(name.chars().take(JOB_NAME_BYTES_MAX).collect()))
}
