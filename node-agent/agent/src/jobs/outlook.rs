//! Predicts what a lost guest, a reboot and a power cut would do to this home's tasks.

use std::path::PathBuf;
use std::time::Duration;

use cluster::queue::{Job, Restart, Suspension, TaskId};
use futures::future::join_all;
use itertools::Itertools;
use jobs::outlook::{AwayPart, obstacle_to_saving};
use jobs::record::TaskRecord;
use protocol::api::outlook::{Outlook, OutlookQuery, Prospect};
use protocol::control::RecoveryStatus;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::rows::owner_name;
use super::{Context, Jobs};
use crate::access::Caller;
use crate::access::private::Owner;
use crate::warden_client::fetch_status;

/// The event loop's snapshot of a running task.
struct RunningTask {
    record: TaskRecord,
    obstacle: Option<&'static str>,
    away: AwayPart,
    /// The socket of each family's home warden, and its last status.
    families: Vec<(PathBuf, Option<RecoveryStatus>)>,
    has_periodic_checkpoints: bool,
    /// Limits the threads that one user's processes can block.
    claim: Option<Box<dyn Send>>,
}

impl Jobs {
    pub(crate) fn outlooks(
        &self,
        context: &Context<'_>,
        caller: Caller,
        query: OutlookQuery,
    ) -> impl Future<Output = Vec<Outlook>> + use<> {
        let queue = &self.cluster_state().queue;
        let ids = match query {
            OutlookQuery::Task(id) => vec![id],
            OutlookQuery::Process(pid) => {
                context.programs.attempt_of(pid).map(|it| it.task).into_iter().collect()
            }
            OutlookQuery::After(last) => {
                let running = queue.running_tasks().filter(|(.., task)| task.home() == Some(self.me.id));
                let all = running.map(|(id, ..)| id).chain(queue.tasks_suspended_at(self.me.id));
                all.filter(|id| Some(*id) > last).k_smallest(TASKS_PER_REPLY).collect()
            }
        };
        let predict = |id: TaskId| {
            let job = queue.job(id.job)?;
            let task = job.stored_task(id.index).filter(|task| task.home() == Some(self.me.id))?;
            let record = TaskRecord::for_attempt(&self.records_dir, id, task.attempt);
            let program = self.local_tasks.get(&id).and_then(|local| local.program.as_ref());
            let confinement = program.and_then(|program| context.programs.confinement_of(program.pid));
            let obstacle = queue.obstacle_to_suspension(id).or(job.spec.obstacle_to_saving());
            let obstacle = obstacle.or(confinement.map(|_| "it is confined"));
            let state = match task.suspension() {
                Some(suspension) => Err(of_suspended(suspension, &record)),
                None if job.task_result(id.index).is_some() => return None,
                None => Ok(RunningTask::new(context, (job, id), record, obstacle)),
            };
            let owner = Owner::of_job(job, self.me.id);
            let (label, user, may_read) =
                (job.task_label(id.index), owner_name(job, owner), owner.trusts(caller));
            let restarts = job.spec.restart == Restart::Always;
            Some(async move {
                let prospects = match state {
                    Ok(running) => running.predict().await,
                    Err(prospects) => prospects,
                };
                let [lost_guest, reboot, power_cut] =
                    prospects.map(|it| Prospect { reason: it.reason.filter(|_| may_read), ..it });
                Outlook {
                    job: id.job,
                    index: id.index,
                    id: label,
                    user,
                    restarts,
                    lost_guest,
                    reboot,
                    power_cut,
                }
            })
        };
        join_all(ids.into_iter().filter_map(predict).collect_vec())
    }
}

impl RunningTask {
    fn new(
        Context { programs, peers, .. }: &Context<'_>,
        (job, id): (&Job, TaskId),
        record: TaskRecord,
        obstacle: Option<&'static str>,
    ) -> RunningTask {
        let claim = programs.surveys.claim(job.owner.uid, 1).ok();
        let mut task = RunningTask {
            record,
            obstacle,
            away: AwayPart::default(),
            families: Vec::new(),
            has_periodic_checkpoints: job.spec.options.newer.checkpoint_interval_ms.is_some(),
            claim: claim.map(|claim| Box::new(claim) as Box<dyn Send>),
        };
        for family in programs.families.away_or_moving() {
            let is_of_task = |pid: &u32| programs.attempt_of(*pid).is_some_and(|attempt| attempt.task == id);
            let Some(pid) = family.pids().find(is_of_task) else { continue };
            let first = family.status.process;
            let socket = programs.supervisor.home_socket(first.pid, first.start_ticks);
            task.away.pids.extend(family.pids());
            task.away.memory_bytes += programs.family_rss_bytes(pid, peers);
            task.families.push((socket, family.status.recovery.clone()));
        }
        task
    }

    async fn predict(self) -> [Prospect; 3] {
        let RunningTask { record, obstacle, away, families, has_periodic_checkpoints, claim } = self;
        // Coverage can end with any call, so the agent's last status is too old.
        let fetch =
            async |(socket, last): (PathBuf, _)| fetch_status(&socket).await.map_or(last, |it| it.recovery);
        let coverage = join_all(families.into_iter().map(fetch)).await;
        let own_record = record.clone();
        let survey = move || {
            let _claim = claim.ok_or(STALLED)?;
            let program = own_record.read_started_process().ok().flatten().ok_or("it has not started yet")?;
            obstacle_to_saving(&own_record, &program, &away).map_or(Ok(()), Err)
        };
        let obstacle: Option<String> = match obstacle {
            Some(obstacle) => Some(obstacle.into()),
            None => match timeout(SURVEY_TIMEOUT, spawn_blocking(survey)).await {
                Ok(Ok(result)) => result.err(),
                _ => Some(STALLED.into()),
            },
        };
        let failure = record.periodic_failure();
        // A real try finds more than a survey.
        let obstacle = obstacle.or_else(|| failure.clone());
        let no_checkpoint = match failure {
            Some(failure) => format!("its last periodic checkpoint has failed: {failure}"),
            None if record.periodic_checkpoint().is_some() => {
                "it has run on since its periodic checkpoint".into()
            }
            None if has_periodic_checkpoints => "it has no periodic checkpoint yet".into(),
            None => "it was submitted without --checkpoint-every".into(),
        };
        let after_loss = |reason| after_loss(&record, reason);
        let lost_guest = oldest_recovery_point(coverage).map_or_else(after_loss, |from_unix_ms| Prospect {
            from_unix_ms,
            needs_replay: from_unix_ms.is_some(),
            ..UNHARMED
        });
        [lost_guest, obstacle.map_or(UNHARMED, after_loss), after_loss(no_checkpoint)]
    }
}

/// Returns the time of the oldest point of any family, or why one has none.
fn oldest_recovery_point(families: Vec<Option<RecoveryStatus>>) -> Result<Option<u64>, String> {
    let times = families.into_iter().map(|status| match status {
        Some(RecoveryStatus::CoveredSince(unix_ms)) => Ok(unix_ms),
        Some(RecoveryStatus::Uncovered(reason)) => Err(reason.to_string()),
        None => Err("recovery is off".to_owned()),
    });
    times.process_results(|times| times.min())
}

fn of_suspended(Suspension { kept, .. }: &Suspension, record: &TaskRecord) -> [Prospect; 3] {
    let at_boot = match (&kept.unsaved_reason, &kept.unusable) {
        (Some(reason), _) => after_loss(record, reason.clone()),
        (_, Some(unusable)) => {
            Prospect { survives: false, reason: Some(unusable.reason.clone()), ..UNHARMED }
        }
        _ => UNHARMED,
    };
    // A shutdown writes a new checkpoint, unless that has been refused already.
    let is_renewed = kept.unusable.as_ref().is_some_and(|unusable| !unusable.is_renewal_refused);
    [UNHARMED, if is_renewed { UNHARMED } else { at_boot.clone() }, at_boot]
}

fn after_loss(record: &TaskRecord, reason: String) -> Prospect {
    let from_unix_ms = record.periodic_checkpoint().map(|saved| saved.usage.ended_unix_ms);
    Prospect { survives: from_unix_ms.is_some(), from_unix_ms, reason: Some(reason), ..UNHARMED }
}

const UNHARMED: Prospect = Prospect { survives: true, from_unix_ms: None, needs_replay: false, reason: None };

const STALLED: &str = "its processes cannot be inspected in time";

/// This is well below the time for which another node waits for a reply.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(5);

const TASKS_PER_REPLY: usize = 8;
