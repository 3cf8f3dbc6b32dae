//! Simulated jobs: families that are tasks of the real, replicated queue. Agents handle them according to the real
//! [transition table](jobs::step). Task records and parent processes survive an agent, and records also survive the
//! node.

use std::collections::{BTreeMap, BTreeSet};

use cluster::queue::{self, AttemptEnd, Home, JobOwner, JobSpec, Restart, Submission, TaskId};
use cluster::{self, Command, ProposalId, Reply};
use jobs::step::{AttemptAction, DesiredState, RecordPhase, next_action};

use super::bugs::Bug;
use super::checker::JobState;
use super::context::{SimContext, SimEvent};
use super::fail_points::FailPoint;
use super::messages::{Address, SimMessage};
use super::servers::{Servers, TICK, node_id};
use super::world::World;

/// One attempt of a task.
type Attempt = (TaskId, u32);

pub(super) struct Cluster {
    servers: Servers,
    node_tasks: Vec<NodeTasks>,
    submitted: Vec<ProposalId>,
    /// The family of each attempt that has started.
    pub(super) families: BTreeMap<Attempt, usize>,
}

/// The task-related state of one node.
#[derive(Default)]
struct NodeTasks {
    /// The agent's requests to the queue that have no outcome yet; lost when the agent restarts.
    pending: BTreeMap<Attempt, ProposalId>,
    disk: BTreeMap<Attempt, RecordPhase>,
    /// Parent processes that have been spawned but have not started their program yet.
    parents: Vec<Attempt>,
}

impl Cluster {
    pub(super) fn new(nodes: usize) -> Cluster {
        Cluster {
            servers: Servers::new(nodes),
            node_tasks: (0..nodes).map(|_| NodeTasks::default()).collect(),
            submitted: Vec::new(),
            families: BTreeMap::new(),
        }
    }

    fn propose(&mut self, command: queue::Command) -> ProposalId {
        self.servers.submit(Command::Queue(command))
    }

    /// Submits a job, which is either an array or a single task.
    pub(super) fn submit(&mut self, ctx: &mut SimContext) {
        let is_array = ctx.random.with_permille(300);
        let spec = JobSpec {
            array: is_array.then(|| "0-2%2".parse().ok()).flatten(),
            retries: u32::from(ctx.random.with_permille(300)),
            restart: if ctx.random.with_permille(500) { Restart::Always } else { Restart::Never },
            ..JobSpec::new(vec![b"x".to_vec()], b"/".to_vec(), Home::Any)
        };
        let owner = JobOwner { uid: 1000, gid: 1000, groups: vec![], name: None };
        let submission = Submission { owner, origin: node_id(0), spec, at_unix_ms: ctx.now / 1000 };
        let request = self.propose(queue::Command::Submit(Box::new(submission)));
        self.submitted.push(request);
    }

    /// Cancels a random job ID, which may not exist.
    pub(super) fn cancel(&mut self, ctx: &mut SimContext) {
        let (job, at_unix_ms) = (ctx.random.in_range(1, 4), ctx.now / 1000);
        self.propose(queue::Command::Cancel { job, index: None, by: 0, at_unix_ms });
    }

    /// Simulates a power loss on a node: everything stops, and only its disk survives.
    pub(super) fn lose_power(&mut self, node: usize) {
        self.servers.stop(node);
        let tasks = &mut self.node_tasks[node];
        (tasks.pending, tasks.parents) = (BTreeMap::new(), Vec::new());
        for recorded in tasks.disk.values_mut().filter(|recorded| **recorded == RecordPhase::Running) {
            *recorded = RecordPhase::ParentDied;
        }
    }

    /// Resets a node's state after its agent restarts, keeping only what is on disk.
    fn on_agent_start(&mut self, ctx: &SimContext, node: usize) {
        let tasks = &mut self.node_tasks[node];
        tasks.pending.clear();
        if ctx.has_bug(Bug::RecordsDieWithAgent) {
            tasks.disk.clear();
        }
    }

    /// Lets an agent advance its own tasks and claim waiting ones. Returns the families that must be killed.
    fn poll_tasks(&mut self, ctx: &mut SimContext, node: usize) -> Vec<usize> {
        let Some(state) = self.servers.state(node) else { return Vec::new() };
        let tasks = &self.node_tasks[node];
        let is_pending = |attempt: &Attempt| {
            tasks.pending.get(attempt).is_some_and(|request| state.outcome(request).is_none())
        };
        let assigned =
            state.queue.running_tasks().filter(|(_, _, task)| task.state.node() == Some(node_id(node)));
        let assigned = assigned.map(|(id, _, task)| ((id, task.attempt), DesiredState::from_task(task)));
        let assigned: Vec<(Attempt, DesiredState)> =
            assigned.filter(|(attempt, _)| !is_pending(attempt)).collect();
        let ready = state.queue.startable_jobs();
        let ready = ready
            .iter()
            .flat_map(|(job, _)| job.waiting_tasks().take(1))
            .filter(|attempt| !is_pending(attempt));
        let ready: Vec<Attempt> = ready.collect();
        for attempt in ready {
            if ctx.random.with_permille(300) {
                self.claim_task(ctx, node, attempt);
            }
        }
        assigned
            .into_iter()
            .filter_map(|(attempt, committed)| self.step(ctx, node, attempt, committed))
            .collect()
    }

    fn claim_task(&mut self, ctx: &SimContext, node: usize, (task, attempt): Attempt) {
        let tasks = &mut self.node_tasks[node];
        tasks.disk.entry((task, attempt)).or_insert(RecordPhase::NotStarted);
        if ctx.has_bug(Bug::TasksAreNotAskedFor) {
            tasks.parents.push((task, attempt));
        }
        let at_unix_ms = ctx.now / 1000;
        let request = self.propose(queue::Command::Claim { task, attempt, node: node_id(node), at_unix_ms });
        self.node_tasks[node].pending.insert((task, attempt), request);
    }

    fn step(
        &mut self,
        ctx: &SimContext,
        home: usize,
        attempt: Attempt,
        committed: DesiredState,
    ) -> Option<usize> {
        let tasks = &mut self.node_tasks[home];
        let recorded = tasks.disk.get(&attempt).cloned().unwrap_or(RecordPhase::Missing);
        let family = self.families.get(&attempt).copied();
        let (task, number) = attempt;
        let (node, at_unix_ms) = (node_id(home), ctx.now / 1000);
        let command = match next_action(committed, recorded) {
            AttemptAction::Start => {
                tasks.parents.push(attempt);
                return None;
            }
            AttemptAction::Stop => return family,
            AttemptAction::RecordEnd(end) => {
                tasks.disk.insert(attempt, RecordPhase::Ended(end));
                return family;
            }
            AttemptAction::Wait => return None,
            AttemptAction::Unclaim | AttemptAction::ReportSuspension => {
                unreachable!("a cluster at storage format 1 neither prefetches nor suspends tasks")
            }
            AttemptAction::ReportStart => queue::Command::Started { task, attempt: number, node, pid: 7 },
            AttemptAction::ReportEnd(_) if ctx.has_bug(Bug::EndsAreNotReported) => return None,
            AttemptAction::ReportEnd(end) => queue::Command::Ended {
                task,
                attempt: number,
                node,
                end,
                at_unix_ms,
                usage: Default::default(),
                claimed_unix_ms: None,
            },
        };
        let request = self.propose(command);
        self.node_tasks[home].pending.insert(attempt, request);
        None
    }

    /// Checks the final state of the queue against what was submitted and what happened to the programs.
    pub(super) fn check(&self, ctx: &mut SimContext) {
        if let Err(violation) = self.compare(ctx) {
            ctx.checker.report_violation(|| violation);
        }
    }

    fn compare(&self, ctx: &SimContext) -> Result<(), String> {
        let state = self.servers.latest().ok_or("no Raft server is running")?;
        if self.servers.pending_count() > 0 {
            return Err(format!("{} client requests never got a reply", self.servers.pending_count()));
        }
        let submitted = |request: &ProposalId| match state.outcome(request) {
            Some(Ok(Reply::Queue(queue::Reply::Submitted { job }))) => Ok(job),
            other => Err(format!("a job submission had the unexpected outcome {other:?}")),
        };
        let submitted: BTreeSet<u64> = self.submitted.iter().map(submitted).collect::<Result<_, _>>()?;
        let in_queue: BTreeSet<u64> = state.queue.jobs().map(|job| job.id).collect();
        if in_queue != submitted || submitted.len() != self.submitted.len() {
            return Err(format!("jobs {submitted:?} were submitted, but the queue has {in_queue:?}"));
        }
        if let Some(job) = state.queue.unfinished_jobs().next() {
            return Err(format!("a job never finished: {job:?}"));
        }
        for job in state.queue.jobs() {
            for (index, task) in job.stored_tasks() {
                let id = TaskId { job: job.id, index };
                self.compare_end(ctx, (id, task.attempt), task.state.result())?;
                if let Some(skipped) = (0..task.attempt).find(|it| !self.families.contains_key(&(id, *it))) {
                    return Err(format!("attempt {skipped} of {id} was never started"));
                }
            }
        }
        Ok(())
    }

    /// Checks that the result that the queue has for an attempt matches what happened to its program.
    fn compare_end(
        &self,
        ctx: &SimContext,
        attempt: Attempt,
        end: Option<&AttemptEnd>,
    ) -> Result<(), String> {
        let job = self.families.get(&attempt).map(|family| ctx.checker.job_state(*family));
        let is_consistent = match end {
            Some(AttemptEnd::Exit(0)) => job == Some(JobState::Exited),
            Some(AttemptEnd::Exit(LOST_CODE)) => job == Some(JobState::Lost),
            Some(AttemptEnd::Signal(_)) => job == Some(JobState::Killed),
            Some(AttemptEnd::Cancelled { .. }) => job != Some(JobState::Running),
            Some(AttemptEnd::Lost { .. }) => job.is_some_and(|job| job != JobState::Running),
            _ => false,
        };
        is_consistent.then_some(()).ok_or_else(|| {
            format!("the queue says that {attempt:?} ended as {end:?}, but its program ended as {job:?}")
        })
    }
}

impl World {
    /// Runs one periodic tick on a node that is part of a cluster.
    pub(super) fn cluster_tick(&mut self, node: usize) {
        let Some(mut cluster) = self.cluster.take() else { return };
        self.ctx
            .schedule(self.ctx.now + TICK * 1000 / self.nodes[node].clock_rate, SimEvent::ClusterTick(node));
        let mut messages = Vec::new();
        if self.nodes[node].is_up {
            self.run_job_parents(&mut cluster, node);
            if self.agents[node].is_up {
                let (is_new, outgoing) =
                    cluster.servers.tick(&mut self.ctx, node, self.agents[node].generation);
                messages = outgoing;
                if is_new {
                    cluster.on_agent_start(&self.ctx, node);
                }
                for family in cluster.poll_tasks(&mut self.ctx, node) {
                    self.kill_family(family);
                }
            } else {
                cluster.servers.stop(node);
            }
        }
        self.cluster = Some(cluster);
        self.send_raft_messages(node, messages);
    }

    /// Delivers a Raft message to a node's server.
    pub(super) fn deliver_raft_message(&mut self, node: usize, message: &cluster::raft_types::Message) {
        let Some(cluster) = &mut self.cluster else { return };
        let messages = cluster.servers.on_message(&mut self.ctx, node, message);
        self.send_raft_messages(node, messages);
    }

    fn send_raft_messages(&mut self, node: usize, messages: Vec<cluster::raft_types::Message>) {
        for message in messages {
            // Raft IDs are the node indices plus 1.
            let to = usize::try_from(message.to - 1).unwrap_or(0);
            self.transmit(
                node,
                Address::Server(node),
                Address::Server(to),
                SimMessage::Raft(Box::new(message)),
            );
        }
    }

    /// Runs the parent processes on a node, which need no agent: they start their programs and record how those exit.
    fn run_job_parents(&mut self, cluster: &mut Cluster, node: usize) {
        for attempt in std::mem::take(&mut cluster.node_tasks[node].parents) {
            if self.ctx.random.with_permille(500) {
                cluster.node_tasks[node].parents.push(attempt);
            } else if cluster.node_tasks[node].disk.get(&attempt) == Some(&RecordPhase::NotStarted) {
                cluster.node_tasks[node].disk.insert(attempt, RecordPhase::Running);
                self.start_attempt(cluster, node, attempt);
            }
        }
        let runs = cluster.node_tasks[node]
            .disk
            .iter_mut()
            .filter(|(_, recorded)| **recorded == RecordPhase::Running);
        for (attempt, recorded) in runs {
            *recorded = match self.ctx.checker.job_state(cluster.families[attempt]) {
                JobState::Running if self.ctx.should_fail(FailPoint::ParentDies) => RecordPhase::ParentDied,
                JobState::Running => RecordPhase::Running,
                JobState::Exited => RecordPhase::Ended(AttemptEnd::Exit(0)),
                JobState::Killed => RecordPhase::Ended(AttemptEnd::Signal(9)),
                JobState::Lost => RecordPhase::Ended(AttemptEnd::Exit(LOST_CODE)),
            };
        }
    }

    fn start_attempt(&mut self, cluster: &mut Cluster, node: usize, attempt: Attempt) {
        let task_attempts = cluster.families.iter().filter(|((task, _), _)| *task == attempt.0);
        let running =
            task_attempts.filter(|(_, family)| self.ctx.checker.job_state(**family) == JobState::Running);
        if let Some((other, _)) = running.into_iter().next() {
            self.ctx
                .checker
                .report_violation(|| format!("{attempt:?} started while {other:?} is still running"));
        }
        let threads = usize::try_from(self.ctx.random.in_range(1, 4)).unwrap_or(1);
        let family = self.start_program(node, threads);
        if cluster.families.insert(attempt, family).is_some() {
            self.ctx.checker.report_violation(|| format!("{attempt:?} started twice"));
        }
    }

    /// Kills a family if it is still running.
    fn kill_family(&mut self, family: usize) {
        self.use_clock_of(Address::Home(family));
        self.homes[family].end_job(&mut self.ctx, JobState::Killed);
        self.apply_effects(Address::Home(family));
    }
}

/// Exit code of a program whose guest was lost.
const LOST_CODE: u8 = 75;
