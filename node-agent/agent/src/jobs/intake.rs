//! Job submission: validates a job against the cluster before it is proposed to the queue.

use cluster::queue::limits::Limit;
use cluster::queue::{
    CHANGES_MAX, Command, Condition, Dependency, Home, JobChange, JobEvent, JobSpec, Queue, Refused, Reply,
    Restart, Submission, UserLoad,
};
use cluster::{ClusterHandle, ProposalId, ProposeError};
use jobs::capacity::NodeCapacity;
use jobs::pending_submissions::PendingSubmissions;
use jobs::{capacity, file_pattern, launch, scratch};
use machine::clock::unix_ms;
use machine::exit::{ExitCode, Failure, error_chain};
use protocol::api::jobs::{JobResponse, NewJob};
use protocol::peer::Member;
use protocol::view::describe_removal;

use super::requests::JobResult;
use super::unapplied::UnappliedJobs;
use super::waiting::describe_cap;
use super::{Context, Jobs};
use crate::access::Caller;
use crate::consensus::{OUTDATED_NODES_HINT, set_address_command};
use crate::peers::capabilities::CAPABILITY_PROCESS_TREES;

impl Jobs {
    /// Validates a new job and completes it into a submission, resolving its dependencies and its home. Also
    /// returns a warning if that home is not the default one, or may give it no scratch directory.
    pub(super) fn prepare_submission(
        &self,
        context: &Context<'_>,
        caller: Caller,
        new_job: NewJob,
    ) -> Result<(Submission, Option<String>), Failure> {
        if let Some(reporter) = context.peers.reporter_of_removal() {
            return Err(submit_failure(ExitCode::Refused, describe_removal(&self.me.name, &reporter)));
        }
        new_job.check_limits()?;
        let NewJob { owner, mut spec, uses_default_home, memory_limit_bytes, after, after_any } = new_job;
        if let Some(bytes) = memory_limit_bytes {
            spec.limit_memory(bytes);
        }
        let state = self.cluster_state();
        state.queue.settings().apply_memory_rules(&mut spec);
        state.queue.settings().rules.apply(owner.uid, &mut spec).map_err(|why| {
            submit_failure(ExitCode::Refused, why).with_advice("see the limits and labels: homing queue show")
        })?;
        check_caps(&state.queue, owner.uid, &spec, "cannot submit")?;
        for condition in &mut spec.options.newer.conditions {
            let name = condition
                .index
                .map_or(condition.job.to_string(), |index| format!("{}_{index}", condition.job));
            let (job, index) = self.find_job_for_submission(caller, &name)?;
            (condition.job, condition.index) = (job.id, index);
        }
        for (list, any_end) in [(after, false), (after_any, true)] {
            for job in list {
                let (job, index) = self.find_job_for_submission(caller, &job)?;
                let event = if any_end { JobEvent::End } else { JobEvent::Success };
                match index.filter(|_| job.spec.array.is_some()) {
                    Some(_) => spec.options.newer.conditions.push(Condition { event, job: job.id, index }),
                    None => spec.after.push(Dependency { job: job.id, any_end }),
                }
            }
        }
        if spec.options.newer.failures_max.is_some() && spec.array.is_none() {
            return Err(submit_failure(ExitCode::Usage, "--max-fails applies only to an array or a batch"));
        }
        let may_repeat = spec.array.is_some() || spec.retries > 0 || spec.restart == Restart::Always;
        if spec.options.console_port.is_some() && may_repeat {
            let reason = "an interactive job runs once, so it can have no array, retries or restart";
            return Err(submit_failure(ExitCode::Usage, reason));
        }
        spec.encode_devices_as_rlimits();
        spec.check().map_err(|reason| submit_failure(ExitCode::Usage, reason))?;
        // The queue's own check mistakes `%%a` for an index. That check is replicated and must stay the same in all
        // versions, so check here.
        let files = [&spec.setting.stdout, &spec.setting.stderr];
        let differs_by_task = match spec.options.has_slurm_patterns {
            true => file_pattern::differs_by_task,
            false => launch::differs_by_task,
        };
        let needs_own_files = spec.array.is_some() && !spec.options.appends_output;
        if needs_own_files && !files.into_iter().flatten().all(|path| differs_by_task(path)) {
            let reason = "the tasks of the array would overwrite each other's output";
            return Err(match spec.options.has_slurm_patterns {
                true => submit_failure(ExitCode::Usage, reason)
                    .with_advice("put %a in the file name, or add --open-mode=append"),
                false => {
                    submit_failure(ExitCode::Usage, format!("{reason}, because %% stands for a literal %"))
                        .with_advice("put %a in the file name")
                }
            });
        }
        let nodes = self.node_capacities(context, &state);
        let mut warning = None;
        if uses_default_home && let Some(local_node) = nodes.first() {
            spec.home = capacity::default_home(&spec, local_node, &nodes).unwrap_or_else(|why| {
                let me = &self.me.name;
                warning = Some(format!(
                    "the job will use the files of another node, as with --home any ({me}: {why})"
                ));
                Home::Any
            });
        }
        let home = if let Home::Node(name) = &spec.home { Some(name) } else { None };
        for name in spec.nodes.iter().chain(&*spec.not_nodes).chain(home) {
            if !nodes.iter().any(|node| node.name == *name) {
                let node_names = nodes.iter().map(|node| node.name.as_str()).collect::<Vec<_>>().join(", ");
                let reason = format!("there is no node {name}; the nodes are {node_names}");
                return Err(submit_failure(ExitCode::NotFound, reason));
            }
        }
        let homes = nodes.iter().filter(|node| node.id != self.me.id && spec.allows_home(&node.name));
        let mut homes = homes.filter(|node| memory_limit_bytes.is_some() && node.is_reachable);
        if let Some(outdated) = homes.find(|node| !context.peers.supports(node.id, CAPABILITY_PROCESS_TREES))
        {
            let reason = format!(
                "{} could become its home, but runs a version that does not enforce --mem-limit",
                outdated.name
            );
            let hint = format!("upgrade {0}, or exclude it: --not-node {0}", outdated.name);
            return Err(submit_failure(ExitCode::Version, reason).with_advice(hint));
        }
        // Caps and fair share count only the cores that it reserves.
        if spec.is_exclusive()
            && nodes.iter().any(|node| spec.allows_home(&node.name) && node.resources.cores > spec.cpus)
        {
            return Err(submit_failure(
                ExitCode::Usage,
                "an exclusive job must reserve all cores of each node that it may use",
            ));
        }
        check_fits_a_node(&spec, &nodes, "cannot submit")?;
        let warning = warning
            .into_iter()
            .chain(missing_scratch_warning(&spec, &nodes))
            .reduce(|first, next| format!("{first}; {next}"));
        Ok((Submission { owner, origin: self.me.id, spec, at_unix_ms: unix_ms() }, warning))
    }

    /// Returns the number of the job that has been queued under this ID, if any.
    pub(super) fn job_submitted_as(&self, submission_id: &ProposalId) -> Option<u64> {
        match self.cluster_state().outcome(submission_id)? {
            Ok(cluster::Reply::Queue(Reply::Submitted { job })) => Some(job),
            _ => None,
        }
    }

    /// Fails if a job would break root's limits, or could never run, after these changes by user `by`.
    pub(super) fn check_changes(
        &self,
        context: &Context<'_>,
        (job, by): (u64, u32),
        changes: &[JobChange],
        summary: &str,
    ) -> Result<(), Failure> {
        let limit = Limit { max: CHANGES_MAX, what: "changes at once" };
        limit.check(changes.len()).map_err(|why| Failure::new(ExitCode::Refused, summary, why))?;
        let state = self.cluster_state();
        let Some(job) = state.queue.job(job) else { return Ok(()) };
        // Otherwise a job that requeues itself would keep a time limit for ever that root has since forbidden.
        if changes.iter().any(|change| matches!(change, JobChange::Requeue(_))) {
            state.queue.settings().rules.check_time_limit(by, job.spec.time_limit_ms).map_err(|why| {
                let advice = format!("shorten its limit first: homing update {} --time-limit TIME", job.id);
                Failure::new(ExitCode::Refused, summary, why).with_advice(advice)
            })?;
        }
        let mut spec = job.spec.clone();
        if changes.iter().filter(|change| change.resize(&mut spec, state.queue.settings())).count() == 0 {
            return Ok(());
        }
        check_caps(&state.queue, job.owner.uid, &spec, summary)?;
        check_fits_a_node(&spec, &self.node_capacities(context, &state), summary)
    }
}

/// Warns if a script names its scratch directory and may start at an earlier release, where `cd $SLURM_TMPDIR` enters the
/// user's home directory.
fn missing_scratch_warning(spec: &JobSpec, nodes: &[NodeCapacity]) -> Option<String> {
    let script = String::from_utf8_lossy(&spec.options.script.as_ref()?.text);
    // A job that is submitted from another one inherits the name of that one's directory.
    let is_own = |value: &str| !value.is_empty() && scratch::task_directory(value.as_ref()).is_none();
    let is_given = |name: &str| {
        spec.setting
            .env
            .iter()
            .any(|(key, value)| key == name.as_bytes() && is_own(&String::from_utf8_lossy(value)))
    };
    let name = [scratch::SLURM_VARIABLE, scratch::VARIABLE]
        .into_iter()
        .find(|name| script.contains(name) && !is_given(name))?;
    let home = &nodes.iter().find(|node| node.runs_other_version && spec.allows_home(&node.name))?.name;
    Some(format!(
        "the script uses {name}, which will be unset if it starts at {home}; upgrade that node, or exclude it"
    ))
}

fn check_caps(queue: &Queue, uid: u32, spec: &JobSpec, summary: &str) -> Result<(), Failure> {
    if let Some((kind, cap)) = queue.settings().exceeded_cap(uid, UserLoad::default(), spec) {
        let reason = format!("one task would exceed your cap of {}", describe_cap(kind, cap));
        return Err(
            Failure::new(ExitCode::Refused, summary, reason).with_advice("see the caps: homing queue show")
        );
    }
    Ok(())
}

fn check_fits_a_node(spec: &JobSpec, nodes: &[NodeCapacity], summary: &str) -> Result<(), Failure> {
    let obstacles = capacity::reasons_job_cannot_run(spec, nodes);
    if !obstacles.is_empty() {
        let summary = format!("{summary}: no node can ever run the job");
        let hint = "request fewer resources, or add a node that has them";
        return Err(Failure::with_texts(ExitCode::Refused, summary, obstacles).with_advice(hint));
    }
    Ok(())
}

/// Proposes a submission to the queue, and returns the response with the job's ID.
pub(super) async fn submit(
    handle: ClusterHandle,
    pending_submissions: PendingSubmissions,
    unapplied_jobs: UnappliedJobs,
    proposal_id: ProposalId,
    submission: Submission,
    warning: Option<String>,
) -> JobResult {
    let summary = "cannot submit";
    let cluster_state = handle.state().borrow().clone();
    // A retried submission may already be in the queue.
    let is_new = cluster_state.outcome(&proposal_id).is_none();
    let claim = pending_submissions.reserve_capacity(&cluster_state.queue, &submission);
    if is_new && claim.is_none() {
        return Err(proposal_failure(summary, &cluster::Refused::Queue(Refused::Full).into()));
    }
    let uid = submission.owner.uid;
    let command = cluster::Command::Queue(Command::Submit(Box::new(submission)));
    match handle.propose_and_wait_applied(proposal_id, command).await {
        Ok(cluster::Reply::Queue(Reply::Submitted { job })) => Ok(JobResponse::Submitted { job, warning }),
        // A workflow manager would answer a failure by submitting the job again.
        Err(ProposeError::NotApplied(Some(cluster::Reply::Queue(Reply::Submitted { job })))) => {
            unapplied_jobs.add(&handle, job, uid, claim);
            let warning =
                warning.map_or_else(|| LAG_WARNING.to_owned(), |other| format!("{other}; {LAG_WARNING}"));
            Ok(JobResponse::Submitted { job, warning: Some(warning) })
        }
        Ok(other) => {
            Err(submit_failure(ExitCode::Failed, format!("unexpected reply from the cluster: {other:?}")))
        }
        Err(error) => Err(proposal_failure(summary, &error)),
    }
}

/// Commits a harmless command under the ID of a submission. The log applies each ID once, so this either returns the job
/// that a copy of the submission has queued, or keeps all copies from queueing one.
pub(super) async fn settle(
    handle: ClusterHandle,
    me: Member,
    unapplied_jobs: UnappliedJobs,
    proposal_id: ProposalId,
    uid: u32,
) -> JobResult {
    match handle.propose_and_wait_applied(proposal_id, set_address_command(&me)).await {
        Ok(cluster::Reply::Queue(Reply::Submitted { job })) => {
            Ok(JobResponse::Submitted { job, warning: None })
        }
        Err(ProposeError::NotApplied(Some(cluster::Reply::Queue(Reply::Submitted { job })))) => {
            unapplied_jobs.add(&handle, job, uid, None);
            Ok(JobResponse::Submitted { job, warning: Some(LAG_WARNING.to_owned()) })
        }
        Ok(_) | Err(ProposeError::NotApplied(_) | ProposeError::Refused(cluster::Refused::Queue(_))) => {
            Ok(JobResponse::Done)
        }
        Err(error) => Err(proposal_failure("cannot submit", &error)),
    }
}

/// Converts the error of a failed queue command into a user-facing failure with a hint.
pub(super) fn proposal_failure(summary: &str, error: &ProposeError) -> Failure {
    let (code, hint) = match error {
        ProposeError::Refused(cluster::Refused::Queue(refusal)) => match refusal {
            Refused::NoSuchJob { .. } | Refused::NoSuchTask { .. } => {
                (ExitCode::NotFound, "list the jobs: homing jobs --all")
            }
            Refused::NotOwner { .. } => (ExitCode::NotAllowed, "ask its owner or root"),
            Refused::OnlyRoot { .. } => (ExitCode::NotAllowed, "ask root"),
            Refused::InvalidChange(_) | Refused::AlreadyFinished { .. } => {
                (ExitCode::Refused, "see homing jobs --all")
            }
            Refused::NameTaken { .. } => {
                (ExitCode::Failed, "choose another name, or use --job-name, whose names may repeat")
            }
            Refused::TooMany | Refused::Full => {
                (ExitCode::Failed, "wait until some jobs have finished, or use a job array")
            }
            Refused::TooLong { .. } => (ExitCode::Failed, "put long arguments into a file, or split the job"),
            Refused::NoWaitingTasks { .. } => (
                ExitCode::Refused,
                "pause running tasks with homing kill -s STOP, and resume them with -s CONT",
            ),
            Refused::InvalidSpec(_) => (ExitCode::Usage, "see homing submit --help"),
            _ => (ExitCode::Failed, "see homing jobs --all"),
        },
        ProposeError::Refused(cluster::Refused::NotAllowed) => (
            ExitCode::NotAllowed,
            "run this on the node where the job was submitted, or on a Raft server: homing raft status",
        ),
        ProposeError::Refused(cluster::Refused::OutdatedNodes { .. }) => {
            (ExitCode::Version, OUTDATED_NODES_HINT)
        }
        ProposeError::NoQuorum { .. } | ProposeError::RaftStopped(_) => (
            ExitCode::NoAgent,
            "the command may still take effect when Raft has a quorum again: check homing jobs before \
             retrying",
        ),
        ProposeError::NotApplied(_) | ProposeError::Refused(cluster::Refused::RetriedTooLate) => {
            (ExitCode::NoAgent, UNCONFIRMED_HINT)
        }
        _ => (ExitCode::Failed, "see the agent's log"),
    };
    Failure::new(code, summary, error_chain(error)).with_advice(hint)
}

fn submit_failure(code: ExitCode, reason: impl std::fmt::Display) -> Failure {
    Failure::new(code, "cannot submit", reason)
}

const LAG_WARNING: &str =
    "the job is queued, but this node cannot show it until the Raft servers respond again";

/// Advice for a command that the Raft servers have handled, while this node cannot show its result.
pub(super) const UNCONFIRMED_HINT: &str =
    "the command may have taken effect: check homing jobs on a Raft server before retrying";
