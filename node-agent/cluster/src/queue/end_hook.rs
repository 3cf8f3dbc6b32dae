//! The job that runs a user's command when another job has finished.
//!
//! The queue adds it in the same step in which the other job finishes, so it runs once, whichever agents fail. What that
//! step stores belongs to the storage format, so the hook's home applies the remaining limits.

use super::{Home, Job, JobSpec, ProgramSpec, Queue, Submission};
use crate::membership::Membership;

impl Queue {
    /// Submits the hook of a job that has just finished, if it has one.
    pub(super) fn submit_end_hook(&mut self, finished: &Job, at_unix_ms: u64) {
        let Some(mut spec) = hook_spec(finished) else { return };
        self.settings.apply_memory_rules(&mut spec);
        let submission =
            Submission { owner: finished.owner.clone(), origin: finished.origin, spec, at_unix_ms };
        // The finished job has freed a place and at least these bytes, so the limits of the queue hold.
        let spec_bytes = submission.spec_and_job_bytes().map_or(finished.spec_bytes, |(bytes, _)| bytes);
        let hook = self.add_job(submission, spec_bytes);
        let task = finished.stored_task(0).filter(|_| finished.spec.array.is_none());
        self.unplaced_hooks.push((hook, task.and_then(|task| task.state.last_home())));
    }

    /// Returns the time limit that a hook must get before it starts, if that is shorter than the stored one.
    #[must_use]
    pub fn shorter_time_limit_of_hook(&self, hook: &Job) -> Option<u64> {
        hook.hooked_job()?;
        // A limit that has been chosen for the hook itself replaces that of its job.
        let inherited = self.ended_spec(hook).filter(|_| !hook.marks.has_new_time_limit);
        let limits = [
            inherited.and_then(|spec| spec.time_limit_ms),
            self.settings.rules.longest_time_limit_of(hook.owner.uid),
        ];
        limits.into_iter().flatten().min().filter(|ms| hook.spec.time_limit_ms.is_none_or(|own| *ms < own))
    }

    /// Returns the memory limit of a job's tasks. That of a hook is at most that of its job.
    #[must_use]
    pub fn memory_limit_bytes(&self, job: &Job) -> Option<u64> {
        let specs = self.ended_spec(job).into_iter().chain([&job.spec]);
        specs.filter_map(JobSpec::memory_limit_bytes).min()
    }

    fn ended_spec(&self, hook: &Job) -> Option<&JobSpec> {
        self.job(hook.hooked_job()?)
            .filter(|ended| ended.owner.uid == hook.owner.uid)
            .map(|ended| &ended.spec)
    }

    /// Gives the hooks that the last command has added the home of their job. The queue itself knows no names of nodes.
    pub(crate) fn place_end_hooks(&mut self, membership: &Membership) {
        for (hook, ran_at) in std::mem::take(&mut self.unplaced_hooks) {
            let Some(Job { spec, .. }) = self.job_mut(hook) else { continue };
            let member = match (ran_at, &spec.home) {
                (Some(node), _) => membership.nodes().get(&node),
                (None, Home::Node(name)) => membership.by_name(name).map(|(_, node)| node),
                (None, Home::Any) => continue,
            };
            match member {
                Some(node) => spec.home = Home::Node(node.name.clone()),
                None => {
                    (spec.home, spec.nodes, spec.setting.dir) = (Home::Any, Vec::new().into(), b"/".to_vec())
                }
            }
        }
    }
}

impl Job {
    /// Returns the number of the job whose hook this is. A job that imitates a hook only gets further limits.
    #[must_use]
    pub fn hooked_job(&self) -> Option<u64> {
        let number = self.spec.options.name.as_deref()?.strip_prefix(NAME_PREFIX)?;
        let mut env = self.spec.setting.env.iter().rev();
        env.find(|(name, value)| name == JOB_VARIABLE.as_bytes() && value == number.as_bytes())?;
        number.parse().ok()
    }

    /// Returns whether [`Queue::memory_limit_bytes`] can return a limit for this job.
    #[must_use]
    pub fn may_have_memory_limit(&self) -> bool {
        self.spec.memory_limit_bytes().is_some() || self.hooked_job().is_some()
    }
}

impl JobSpec {
    /// Returns the bytes by which the description of the job's hook can exceed its own.
    pub(super) fn end_hook_extra_bytes(&self) -> usize {
        if self.options.end_hook.is_some() { EXTRA_BYTES_MAX } else { 0 }
    }
}

fn hook_spec(job: &Job) -> Option<JobSpec> {
    let (command, end) = (job.spec.options.end_hook.as_ref()?, job.result()?);
    let words = ["/bin/sh", "-c", command].map(|word| word.as_bytes().to_vec()).to_vec();
    let mut spec = JobSpec {
        program: ProgramSpec::Command(words),
        cpus: 0,
        priority: job.spec.priority,
        home: job.spec.home.clone(),
        nodes: job.spec.nodes.clone(),
        not_nodes: job.spec.not_nodes.clone(),
        time_limit_ms: Some(END_HOOK_TIME_LIMIT_MS),
        ..JobSpec::new(Vec::new(), job.spec.setting.dir.clone(), Home::Any)
    };
    spec.options.name = Some(format!("{NAME_PREFIX}{}", job.id));
    let (setting, original) = (&mut spec.setting, &job.spec.setting);
    setting.umask = original.umask;
    setting.limits.extend(original.limits.iter().filter(|limit| !limit.is_pseudo()));
    let variables = [
        (JOB_VARIABLE, job.id.to_string()),
        ("HOMING_ENDED_STATE", end.name().to_owned()),
        ("HOMING_ENDED_CAUSE", end.cause().to_owned()),
        ("HOMING_ENDED_CODE", end.exit_code().to_string()),
    ];
    setting.env.extend(original.env.iter().filter(|(name, _)| !name.starts_with(b"HOMING_ENDED_")).cloned());
    setting.env.extend(variables.map(|(name, value)| (name.into(), value.into_bytes())));
    Some(spec)
}

const NAME_PREFIX: &str = "end-of-";

const JOB_VARIABLE: &str = "HOMING_ENDED_JOB";

/// The longest time limit of a hook. It reserves no core, so it must not do a job's work.
pub const END_HOOK_TIME_LIMIT_MS: u64 = 600_000;

/// A bound for the hook's variables, name, shell and memory limit.
const EXTRA_BYTES_MAX: usize = 512;
