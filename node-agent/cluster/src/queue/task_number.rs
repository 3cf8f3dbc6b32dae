//! A plain number for each task of an array of a Slurm script, which scripts use in arithmetic and in file names.
//!
//! As in Slurm, the tasks take job numbers: those that follow the job's own. That needs storage format 3, so the tasks
//! of a job without a stored script get numbers above all job numbers instead.

use super::{ARRAY_TASKS_MAX, Job, JobSpec, Queue, TaskId};

impl JobSpec {
    /// Returns how many job numbers the tasks take.
    pub(super) fn reserved_task_numbers(&self) -> u32 {
        let reserves =
            self.options.script.is_some() && self.setting.has_slurm_variables && self.array.is_some();
        if reserves { self.task_count() } else { 0 }
    }
}

impl Job {
    /// Returns the number that identifies a task among all jobs and tasks. Outside an array it is the job's number.
    #[must_use]
    pub fn task_number(&self, index: u32) -> u64 {
        let Some(array) = &self.spec.array else { return self.id };
        self.first_task_number() + u64::from(array.task_count() - array.count_from(index))
    }

    fn first_task_number(&self) -> u64 {
        match self.spec.reserved_task_numbers() {
            0 => UNRESERVED_NUMBERS_START + self.id * u64::from(ARRAY_TASKS_MAX),
            _ => self.id + 1,
        }
    }
}

impl Queue {
    /// Returns the task of an array that has this [number](Job::task_number).
    #[must_use]
    pub fn array_task_by_number(&self, number: u64) -> Option<TaskId> {
        let job = match number.checked_sub(UNRESERVED_NUMBERS_START) {
            Some(offset) => self.job(offset / u64::from(ARRAY_TASKS_MAX))?,
            None => self.jobs.get_prev(&number)?.1,
        };
        let position = u32::try_from(number.checked_sub(job.first_task_number())?).ok()?;
        Some(TaskId { job: job.id, index: job.spec.array.as_ref()?.nth(position)? })
    }
}

/// Start of the task numbers that are not taken from the job numbers.
const UNRESERVED_NUMBERS_START: u64 = 1_000_000_000_000;
