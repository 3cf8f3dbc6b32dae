//! The text of a job's script as it was submitted, which needs storage format 3.

use serde::{Deserialize, Serialize};
use transport::NodeId;

use super::{JobSpec, OsBytes, ProgramSpec, Queue, Refused, SpecError, TaskId};

/// A script as it was submitted. A task runs this text if the script's file no longer has it.
#[derive(Clone, derive_more::Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredScript {
    /// The contents of the file, which may include secrets.
    #[serde(with = "transport::wire::bytes")]
    #[debug("{} bytes", text.len())]
    pub text: Vec<u8>,
    /// The program that runs the text, and its argument if it has one.
    pub interpreter: Vec<OsBytes>,
    /// Position of the script's path in the job's command. It is 0 if the file is executed directly.
    pub path_index: usize,
    /// Whether the file was written just before the submission, so that the submitter may be about to rewrite or
    /// remove it.
    pub may_be_temporary: bool,
    /// Whether the text always runs, because the path in the command is only its name.
    pub has_no_file: bool,
}

impl JobSpec {
    /// Returns the path of the script whose text is stored, relative to the working directory.
    #[must_use]
    pub fn script_path(&self) -> Option<&OsBytes> {
        let ProgramSpec::Command(words) = &self.program else { return None };
        words.get(self.options.script.as_ref()?.path_index)
    }

    pub(super) fn check_script(&self) -> Result<(), SpecError> {
        match &self.options.script {
            Some(script) if script.text.len() > SCRIPT_BYTES_MAX => Err(SpecError::ScriptTooLong),
            Some(script) if script.interpreter.is_empty() || self.script_path().is_none() => {
                Err(SpecError::NoProgram)
            }
            _ => Ok(()),
        }
    }
}

impl Queue {
    /// Records that a running attempt uses the stored script. Repeating it changes nothing.
    pub(super) fn mark_stored_script_used(
        &mut self,
        id: TaskId,
        attempt: u32,
        node: NodeId,
    ) -> Result<(), Refused> {
        let job = self.job_of_task_mut(id)?;
        if !job.running_attempt(id, attempt, node)?.marks.has_used_stored_script {
            job.tasks.entry(id.index).or_default().marks.has_used_stored_script = true;
            job.marks.stored_script_tasks += 1;
        }
        Ok(())
    }
}

/// Maximum size of a stored script.
pub const SCRIPT_BYTES_MAX: usize = 128 * 1024;
