//! Changes to a job after its submission. They need storage format 3.

use serde::{Deserialize, Serialize};

use super::{Job, JobSpec, PRIORITY_MAX, Queue, QueueSettings, Refused, SpecError, Task};

/// A change to an unfinished job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobChange {
    /// Sets or removes the time limit of all tasks, including the running ones.
    TimeLimit(Option<u64>),
    /// Sets the priority.
    Priority(u8),
    /// Sets the earliest time at which a task may start.
    Begin(u64),
    /// Holds the job until root releases it.
    HoldAsRoot,
    /// Stops the running tasks, or the one with this index, and lets them wait for another attempt.
    Requeue(Option<u32>),
    /// Sets the cores of each task, while none runs.
    Cpus(u32),
    /// Sets the memory of each task, while none runs.
    Memory(u64),
    /// Holds the job, and suspends its running tasks.
    Suspend,
}

impl JobChange {
    /// Applies this to a description if it changes the size of a task. Returns whether it does.
    pub fn resize(self, spec: &mut JobSpec, settings: &QueueSettings) -> bool {
        match self {
            JobChange::Cpus(cpus) => {
                spec.cpus = cpus;
                let per_task =
                    cpus.checked_div(spec.slurm_number("SLURM_NTASKS").unwrap_or(0)).unwrap_or(cpus);
                replace_variable(spec, "SLURM_CPUS_ON_NODE", cpus.max(1).into());
                replace_variable(spec, "SLURM_JOB_CPUS_PER_NODE", cpus.max(1).into());
                replace_variable(spec, "SLURM_CPUS_PER_TASK", per_task.max(1).into());
            }
            JobChange::Memory(bytes) => {
                if settings.is_memory_a_limit && spec.memory_limit_bytes() == Some(spec.memory_bytes) {
                    spec.remove_memory_limit();
                }
                spec.memory_bytes = bytes;
                settings.apply_memory_rules(spec);
                replace_variable(spec, "SLURM_MEM_PER_NODE", spec.memory_bytes >> 20);
            }
            _ => return false,
        }
        replace_variable(spec, "SLURM_MEM_PER_CPU", (spec.memory_bytes >> 20) / u64::from(spec.cpus.max(1)));
        true
    }
}

impl JobSpec {
    /// Returns the value of a variable that repeats a request of a Slurm script, if the job has it.
    #[must_use]
    pub fn slurm_number(&self, name: &str) -> Option<u32> {
        let env = self.setting.has_slurm_variables.then_some(&self.setting.env)?;
        let (_, value) = env.iter().rfind(|(known, _)| known == name.as_bytes())?;
        str::from_utf8(value).ok()?.parse().ok()
    }
}

/// Changes a variable that repeats a request of a Slurm script, if the job has it.
fn replace_variable(spec: &mut JobSpec, name: &str, number: u64) {
    let variable = spec.setting.env.iter_mut().rfind(|(known, _)| known == name.as_bytes());
    if let Some((_, value)) = variable.filter(|_| spec.setting.has_slurm_variables) {
        *value = number.to_string().into_bytes();
    }
}

impl Queue {
    /// Applies all changes on behalf of user `uid`, or none.
    pub(super) fn update(&mut self, id: u64, uid: u32, changes: &[JobChange]) -> Result<(), Refused> {
        let mut job = Job::clone(self.job_if_owner_or_root(id, uid)?);
        if job.is_finished() {
            return Err(Refused::AlreadyFinished { job: id });
        }
        if changes.len() > CHANGES_MAX {
            return Err(Refused::InvalidChange(format!("at most {CHANGES_MAX} changes can be made at once")));
        }
        changes.iter().try_for_each(|change| self.change(&mut job, uid, *change))?;
        if let Some(stored) = self.job_mut(id) {
            *stored = job;
        }
        self.end_unwanted_suspensions(id, None);
        Ok(())
    }

    fn change(&self, job: &mut Job, uid: u32, change: JobChange) -> Result<(), Refused> {
        let id = job.id;
        let only_root = |what: &str| Refused::OnlyRoot { job: id, what: what.to_owned() };
        match change {
            JobChange::TimeLimit(Some(0)) => return Err(invalid(SpecError::ZeroTimeLimit)),
            JobChange::TimeLimit(limit_ms) => {
                let is_longer = limit_ms.unwrap_or(u64::MAX) > job.spec.time_limit_ms.unwrap_or(u64::MAX);
                if is_longer {
                    // The tasks may have started ahead of other jobs because of their limit.
                    if uid != 0 && job.running_count() > 0 {
                        return Err(only_root("extend the time limit of the running"));
                    }
                    if uid != 0 && job.has_stopped_task() {
                        return Err(only_root("extend the time limit of the stopped"));
                    }
                    self.settings.rules.check_time_limit(uid, limit_ms).map_err(invalid)?;
                }
                job.spec.time_limit_ms = limit_ms;
                job.marks.has_new_time_limit = true;
            }
            JobChange::Priority(priority) if priority > PRIORITY_MAX => {
                return Err(invalid(SpecError::PriorityTooHigh(priority)));
            }
            JobChange::Priority(priority) => job.spec.priority = priority,
            JobChange::HoldAsRoot if uid != 0 => return Err(only_root("place such a hold on")),
            JobChange::Begin(_) | JobChange::HoldAsRoot if job.waiting_count() == 0 => {
                return Err(Refused::NoWaitingTasks { job: id });
            }
            JobChange::Begin(_) if uid != 0 && job.has_stopped_task() => {
                return Err(only_root("defer the stopped"));
            }
            JobChange::Begin(unix_ms) => job.spec.options.begin_unix_ms = Some(unix_ms),
            JobChange::HoldAsRoot => (job.held, job.marks.is_held_by_root) = (true, true),
            JobChange::Cpus(_) | JobChange::Memory(_) if job.tasks.values().any(Task::is_in_progress) => {
                return Err(invalid(
                    "its cores and memory can be changed only while none of its tasks runs or is suspended",
                ));
            }
            JobChange::Cpus(_) if job.spec.is_exclusive() => {
                return Err(invalid("it has all cores of a node"));
            }
            JobChange::Cpus(cpus) if cpus.max(1) < job.spec.slurm_number("SLURM_NTASKS").unwrap_or(0) => {
                return Err(invalid("it needs a core for each of its --ntasks"));
            }
            JobChange::Cpus(_) | JobChange::Memory(_) => drop(change.resize(&mut job.spec, &self.settings)),
            JobChange::Requeue(_) | JobChange::Suspend if job.spec.options.console_port.is_some() => {
                return Err(invalid("it is interactive"));
            }
            JobChange::Suspend if uid != 0 && job.marks.is_held_by_root => {
                return Err(only_root("change its hold of"));
            }
            JobChange::Suspend => job.request_suspension(uid),
            JobChange::Requeue(_) if job.spec.options.forbids_requeue => {
                return Err(invalid("it was submitted with --no-requeue"));
            }
            JobChange::Requeue(index) => {
                let running = job.stored_tasks().filter(|(_, task)| task.is_in_progress());
                let selected: Vec<u32> =
                    running.map(|(at, _)| at).filter(|at| index.is_none_or(|index| index == *at)).collect();
                if selected.is_empty() {
                    return Err(invalid("only a running task can be requeued"));
                }
                for at in selected {
                    job.tasks.entry(at).or_default().marks.is_requeue_requested = true;
                }
            }
        }
        Ok(())
    }
}

fn invalid(why: impl ToString) -> Refused {
    Refused::InvalidChange(why.to_string())
}

impl Job {
    pub(super) fn lift_hold(&mut self) {
        (self.held, self.marks.is_held_by_root, self.marks.is_held_by_restore) = (false, false, false);
    }

    /// Returns whether the job's tasks may start at this time.
    #[must_use]
    pub fn has_begun(&self, unix_ms: u64) -> bool {
        self.spec.options.begin_unix_ms.is_none_or(|begin| begin <= unix_ms)
    }
}

impl Task {
    /// Returns whether the task's home must stop the current attempt, because it is cancelled or requeued.
    #[must_use]
    pub fn must_stop(&self) -> bool {
        self.cancel.is_some() || self.marks.is_requeue_requested
    }
}

/// Maximum number of changes in one update.
pub const CHANGES_MAX: usize = 8;

#[cfg(test)]
mod tests;
