//! Submitted jobs: this node takes what waits for it, starts it, and tells how it ended.
//!
//! The cluster's [queue](cluster::queue) says what is to be; the [records](jobs::record) on disk say what is; a
//! [table](jobs::step) says what follows. Each look at a task begins anew, so it does not matter when an agent dies:
//!
//! | an agent dies after | the next one finds | and |
//! |---|---|---|
//! | it has written the record | a task that waits | takes it, or leaves it to others |
//! | it has asked for the task | a task that waits, or its own | the same; both questions have one answer |
//! | the queue has given it the task | its own task, nothing started | starts the parent |
//! | it has started the parent | the parent's lock, or its program | waits for the parent; a second one would end at once |
//! | the program has begun or ended | the parent's word | tells the queue |
//!
//! A home that nobody can reach goes on, and tells when it is reached again. If the machine was restarted, what had begun is
//! lost, and what had not is started.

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

/// What an agent needs for jobs.
#[derive(Debug)]
pub(super) struct Jobs {
    /// Where the records are.
    dir: PathBuf,
    program: PathBuf,
    socket: PathBuf,
    wardens: PathBuf,
    /// Whether what was submitted elsewhere may run as root.
    allow_root: bool,
    me: Member,
    /// The queue, and the way to change it.
    handle: Handle,
    /// Where those who tend a task report back.
    events: mpsc::Sender<Event>,
    knowledge: watch::Receiver<Knowledge>,
    /// The tasks that this node runs, and those that it is about to take.
    own: BTreeMap<TaskId, Own>,
    seconds: u64,
    line: Option<QueueHead>,
    on_their_way: OnTheirWay,
    pub(super) usage: Usage,
    enforcer: Enforcer,
    quota: Arc<Mutex<Quota>>,
}

/// What is looked at of the rest of the agent.
#[derive(Debug)]
pub(super) struct Context<'a> {
    pub(super) peers: &'a Peers,
    pub(super) programs: &'a Programs,
    /// Of this node, as it is.
    pub(super) sample: NodeSample,
}

/// A task at its home.
#[derive(Debug, Default)]
struct Own {
    /// What was last done about it; only what is new is looked at at once.
    known: Option<(u32, Agreed)>,
    /// It is just being tended.
    busy: bool,
    /// There is news since that began.
    news: bool,
    program: Option<Started>,
    /// What kept it from being done; it is tried again after a while.
    obstacle: Option<Obstacle>,
}

impl Jobs {
    /// Whether this node knows what was agreed before its agent was started.
    pub(super) fn is_current(&self) -> bool {
        *self.knowledge.borrow() == Knowledge::Current
    }

    /// Whether the disk has refused the record of some task lately. It is asked again once none is left of which that is
    /// known, and they are forgotten within [`LOOK_S`].
    pub(super) fn disk_fails(&self) -> bool {
        self.own.values().any(|own| matches!(own.obstacle, Some(Obstacle::Disk(_))))
    }

    /// Must be called within a tokio runtime.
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
    /// What the cluster has agreed on, as far as this node knows.
    fn agreed(&self) -> Arc<ClusterState> {
        self.handle.state().borrow().clone()
    }

    /// Looks at the tasks of this node about which there is news, and takes more if there is room.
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

    /// The same once a second. Each task has its turn to be looked at without news: a parent may have died without a word.
    pub(super) fn tend_again(&mut self, context: &Context<'_>) {
        self.seconds += 1;
        let turn = self.seconds % LOOK_S;
        let mut quiet = Vec::new();
        for (task, own) in &mut self.own {
            own.news |= own.obstacle.is_some();
            // The parents of releases up to 162d9ef speak an older interface, and cannot notify this agent.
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

    /// Looks at the records of tasks that should just run, all in one go, and tells of those about which there is something
    /// to be done.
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

    /// Looks at a task unless nothing has changed, or somebody is just looking. Without a word of the queue it is still to
    /// be taken.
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
            // Without an agent there is nobody to tell.
            let _ = events.send(Event::JobTended { task, attempt, tended }).await;
            if let Some(parent) = parent {
                parent.ended().await;
                let _ = events.send(Event::JobNews { task }).await;
            }
        });
    }

    /// Takes in what came of a look at a task. Returns its program if that has begun since.
    pub(super) fn on_tended(
        &mut self,
        context: &Context<'_>,
        task: TaskId,
        tended: Tended,
    ) -> Option<Started> {
        let own = self.own.get_mut(&task)?;
        let has_news = own.news;
        own.busy = false;
        // It is tried again every second.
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

    /// A parent has started its program, or has ended.
    pub(super) fn on_news(&mut self, context: &Context<'_>, task: TaskId) {
        if let Some(own) = self.own.get_mut(&task) {
            own.news = true;
            self.tend(context);
        }
    }

    /// Keeps the records of each user within the share, unless the last pass is still at work.
    fn enforce_quota(&self, must_scan: bool) {
        let Ok(mut quota) = Arc::clone(&self.quota).try_lock_owned() else { return };
        let agreed = self.agreed();
        tokio::task::spawn_blocking(move || quota.enforce(&agreed.queue, must_scan));
    }

    /// Removes the records of jobs that the cluster has forgotten.
    fn forget_records(&self) {
        let (dir, agreed) = (self.dir.clone(), self.agreed());
        tokio::task::spawn_blocking(move || {
            let is_needless = |(task, _): &(TaskId, Record)| {
                agreed.queue.job(task.job).is_none() && agreed.queue.has_given(task.job)
            };
            for (_, record) in Record::all(&dir).into_iter().filter(is_needless) {
                if let Err(error) = record.remove() {
                    tracing::warn!("{} stays: {error}", record.dir().display());
                }
            }
        });
    }
}

/// Within so many seconds every task is looked at, whether there is news or not.
const LOOK_S: u64 = 20;
