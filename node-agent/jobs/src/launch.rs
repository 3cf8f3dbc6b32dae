//! The launch description that a job's parent needs to start one attempt of one task.

use std::io;
use std::path::{Path, PathBuf};

use cluster::format::is_default;
use cluster::queue::{AttemptEnd, ExecEnvironment, Job, JobOptions, JobOwner, OsBytes, ProgramSpec, TaskId};
use machine::exit::{ExitCode, Failure};
use machine::procfs;
use serde::{Deserialize, Serialize};
use transport::wire::added;
use transport::wire::stored::{self, StorageFormat};

use crate::file_pattern::PatternValues;

/// Everything that a home node needs to start one attempt of one task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Launch {
    /// ID of the task.
    pub task: TaskId,
    /// Attempt number, counted from 0.
    pub attempt: u32,
    /// Submission time of the job, which distinguishes it from a job with the same number in another cluster.
    pub submitted_unix_ms: u64,
    /// The user that the program runs as.
    pub owner: JobOwner,
    /// The program and its arguments.
    pub command: Vec<OsBytes>,
    /// Working directory, environment, standard streams and limits.
    pub setting: ExecEnvironment,
    /// Maximum run time of the attempt.
    pub time_limit_ms: Option<u64>,
    /// Path of the agent's socket, for notifying it when the attempt starts or ends.
    pub agent: PathBuf,
    /// The wardens' runtime directory, through which they tell the job's parent that a migrated process was lost.
    pub wardens: PathBuf,
    /// The boot in which the record was created. It is not synced to disk, so in a later boot it does not prove that
    /// the program was never started. Releases up to 162d9ef omit this, and sync their records.
    #[serde(default, with = "added")]
    pub boot_id: Option<String>,
    /// Whether the task is [prefetched](crate::prefetch), so that only a permit with the record's lock can start it.
    #[serde(default, with = "added")]
    pub is_prefetched: bool,
    /// The settings that need storage format 3.
    #[serde(default, with = "added", skip_serializing_if = "is_default")]
    pub options: JobOptions,
}

impl Launch {
    /// Builds the launch description for attempt `attempt` of task `index` of `job`, whose home is called `node`.
    pub(crate) fn for_attempt(
        job: &Job,
        index: u32,
        attempt: u32,
        node: &str,
        agent: &Path,
        wardens: &Path,
    ) -> Launch {
        let spec = &job.spec;
        let task = TaskId { job: job.id, index };
        let command = match &spec.program {
            ProgramSpec::Command(command) => command.clone(),
            ProgramSpec::Lines(lines) => {
                let line = usize::try_from(index).ok().and_then(|index| lines.get(index));
                vec![b"/bin/sh".to_vec(), b"-c".to_vec(), line.cloned().unwrap_or_default()]
            }
        };
        let mut setting = spec.setting.clone();
        [setting.stdin, setting.stdout, setting.stderr] = stream_paths(job, index, node);
        let env = &mut setting.env;
        env.push((JOB_ID_ENV.into(), job.id.to_string().into()));
        env.push((ATTEMPT_ENV.into(), attempt.to_string().into()));
        // `make -j0` fails and `xargs -P0` has no limit, so a task that reserves no core gets 1.
        env.push((CPUS_ENV.into(), spec.cpus.max(1).to_string().into()));
        if spec.array.is_some() {
            env.push((TASK_INDEX_ENV.into(), index.to_string().into()));
        }

        Launch {
            task,
            attempt,
            submitted_unix_ms: job.at_unix_ms,
            // The parent does not need the name.
            owner: JobOwner { name: None, ..job.owner.clone() },
            command,
            setting,
            time_limit_ms: spec.time_limit_ms,
            agent: agent.to_owned(),
            wardens: wardens.to_owned(),
            boot_id: Some(procfs::boot_id()),
            is_prefetched: false,
            options: spec.options.clone(),
        }
    }

    pub(crate) fn is_of_array(&self) -> bool {
        self.setting.env.iter().any(|(name, _)| name == TASK_INDEX_ENV.as_bytes())
    }

    /// Encodes the description for a record's `launch` file.
    pub(crate) fn encode(&self) -> io::Result<Vec<u8>> {
        let format = self.options.required_format().max(StorageFormat::V2);
        stored::encode(self, format).map_err(io::Error::other)
    }
}

/// Returns whether a variable describes one task and is not set for every job, so that a job which that task submits
/// must not inherit it.
#[must_use]
pub fn is_task_variable(name: &str) -> bool {
    [TASK_INDEX_ENV, crate::program::login::REQUEST_VARIABLE].contains(&name)
        || name.starts_with("HOMING_RESOURCE_")
}

/// Converts the failure to start a job's program into the attempt's result, as the job queue stores it.
pub(crate) fn failure_to_attempt_end(failure: &Failure) -> AttemptEnd {
    let code = match failure.code {
        ExitCode::NotExecutable | ExitCode::CommandNotFound => failure.code as u8,
        _ => ExitCode::NotStarted as u8,
    };
    let reason = format!("{}: {}", failure.what, failure.why.join("; "));
    AttemptEnd::NotStarted { code, reason: reason.chars().take(FAILURE_REASON_CHARS_MAX).collect() }
}

/// Returns the files for the standard input, output and error of a task whose home is called `node`.
#[must_use]
pub fn stream_paths(job: &Job, index: u32, node: &str) -> [Option<OsBytes>; 3] {
    let [stdout, stderr] = job.spec.output_paths();
    let expand = |pattern: OsBytes| match job.spec.options.has_slurm_patterns {
        true => PatternValues::of_task(job, index, node).expand(&pattern),
        false => expand_placeholders(&pattern, TaskId { job: job.id, index }),
    };
    [job.spec.setting.stdin.clone(), stdout, stderr].map(|pattern| pattern.map(expand))
}

/// Returns whether a file name with placeholders expands to a different name for each task of an array.
#[must_use]
pub fn differs_by_task(path: &[u8]) -> bool {
    let name_for = |index| expand_placeholders(path, TaskId { job: 0, index });
    name_for(0) != name_for(1)
}

/// Expands `%j` to the job number and `%a` to the array index, as Slurm does.
#[must_use]
pub fn expand_placeholders(path: &[u8], task: TaskId) -> OsBytes {
    let mut expanded = Vec::with_capacity(path.len());
    let mut bytes = path.iter().copied().peekable();
    while let Some(byte) = bytes.next() {
        match bytes.next_if(|next| byte == b'%' && b"ja%".contains(next)) {
            Some(b'j') => expanded.extend(task.job.to_string().bytes()),
            Some(b'a') => expanded.extend(task.index.to_string().bytes()),
            _ => expanded.push(byte),
        }
    }
    expanded
}

/// Environment variable that holds the job number.
const JOB_ID_ENV: &str = "HOMING_JOB";

/// Environment variable that holds the task's array index.
const TASK_INDEX_ENV: &str = "HOMING_TASK";

/// Environment variable that holds the attempt number, counted from 0.
const ATTEMPT_ENV: &str = "HOMING_ATTEMPT";

/// Environment variable that holds the number of reserved cores.
const CPUS_ENV: &str = "HOMING_CPUS";

/// Maximum length of a recorded failure reason, in characters.
const FAILURE_REASON_CHARS_MAX: usize = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_in_file_names_are_expanded() {
        let task = TaskId { job: 71, index: 3 };
        for (pattern, name) in
            [("out", "out"), ("%j/%a.txt", "71/3.txt"), ("100%%", "100%"), ("%x%", "%x%"), ("", "")]
        {
            assert_eq!(expand_placeholders(pattern.as_bytes(), task), name.as_bytes(), "{pattern}");
        }
    }
}
