//! Simulated Raft consensus. Each agent runs the real [`RaftCore`] on a disk that survives the agent.

use std::collections::BTreeMap;

use cluster::membership::{Node, Role, raft_id};
use cluster::observer::RaftSafetyChecker;
use cluster::raft::{RaftCore, TICK_MS, bootstrap_batch};
use cluster::raft_types::{LogWriter, Message, StoredLog, WriteBatch};
use cluster::{Command, Proposal, ProposalId, State};
use transport::NodeId;

use super::bugs::Bug;
use super::context::{SimContext, Time};

/// The Raft servers of all nodes, and their clients.
pub(super) struct Servers {
    servers: Vec<Server>,
    observer: RaftSafetyChecker,
    /// Pending client requests. Each is retried, no earlier than the given time, until its outcome is seen.
    waiting: BTreeMap<ProposalId, (Command, Time)>,
    commands: u128,
}

struct Server {
    core: Option<RaftCore>,
    disk: MemoryDisk,
    /// Generation of the agent that runs this server.
    generation: u64,
    starts: usize,
}

/// An in-memory disk.
struct MemoryDisk(StoredLog);

impl LogWriter for MemoryDisk {
    fn write(&mut self, batch: &WriteBatch) -> std::io::Result<()> {
        self.0.apply_batch(batch);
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
            let info = Node { name: super::agent::node_name(node), addr: None, role: Role::Server };
            (node_id(node), info)
        };
        let state = State::bootstrap((0..nodes).map(member).collect(), Vec::new());
        let numbers: Vec<u64> = (0..nodes).map(|node| raft_id(node_id(node))).collect();
        let (voters, learners) = numbers.split_at(if nodes < 3 { 1 } else { 3 });
        let mut batch = bootstrap_batch(voters[0], &state).expect("a small state must be encodable");
        if let Some(snapshot) = &mut batch.snapshot {
            (snapshot.conf.voters, snapshot.conf.learners) = (voters.to_vec(), learners.to_vec());
        }
        let mut saved = StoredLog::default();
        saved.apply_batch(&batch);
        let server = || Server { core: None, disk: MemoryDisk(saved.clone()), generation: 0, starts: 0 };
        let servers = (0..nodes).map(|_| server()).collect();
        Servers { servers, observer: RaftSafetyChecker::default(), waiting: BTreeMap::new(), commands: 0 }
    }

    /// Returns the replicated state as this node has applied it.
    pub(super) fn state(&self, node: usize) -> Option<&State> {
        self.servers[node].core.as_ref().map(RaftCore::state)
    }

    /// Returns the most recent replicated state of any node.
    pub(super) fn latest(&self) -> Option<&State> {
        (0..self.servers.len()).filter_map(|node| self.state(node)).max_by_key(|state| state.applied())
    }

    /// Submits a client command, which is retried at arbitrary servers until it has an outcome.
    pub(super) fn submit(&mut self, command: Command) -> ProposalId {
        self.commands += 1;
        let request = ProposalId::from_number(self.commands, self.observer.highest_applied_index());
        self.waiting.insert(request, (command, 0));
        request
    }

    /// Returns the number of client requests that have no outcome yet.
    pub(super) fn pending_count(&self) -> usize {
        self.waiting.len()
    }

    /// Stops a node's Raft server because its agent has died.
    pub(super) fn stop(&mut self, node: usize) {
        self.servers[node].core = None;
    }

    /// Advances a node's server by one tick of [`TICK_MS`]. Returns whether its agent has restarted, and the messages
    /// to send.
    pub(super) fn tick(
        &mut self,
        ctx: &mut SimContext,
        node: usize,
        generation: u64,
    ) -> (bool, Vec<Message>) {
        let server = &mut self.servers[node];
        let is_new = server.core.is_none() || server.generation != generation;
        if is_new {
            self.open(ctx, node, generation);
        }
        let due: Vec<ProposalId> = self
            .waiting
            .iter()
            .filter(|(_, (_, due))| *due <= ctx.now)
            .map(|(request, _)| *request)
            .take(PROPOSALS_PER_TICK_MAX)
            .collect();
        for request in due {
            if ctx.random.with_permille(400) {
                self.propose(ctx, node, request);
            }
        }
        if let Some(core) = &mut self.servers[node].core {
            core.tick();
        }
        (is_new, self.flush(ctx, node))
    }

    fn open(&mut self, ctx: &mut SimContext, node: usize, generation: u64) {
        let server = &mut self.servers[node];
        (server.generation, server.starts) = (generation, server.starts + 1);
        // Use a fixed timeout that differs per start, so that the raft crate's own randomness cannot affect the run.
        let election_ticks = 10 + (node * 7 + server.starts * 3) % 10;
        let pace = election_ticks..election_ticks + 1;
        match RaftCore::open(raft_id(node_id(node)), &server.disk.0, pace) {
            Ok(core) => {
                self.observer.on_server_start(raft_id(node_id(node)), &core);
                server.core = Some(core);
            }
            Err(error) => ctx
                .checker
                .report_violation(|| format!("the Raft server of n{node} failed to start: {error}")),
        }
    }

    fn propose(&mut self, ctx: &SimContext, node: usize, request: ProposalId) {
        let Some((command, due)) = self.waiting.get_mut(&request) else { return };
        let is_repeated = std::mem::replace(due, ctx.now + RETRY_INTERVAL) > 0;
        let command = command.clone();
        let request = if is_repeated && ctx.has_bug(Bug::RepeatsAreNew) {
            self.waiting.remove(&request);
            self.submit(command.clone())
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
    pub(super) fn on_message(
        &mut self,
        ctx: &mut SimContext,
        node: usize,
        message: &Message,
    ) -> Vec<Message> {
        if let Some(core) = &mut self.servers[node].core {
            core.step(message);
        }
        self.flush(ctx, node)
    }

    fn flush(&mut self, ctx: &mut SimContext, node: usize) -> Vec<Message> {
        let server = &mut self.servers[node];
        let Some(core) = &mut server.core else { return Vec::new() };
        let out = match core.process_ready(&mut server.disk) {
            Ok(out) => out,
            Err(error) => {
                ctx.checker.report_violation(|| format!("the Raft server of n{node} failed: {error}"));
                return Vec::new();
            }
        };
        if let Err(violation) = self.observer.check_output(raft_id(node_id(node)), core, &out) {
            ctx.checker.report_violation(|| violation.to_string());
        }
        for (request, _) in out.committed.iter().filter_map(|committed| committed.outcome.as_ref()) {
            self.waiting.remove(request);
        }
        out.messages
    }
}

/// Interval between two ticks of a Raft server.
pub(super) const TICK: Time = TICK_MS * 1000;

const RETRY_INTERVAL: Time = 500_000;

const PROPOSALS_PER_TICK_MAX: usize = 16;
