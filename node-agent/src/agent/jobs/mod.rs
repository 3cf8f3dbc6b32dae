//! The job manager: claims waiting tasks for this node, starts them, and reports how they ended.
//!
//! The cluster's [queue](cluster::queue) holds the desired state, the [records](jobs::record) on disk hold the actual
//! state, and a [table](jobs::step) gives the next action. Each reconciliation of a task starts from scratch, so an
//! agent may die at any point:
//!
//! | an agent dies after | the next agent finds | and |
//! |---|---|---|
//! | writing the record | a waiting task | claims it, or leaves it to other nodes |
//! | proposing to claim the task | a waiting task, or its own | does the same; both proposals have the same outcome |
//! | the queue has assigned it the task | its own task, not started | starts the parent process |
//! | starting the parent process | the parent's lock, or its program | waits for the parent; a second one would exit at once |
//! | the program has started or exited | the parent's status file | reports that to the queue |
//!
//! An unreachable home keeps running its tasks, and reports when it is reachable again. After a reboot, tasks that had
//! started are lost, and the others are started.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use cluster::queue::{Job, TaskId};
use cluster::{Handle, State as ClusterState};
use jobs::quota::Quota;
use jobs::record::{Record, Started};
use jobs::share::OnTheirWay;
use jobs::step::{Agreed, Step, next};
use jobs::tend::{Obstacle, Tending};
use machine::{group, losses};
use tokio::sync::{Mutex, mpsc, watch};

use super::peers::{self, Peers};
use super::programs::Programs;
use super::protocol::NodeSample;
use super::{Event, Options};
use crate::members::Member;

mod act;
mod asks;
mod copies;
mod current;
mod intake;
mod leftovers;
mod memory_limit;
mod output;
mod rows;
mod take;
mod usage;

pub(super) use jobs::tend::Tended;

use current::Knowledge;
use memory_limit::Enforcer;
pub(super) use output::Wanted;
use take::QueueHead;
use usage::Usage;

/// The agent's job manager.
#[derive(Debug)]
pub(super) struct Jobs {
    /// Directory of the task records.
    dir: PathBuf,
    program: PathBuf,
    socket: PathBuf,
    wardens: PathBuf,
    /// Whether jobs submitted on other nodes may run as root.
    allow_root: bool,
    me: Member,
    /// Handle for reading the replicated queue and proposing changes to it.
    handle: Handle,
    /// Channel on which reconciliations report their result.
    events: mpsc::Sender<Event>,
    knowledge: watch::Receiver<Knowledge>,
    /// The tasks that this node runs or is about to claim.
    own: BTreeMap<TaskId, Own>,
    seconds: u64,
    line: Option<QueueHead>,
    on_their_way: OnTheirWay,
    pub(super) usage: Usage,
    enforcer: Enforcer,
    quota: Arc<Mutex<Quota>>,
}

/// The job manager's read-only view of the rest of the agent.
#[derive(Debug)]
pub(super) struct Context<'a> {
    pub(super) peers: &'a Peers,
    pub(super) programs: &'a Programs,
    /// Current resource sample of this node.
    pub(super) sample: NodeSample,
}

/// State of a task whose home is this node.
#[derive(Debug, Default)]
struct Own {
    /// Attempt and desired state at the last reconciliation. Only a change triggers an immediate new one.
    known: Option<(u32, Agreed)>,
    /// Whether a reconciliation is running.
    busy: bool,
    /// Whether something has changed since the last reconciliation started.
    news: bool,
    program: Option<Started>,
    /// Error of the last reconciliation, which is retried later.
    obstacle: Option<Obstacle>,
}

impl Jobs {
    /// Returns whether this node's replicated state includes everything committed before its agent started.
    pub(super) fn is_current(&self) -> bool {
        *self.knowledge.borrow() == Knowledge::Current
    }

    /// Returns whether writing a task record has failed recently. Such errors are cleared within
    /// [`RECHECK_INTERVAL_S`], after which the disk is tried again.
    pub(super) fn disk_fails(&self) -> bool {
        self.own.values().any(|own| matches!(own.obstacle, Some(Obstacle::Disk(_))))
    }

    /// Creates the job manager. Must be called within a tokio runtime.
    pub(super) fn new(options: &Options, handle: &Handle, me: &Member, events: mpsc::Sender<Event>) -> Jobs {
        Jobs {
            dir: options.dirs.jobs(),
            program: options.program.clone(),
            socket: options.socket.clone(),
            wardens: options.dirs.wardens(),
            allow_root: options.allow_root,
            me: me.clone(),
            handle: handle.clone(),
            events,
            knowledge: current::watch(handle.clone(), me.clone()),
            own: BTreeMap::new(),
            seconds: 0,
            line: None,
            on_their_way: OnTheirWay::default(),
            usage: Usage::default(),
            enforcer: Enforcer::default(),
            quota: Arc::new(Mutex::new(Quota::new(options.dirs.jobs()))),
        }
    }
}

impl Jobs {
    /// Returns this node's copy of the replicated state.
    fn agreed(&self) -> Arc<ClusterState> {
        self.handle.state().borrow().clone()
    }

    /// Reconciles the local tasks that have changed, and claims more tasks if there is capacity.
    pub(super) fn tend(&mut self, context: &Context<'_>) {
        let agreed = self.agreed();
        let own = agreed.queue.active().filter(|(_, _, task)| task.state.node() == Some(self.me.id));
        let own: BTreeMap<TaskId, _> = own.map(|(id, job, task)| (id, (job, task))).collect();
        self.own.retain(|id, known| own.contains_key(id) || known.busy || known.obstacle.is_some());
        for (id, (job, task)) in own {
            self.tend_one(job, id, task.attempt, Some(Agreed::of(task)));
        }
        self.take(context, &agreed);
    }

    /// Does the once-a-second work. Unchanged tasks are rechecked in turn, because a parent process may die without
    /// notice.
    pub(super) fn tend_again(&mut self, context: &Context<'_>) {
        self.seconds += 1;
        let turn = self.seconds % LOOK_S;
        let mut quiet = Vec::new();
        for (task, own) in &mut self.own {
            own.news |= own.obstacle.is_some();
            // Parent processes of versions up to 162d9ef use an older interface, and cannot notify this agent.
            let is_silent = own.program.as_ref().is_some_and(|program| program.subreaper.is_none());
            if task.job.wrapping_add(task.index.into()) % LOOK_S != turn && !is_silent {
                continue;
            }
            own.obstacle = None;
            if let (false, false, Some((attempt, agreed))) = (own.busy, own.news, own.known) {
                quiet.push((*task, Record::of(&self.dir, *task, attempt), agreed));
            }
        }
        self.look_at_quiet(quiet);
        self.tend(context);
        group::sweep(&self.wardens);
        self.enforce_quota(turn == 0);
        if turn == 0 {
            losses::sweep(&self.wardens);
            self.forget_records();
        }
    }

    /// Checks the records of tasks that are expected to be running, in one blocking task, and sends an event for each
    /// that needs action.
    fn look_at_quiet(&self, tasks: Vec<(TaskId, Record, Agreed)>) {
        if tasks.is_empty() {
            return;
        }
        let events = self.events.clone();
        tokio::task::spawn_blocking(move || {
            for (task, record, agreed) in tasks {
                let waits = record.look().is_ok_and(|look| next(agreed, look.seen()) == Step::Wait);
                if !waits && events.blocking_send(Event::JobNews { task }).is_err() {
                    return;
                }
            }
        });
    }

    /// Starts reconciling a task, unless nothing has changed or a reconciliation is running. If `desired` is `None`,
    /// the task has yet to be claimed.
    fn tend_one(&mut self, job: &Arc<Job>, task: TaskId, attempt: u32, agreed: Option<Agreed>) {
        let own = self.own.entry(task).or_default();
        let known = Some((attempt, agreed.unwrap_or(Agreed::Runs { told: false })));
        if own.busy {
            own.news |= own.known != known;
            return;
        }
        if !own.news && own.known == known {
            return;
        }
        (own.busy, own.news, own.known) = (true, false, known);
        let tending = Tending {
            job: Arc::clone(job),
            task,
            attempt,
            agreed,
            record: Record::of(&self.dir, task, attempt),
            node: self.me.id,
            program: self.program.clone(),
            socket: self.socket.clone(),
            wardens: self.wardens.clone(),
            handle: self.handle.clone(),
            foreign: job.origin != self.me.id && !self.allow_root,
        };
        let events = self.events.clone();
        tokio::spawn(async move {
            let (tended, parent) = tending.run().await;
            // Sending fails only if the agent is shutting down.
            let _ = events.send(Event::JobTended { task, attempt, tended }).await;
            if let Some(parent) = parent {
                parent.ended().await;
                let _ = events.send(Event::JobNews { task }).await;
            }
        });
    }

    /// Handles the result of a reconciliation. Returns the task's process if it has newly started.
    pub(super) fn on_tended(
        &mut self,
        context: &Context<'_>,
        task: TaskId,
        tended: Tended,
    ) -> Option<Started> {
        let own = self.own.get_mut(&task)?;
        let has_news = own.news;
        own.busy = false;
        // Log an error only when it changes, because it is retried every second.
        if let Some(obstacle) = tended.obstacle.as_ref().filter(|new| own.obstacle.as_ref() != Some(new)) {
            tracing::warn!("job {task}: {obstacle}");
        }
        own.obstacle = tended.obstacle;
        let began = tended.program.filter(|program| own.program.as_ref() != Some(program));
        own.program = began.clone().or(own.program.take());
        if has_news {
            self.tend(context);
        }
        began
    }

    /// Handles the notification that a task's parent process has started its program or has exited.
    pub(super) fn on_news(&mut self, context: &Context<'_>, task: TaskId) {
        if let Some(own) = self.own.get_mut(&task) {
            own.news = true;
            self.tend(context);
        }
    }

    /// Enforces each user's disk quota for task records, unless the previous pass is still running.
    fn enforce_quota(&self, must_scan: bool) {
        let Ok(mut quota) = Arc::clone(&self.quota).try_lock_owned() else { return };
        let agreed = self.agreed();
        tokio::task::spawn_blocking(move || quota.enforce(&agreed.queue, must_scan));
    }

    /// Deletes the records of jobs that have been dropped from the queue.
    fn forget_records(&self) {
        let (dir, agreed) = (self.dir.clone(), self.agreed());
        tokio::task::spawn_blocking(move || {
            let is_needless = |(task, _): &(TaskId, Record)| {
                agreed.queue.job(task.job).is_none() && agreed.queue.has_given(task.job)
            };
            for (_, record) in Record::all(&dir).into_iter().filter(is_needless) {
                if let Err(error) = record.remove() {
                    tracing::warn!("cannot delete the task record {}: {error}", record.dir().display());
                }
            }
        });
    }
}

/// Interval at which every task is rechecked even if nothing has changed, in seconds.
const LOOK_S: u64 = 20;
