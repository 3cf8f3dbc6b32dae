//! Simulated Raft consensus. Each agent runs the real [`Core`] on a disk that survives the agent.

use std::collections::BTreeMap;

use cluster::membership::{Node, Role, log_number};
use cluster::observer::Observer;
use cluster::raft::{Core, Pace, TICK_MS, founded};
use cluster::rows::{Batch, Disk, Message, Saved};
use cluster::{Command, Proposal, Request, State};
use transport::NodeId;

use super::plant::Bug;
use super::stage::{Stage, Time};

/// The Raft servers of all nodes, and their clients.
pub(super) struct Servers {
    servers: Vec<Server>,
    observer: Observer,
    /// Pending client requests. Each is retried, no earlier than the given time, until its outcome is seen.
    waiting: BTreeMap<Request, (Command, Time)>,
    commands: u128,
}

struct Server {
    core: Option<Core>,
    disk: Plate,
    /// Generation of the agent that runs this server.
    life: u64,
    starts: usize,
}

/// An in-memory disk.
struct Plate(Saved);

impl Disk for Plate {
    fn write(&mut self, batch: &Batch) -> Result<(), String> {
        self.0.write(batch);
        Ok(())
    }
}

pub(super) fn node_id(node: usize) -> NodeId {
    let mut id = [0; 32];
    id[..8].copy_from_slice(&(node as u64 + 1).to_le_bytes());
    NodeId(id)
}

impl Servers {
    /// Creates an established cluster in which every node is a Raft server and knows the membership.
    pub(super) fn new(nodes: usize) -> Servers {
        let member = |node| {
            let known = Node { name: super::agent::name(node), addr: None, role: Role::Server };
            (node_id(node), known)
        };
        let state = State::founded((0..nodes).map(member).collect(), Vec::new());
        let numbers: Vec<u64> = (0..nodes).map(|node| log_number(node_id(node))).collect();
        let (voters, learners) = numbers.split_at(if nodes < 3 { 1 } else { 3 });
        let mut batch = founded(voters[0], &state).expect("a small state must be encodable");
        if let Some(snapshot) = &mut batch.snapshot {
            (snapshot.conf.voters, snapshot.conf.learners) = (voters.to_vec(), learners.to_vec());
        }
        let mut saved = Saved::nothing();
        saved.write(&batch);
        let server = || Server { core: None, disk: Plate(saved.clone()), life: 0, starts: 0 };
        let servers = (0..nodes).map(|_| server()).collect();
        Servers { servers, observer: Observer::default(), waiting: BTreeMap::new(), commands: 0 }
    }

    /// Returns the replicated state as this node has applied it.
    pub(super) fn state(&self, node: usize) -> Option<&State> {
        self.servers[node].core.as_ref().map(Core::state)
    }

    /// Returns the most recent replicated state of any node.
    pub(super) fn latest(&self) -> Option<&State> {
        (0..self.servers.len()).filter_map(|node| self.state(node)).max_by_key(|state| state.applied())
    }

    /// Submits a client command, which is retried at arbitrary servers until it has an outcome.
    pub(super) fn ask(&mut self, command: Command) -> Request {
        self.commands += 1;
        let request = Request::numbered(self.commands, self.observer.applied());
        self.waiting.insert(request, (command, 0));
        request
    }

    /// Returns the number of client requests that have no outcome yet.
    pub(super) fn waits(&self) -> usize {
        self.waiting.len()
    }

    /// Stops a node's Raft server because its agent has died.
    pub(super) fn end(&mut self, node: usize) {
        self.servers[node].core = None;
    }

    /// Advances a node's server by one tick of [`TICK_MS`]. Returns whether its agent has restarted, and the messages
    /// to send.
    pub(super) fn tick(&mut self, stage: &mut Stage, node: usize, life: u64) -> (bool, Vec<Message>) {
        let server = &mut self.servers[node];
        let is_new = server.core.is_none() || server.life != life;
        if is_new {
            self.open(stage, node, life);
        }
        let due: Vec<Request> = self
            .waiting
            .iter()
            .filter(|(_, (_, due))| *due <= stage.now)
            .map(|(request, _)| *request)
            .take(ASKED_AT_ONCE)
            .collect();
        for request in due {
            if stage.random.in_thousand(400) {
                self.propose(stage, node, request);
            }
        }
        if let Some(core) = &mut self.servers[node].core {
            core.tick();
        }
        (is_new, self.flush(stage, node))
    }

    fn open(&mut self, stage: &mut Stage, node: usize, life: u64) {
        let server = &mut self.servers[node];
        (server.life, server.starts) = (life, server.starts + 1);
        // Use a fixed timeout that differs per start, so that the raft crate's own randomness cannot affect the run.
        let election_ticks = 10 + (node * 7 + server.starts * 3) % 10;
        let pace = Pace { election_ticks, election_ticks_max: election_ticks + 1 };
        match Core::open(log_number(node_id(node)), &server.disk.0, pace) {
            Ok(core) => {
                self.observer.begins(log_number(node_id(node)), &core);
                server.core = Some(core);
            }
            Err(error) => stage.witness.complain(|| format!("the Raft server of n{node} failed to start: {error}")),
        }
    }

    fn propose(&mut self, stage: &Stage, node: usize, request: Request) {
        let Some((command, due)) = self.waiting.get_mut(&request) else { return };
        let is_repeated = std::mem::replace(due, stage.now + REPEATED_AFTER) > 0;
        let command = command.clone();
        let request = if is_repeated && stage.has(Bug::RepeatsAreNew) {
            self.waiting.remove(&request);
            self.ask(command.clone())
        } else {
            request
        };
        let mut bytes = Vec::new();
        let encoded = transport::wire::encode(&Proposal { request, command }, &mut bytes);
        if let (Ok(()), Some(core)) = (encoded, &mut self.servers[node].core) {
            core.propose(bytes);
        }
    }

    /// Handles a Raft message from another server and returns the messages to send.
    pub(super) fn hear(&mut self, stage: &mut Stage, node: usize, message: &Message) -> Vec<Message> {
        if let Some(core) = &mut self.servers[node].core {
            core.step(message);
        }
        self.flush(stage, node)
    }

    fn flush(&mut self, stage: &mut Stage, node: usize) -> Vec<Message> {
        let server = &mut self.servers[node];
        let Some(core) = &mut server.core else { return Vec::new() };
        let out = match core.ready(&mut server.disk) {
            Ok(out) => out,
            Err(error) => {
                stage.witness.complain(|| format!("the Raft server of n{node} failed: {error}"));
                return Vec::new();
            }
        };
        if let Err(wrong) = self.observer.look(log_number(node_id(node)), core, &out) {
            stage.witness.complain(|| wrong);
        }
        for (request, _) in out.agreed.iter().filter_map(|agreed| agreed.outcome.as_ref()) {
            self.waiting.remove(request);
        }
        out.messages
    }
}

/// Interval between two ticks of a Raft server.
pub(super) const TICK: Time = TICK_MS * 1000;

const REPEATED_AFTER: Time = 500_000;

const ASKED_AT_ONCE: usize = 16;
