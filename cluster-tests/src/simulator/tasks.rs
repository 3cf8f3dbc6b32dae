//! Simulated jobs: families that are tasks of the real, replicated queue. Agents handle them according to the real
//! [transition table](jobs::step). Task records and parent processes survive an agent, and records also survive the
//! node.

use std::collections::{BTreeMap, BTreeSet};

use cluster::queue::{self, End, Home, Owner, Restart, Spec, Submission, TaskId};
use cluster::{self, Command, Reply, Request};
use jobs::step::{Agreed, Recorded, Step, next};

use super::plant::Bug;
use super::points::Point;
use super::servers::{Servers, TICK, node_id};
use super::stage::{Due, Stage};
use super::witness::Job;
use super::word::{Address, Word};
use super::world::World;

/// One attempt of a task.
type Attempt = (TaskId, u32);

pub(super) struct Cluster {
    servers: Servers,
    desks: Vec<Desk>,
    submitted: Vec<Request>,
    /// The family of each attempt that has started.
    pub(super) families: BTreeMap<Attempt, usize>,
}

/// The task-related state of one node.
#[derive(Default)]
struct Desk {
    /// The agent's requests to the queue that have no outcome yet; lost when the agent restarts.
    asked: BTreeMap<Attempt, Request>,
    disk: BTreeMap<Attempt, Recorded>,
    /// Parent processes that have been spawned but have not started their program yet.
    parents: Vec<Attempt>,
}

impl Cluster {
    pub(super) fn new(nodes: usize) -> Cluster {
        Cluster {
            servers: Servers::new(nodes),
            desks: (0..nodes).map(|_| Desk::default()).collect(),
            submitted: Vec::new(),
            families: BTreeMap::new(),
        }
    }

    fn ask(&mut self, command: queue::Command) -> Request {
        self.servers.ask(Command::Queue(command))
    }

    /// Submits a job, which is either an array or a single task.
    pub(super) fn submit(&mut self, stage: &mut Stage) {
        let is_array = stage.random.in_thousand(300);
        let spec = Spec {
            array: is_array.then(|| "0-2%2".parse().ok()).flatten(),
            retries: u32::from(stage.random.in_thousand(300)),
            restart: if stage.random.in_thousand(500) { Restart::Always } else { Restart::Never },
            ..Spec::new(vec![b"x".to_vec()], b"/".to_vec(), Home::Any)
        };
        let owner = Owner { uid: 1000, gid: 1000, groups: vec![] };
        let submission = Submission { owner, origin: node_id(0), spec, at_unix_ms: stage.now / 1000 };
        let request = self.ask(queue::Command::Submit(Box::new(submission)));
        self.submitted.push(request);
    }

    /// Cancels a random job ID, which may not exist.
    pub(super) fn cancel(&mut self, stage: &mut Stage) {
        let (job, at_unix_ms) = (stage.random.within(1, 4), stage.now / 1000);
        self.ask(queue::Command::Cancel { job, index: None, by: 0, at_unix_ms });
    }

    /// Simulates a power loss on a node: everything stops, and only its disk survives.
    pub(super) fn lose_power(&mut self, node: usize) {
        self.servers.end(node);
        let desk = &mut self.desks[node];
        (desk.asked, desk.parents) = (BTreeMap::new(), Vec::new());
        for seen in desk.disk.values_mut().filter(|seen| **seen == Recorded::Runs) {
            *seen = Recorded::Orphan;
        }
    }

    /// Resets a node's state after its agent restarts, keeping only what is on disk.
    fn begin(&mut self, stage: &Stage, node: usize) {
        let desk = &mut self.desks[node];
        desk.asked.clear();
        if stage.has(Bug::RecordsDieWithAgent) {
            desk.disk.clear();
        }
    }

    /// Lets an agent advance its own tasks and claim waiting ones. Returns the families that must be killed.
    fn look(&mut self, stage: &mut Stage, node: usize) -> Vec<usize> {
        let Some(state) = self.servers.state(node) else { return Vec::new() };
        let desk = &self.desks[node];
        let waits = |attempt: &Attempt| {
            desk.asked.get(attempt).is_some_and(|request| state.outcome(request).is_none())
        };
        let own = state.queue.active().filter(|(_, _, task)| task.state.node() == Some(node_id(node)));
        let own = own.map(|(id, _, task)| ((id, task.attempt), Agreed::of(task)));
        let own: Vec<(Attempt, Agreed)> = own.filter(|(attempt, _)| !waits(attempt)).collect();
        let ready = state.queue.ready();
        let ready = ready.iter().flat_map(|(job, _)| job.waiting().take(1)).filter(|attempt| !waits(attempt));
        let ready: Vec<Attempt> = ready.collect();
        for attempt in ready {
            if stage.random.in_thousand(300) {
                self.take(stage, node, attempt);
            }
        }
        own.into_iter().filter_map(|(attempt, agreed)| self.step(stage, node, attempt, agreed)).collect()
    }

    fn take(&mut self, stage: &Stage, node: usize, (task, attempt): Attempt) {
        let desk = &mut self.desks[node];
        desk.disk.entry((task, attempt)).or_insert(Recorded::Prepared);
        if stage.has(Bug::TasksAreNotAskedFor) {
            desk.parents.push((task, attempt));
        }
        let at_unix_ms = stage.now / 1000;
        let request = self.ask(queue::Command::Take { task, attempt, node: node_id(node), at_unix_ms });
        self.desks[node].asked.insert((task, attempt), request);
    }

    fn step(&mut self, stage: &Stage, home: usize, attempt: Attempt, agreed: Agreed) -> Option<usize> {
        let desk = &mut self.desks[home];
        let seen = desk.disk.get(&attempt).cloned().unwrap_or(Recorded::Nothing);
        let family = self.families.get(&attempt).copied();
        let (task, number) = attempt;
        let (node, at_unix_ms) = (node_id(home), stage.now / 1000);
        let command = match next(agreed, seen) {
            Step::Start => {
                desk.parents.push(attempt);
                return None;
            }
            Step::Stop => return family,
            Step::WriteDown(end) => {
                desk.disk.insert(attempt, Recorded::Over(end));
                return family;
            }
            Step::Wait => return None,
            Step::TellStart => queue::Command::Started { task, attempt: number, node, pid: 7 },
            Step::TellEnd(_) if stage.has(Bug::EndsAreNotTold) => return None,
            Step::TellEnd(end) => queue::Command::Ended { task, attempt: number, node, end, at_unix_ms },
        };
        let request = self.ask(command);
        self.desks[home].asked.insert(attempt, request);
        None
    }

    /// Checks the final state of the queue against what was submitted and what happened to the programs.
    pub(super) fn check(&self, stage: &mut Stage) {
        if let Err(wrong) = self.compare(stage) {
            stage.witness.complain(|| wrong);
        }
    }

    fn compare(&self, stage: &Stage) -> Result<(), String> {
        let state = self.servers.latest().ok_or("no Raft server is running")?;
        if self.servers.waits() > 0 {
            return Err(format!("{} client requests never got a reply", self.servers.waits()));
        }
        let submitted = |request: &Request| match state.outcome(request) {
            Some(Ok(Reply::Queue(queue::Reply::Submitted { job }))) => Ok(job),
            other => Err(format!("a job submission had the unexpected outcome {other:?}")),
        };
        let submitted: BTreeSet<u64> = self.submitted.iter().map(submitted).collect::<Result<_, _>>()?;
        let known: BTreeSet<u64> = state.queue.jobs().map(|job| job.id).collect();
        if known != submitted || submitted.len() != self.submitted.len() {
            return Err(format!("jobs {submitted:?} were submitted, but the queue has {known:?}"));
        }
        if let Some(job) = state.queue.live().next() {
            return Err(format!("a job never finished: {job:?}"));
        }
        for job in state.queue.jobs() {
            for (index, task) in job.all_touched() {
                let id = TaskId { job: job.id, index };
                self.compare_end(stage, (id, task.attempt), task.state.end())?;
                if let Some(skipped) = (0..task.attempt).find(|it| !self.families.contains_key(&(id, *it))) {
                    return Err(format!("attempt {skipped} of {id} was never started"));
                }
            }
        }
        Ok(())
    }

    /// Checks that the result that the queue has for an attempt matches what happened to its program.
    fn compare_end(&self, stage: &Stage, attempt: Attempt, end: Option<&End>) -> Result<(), String> {
        let job = self.families.get(&attempt).map(|family| stage.witness.job(*family));
        let agrees = match end {
            Some(End::Exit(0)) => job == Some(Job::Exited),
            Some(End::Exit(LOST_CODE)) => job == Some(Job::Lost),
            Some(End::Signal(_)) => job == Some(Job::Killed),
            Some(End::Cancelled { .. }) => job != Some(Job::Runs),
            Some(End::Lost { .. }) => job.is_some_and(|job| job != Job::Runs),
            _ => false,
        };
        agrees.then_some(()).ok_or_else(|| format!("the queue says that {attempt:?} ended as {end:?}, but its program ended as {job:?}"))
    }
}

impl World {
    /// Runs one periodic tick on a node that is part of a cluster.
    pub(super) fn tend(&mut self, node: usize) {
        let Some(mut cluster) = self.cluster.take() else { return };
        self.stage.put(self.stage.now + TICK * 1000 / self.nodes[node].rate, Due::Tend(node));
        let mut messages = Vec::new();
        if self.nodes[node].is_up {
            self.live(&mut cluster, node);
            if self.agents[node].is_up {
                let (is_new, said) = cluster.servers.tick(&mut self.stage, node, self.agents[node].life);
                messages = said;
                if is_new {
                    cluster.begin(&self.stage, node);
                }
                for family in cluster.look(&mut self.stage, node) {
                    self.finish(family);
                }
            } else {
                cluster.servers.end(node);
            }
        }
        self.cluster = Some(cluster);
        self.spread(node, messages);
    }

    /// Delivers a Raft message to a node's server.
    pub(super) fn confer(&mut self, node: usize, message: &cluster::rows::Message) {
        let Some(cluster) = &mut self.cluster else { return };
        let messages = cluster.servers.hear(&mut self.stage, node, message);
        self.spread(node, messages);
    }

    fn spread(&mut self, node: usize, messages: Vec<cluster::rows::Message>) {
        for message in messages {
            // Raft IDs are the node indices plus 1.
            let to = usize::try_from(message.to - 1).unwrap_or(0);
            self.transmit(node, Address::Server(node), Address::Server(to), Word::Raft(Box::new(message)));
        }
    }

    /// Runs the parent processes on a node, which need no agent: they start their programs and record how those exit.
    fn live(&mut self, cluster: &mut Cluster, node: usize) {
        for attempt in std::mem::take(&mut cluster.desks[node].parents) {
            if self.stage.random.in_thousand(500) {
                cluster.desks[node].parents.push(attempt);
            } else if cluster.desks[node].disk.get(&attempt) == Some(&Recorded::Prepared) {
                cluster.desks[node].disk.insert(attempt, Recorded::Runs);
                self.start(cluster, node, attempt);
            }
        }
        let runs = cluster.desks[node].disk.iter_mut().filter(|(_, seen)| **seen == Recorded::Runs);
        for (attempt, seen) in runs {
            *seen = match self.stage.witness.job(cluster.families[attempt]) {
                Job::Runs if self.stage.hits(Point::ParentDies) => Recorded::Orphan,
                Job::Runs => Recorded::Runs,
                Job::Exited => Recorded::Over(End::Exit(0)),
                Job::Killed => Recorded::Over(End::Signal(9)),
                Job::Lost => Recorded::Over(End::Exit(LOST_CODE)),
            };
        }
    }

    fn start(&mut self, cluster: &mut Cluster, node: usize, attempt: Attempt) {
        let of_task = cluster.families.iter().filter(|((task, _), _)| *task == attempt.0);
        let running = of_task.filter(|(_, family)| self.stage.witness.job(**family) == Job::Runs);
        if let Some((other, _)) = running.into_iter().next() {
            self.stage.witness.complain(|| format!("{attempt:?} started while {other:?} is still running"));
        }
        let threads = usize::try_from(self.stage.random.within(1, 4)).unwrap_or(1);
        let family = self.begin(node, threads);
        if cluster.families.insert(attempt, family).is_some() {
            self.stage.witness.complain(|| format!("{attempt:?} started twice"));
        }
    }

    /// Kills a family if it is still running.
    fn finish(&mut self, family: usize) {
        self.enter(Address::Home(family));
        self.homes[family].end(&mut self.stage, Job::Killed);
        self.grant(Address::Home(family));
    }
}

/// Exit code of a program whose guest was lost.
const LOST_CODE: u8 = 75;
