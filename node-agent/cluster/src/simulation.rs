//! Deterministic simulation of a Raft cluster for tests, single-threaded and in virtual time.
//!
//! Messages are lost, delayed, reordered and duplicated; servers crash at any message and restart from their disks;
//! disk writes fail with or without taking effect; the network is partitioned. An [`RaftSafetyChecker`] checks all
//! output of the servers. Clients retry each command, at any server, until they see its outcome.

use std::collections::{BTreeMap, BTreeSet};

use transport::NodeId;
use transport::identity::TokenRecord;

use super::membership::{self, Node, Role, Token};
use super::observer::RaftSafetyChecker;
use super::raft::{RaftCore, TICK_MS, bootstrap_batch};
use super::raft_types::{LogWriter, Message, StoredLog, WriteBatch};
use super::request::{Proposal, ProposalId};
use super::state::{Command, State};

/// The simulated Raft servers, their network and the observer that checks them.
pub(super) struct Simulation {
    random: Random,
    pub(super) now_ms: u64,
    pub(super) servers: BTreeMap<u64, Server>,
    in_flight: BTreeMap<(u64, u64), Message>,
    sent: u64,
    pub(super) faults: Faults,
    /// Servers that are partitioned from the rest.
    pub(super) partitioned: BTreeSet<u64>,
    pub(super) observer: RaftSafetyChecker,
    pending: BTreeMap<ProposalId, (Command, u64)>,
    commands: u128,
    pub(super) snapshots: u64,
}

/// Fault injection settings. Probabilities are per mille.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Faults {
    pub(super) loss_per_mille: u64,
    pub(super) duplicate_per_mille: u64,
    pub(super) delay_ms: u64,
    pub(super) write_failure_per_mille: u64,
}

/// A simulated Raft server.
pub(super) struct Server {
    /// Raft state machine; `None` while the server is down.
    pub(super) core: Option<RaftCore>,
    pub(super) disk: SimulatedDisk,
    next_tick_ms: u64,
    starts: u64,
}

/// A simulated disk, which survives crashes of its server.
pub(super) struct SimulatedDisk {
    saved: StoredLog,
    random: Random,
    pub(super) write_failure_per_mille: u64,
}

impl LogWriter for SimulatedDisk {
    fn write(&mut self, batch: &WriteBatch) -> std::io::Result<()> {
        if self.random.with_probability(self.write_failure_per_mille) {
            // A failed write may or may not have reached the disk.
            if self.random.with_probability(500) {
                self.saved.apply_batch(batch);
            }
            return Err(std::io::ErrorKind::StorageFull.into());
        }
        self.saved.apply_batch(batch);
        Ok(())
    }
}

#[derive(Clone, Debug)]
pub(super) struct Random(policy::balance::Random);

impl Random {
    pub(super) fn new(seed: u64) -> Random {
        Random(policy::balance::Random::new(seed))
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.0.next_bits() % bound.max(1)
    }

    pub(super) fn with_probability(&mut self, per_mille: u64) -> bool {
        self.below(1000) < per_mille
    }
}

pub(super) fn node_id(number: u64) -> NodeId {
    let mut id = [0; 32];
    id[..8].copy_from_slice(&number.to_le_bytes());
    NodeId(id)
}

fn token(number: u32, role: Role) -> Token {
    let record = TokenRecord { id: number.to_le_bytes(), tag: [0; 32], expires_s: u64::MAX, used: false };
    Token::single_use(record, role)
}

/// Tokens numbered below this admit servers; the others admit plain nodes.
const SERVER_TOKENS: u32 = 32;

impl Simulation {
    /// Creates a cluster with a single server, whose ID is 1.
    pub(super) fn new(seed: u64) -> Simulation {
        let tokens = (0..1024)
            .map(|number| token(number, if number < SERVER_TOKENS { Role::Server } else { Role::Node }));
        let node = Node { name: "s1".into(), addr: None, role: Role::Server };
        let state = State::bootstrap(vec![(node_id(1), node)], tokens.collect());
        let mut world = Simulation {
            random: Random::new(seed),
            now_ms: 0,
            servers: BTreeMap::new(),
            in_flight: BTreeMap::new(),
            sent: 0,
            faults: Faults::default(),
            partitioned: BTreeSet::new(),
            observer: RaftSafetyChecker::default(),
            pending: BTreeMap::new(),
            commands: 0,
            snapshots: 0,
        };
        let mut saved = StoredLog::default();
        saved.apply_batch(&bootstrap_batch(1, &state).unwrap());
        world.add(1, saved);
        world
    }

    /// Creates a cluster of `servers` servers and runs it until each is a voter or a learner.
    pub(super) fn with_servers(seed: u64, servers: u64) -> Simulation {
        let mut world = Simulation::new(seed);
        (2..=servers).for_each(|id| world.join(id));
        let voters = match servers {
            1 | 2 => 1,
            3 | 4 => 3,
            _ => 5,
        };
        world.run_until(60_000, "all servers are voters or learners", |world| {
            world.pending.is_empty()
                && world.leader().is_some_and(|leader| {
                    let status = world.core(leader).status();
                    status.conf.voters.len() == voters
                        && status.conf.voters_outgoing.is_empty()
                        && status.conf.voters.len() + status.conf.learners.len() == world.servers.len()
                })
        });
        // Let the followers, too, learn that the configuration change has ended.
        world.advance(1_000);
        world
    }

    fn add(&mut self, id: u64, saved: StoredLog) {
        let disk = SimulatedDisk {
            saved,
            random: Random::new(self.random.0.next_bits()),
            write_failure_per_mille: 0,
        };
        let server = Server { core: None, disk, next_tick_ms: 0, starts: 0 };
        self.servers.insert(id, server);
        self.start(id);
    }

    /// Admits a server and starts it.
    pub(super) fn join(&mut self, id: u64) {
        let token = u32::try_from(id).unwrap().to_le_bytes();
        let admit = membership::Command::Admit { token, id: node_id(id), name: format!("s{id}") };
        self.propose_command(Command::Membership(admit));
        self.add(id, StoredLog::default());
    }

    /// Proposes the permanent removal of a server. The server is not notified and keeps running.
    pub(super) fn remove(&mut self, id: u64) {
        self.propose_command(Command::Membership(membership::Command::Remove { id: node_id(id) }));
    }

    /// Proposes admitting a plain node. This command would be rejected if it were applied twice.
    pub(super) fn admit_plain_node(&mut self) -> ProposalId {
        let number = u64::try_from(self.commands).unwrap() + 1000;
        let token = (SERVER_TOKENS + u32::try_from(self.commands).unwrap()).to_le_bytes();
        let admit = membership::Command::Admit { token, id: node_id(number), name: format!("n{number}") };
        self.propose_command(Command::Membership(admit))
    }

    pub(super) fn propose_command(&mut self, propose_command: Command) -> ProposalId {
        self.commands += 1;
        let request = ProposalId::from_number(self.commands, self.observer.highest_applied_index());
        self.pending.insert(request, (propose_command, self.now_ms));
        request
    }

    pub(super) fn start(&mut self, id: u64) {
        let jitter = self.random.below(TICK_MS);
        let now = self.now_ms;
        let Some(server) = self.servers.get_mut(&id) else { return };
        server.starts += 1;
        // Use a different fixed timeout for each start. The raft crate's own randomness would make runs irreproducible.
        let election_ticks = 10 + usize::try_from((id * 7 + server.starts * 3) % 10).unwrap();
        let core = RaftCore::open(id, &server.disk.saved, election_ticks..election_ticks + 1).unwrap();
        self.observer.on_server_start(id, &core);
        server.core = Some(core);
        server.next_tick_ms = now + jitter;
        self.flush(id);
    }

    pub(super) fn crash(&mut self, id: u64) {
        if let Some(server) = self.servers.get_mut(&id) {
            server.core = None;
        }
    }

    pub(super) fn core(&self, id: u64) -> &RaftCore {
        self.servers[&id].core.as_ref().expect("the server is running")
    }

    /// Returns the running leader with the highest term, if any.
    pub(super) fn leader(&self) -> Option<u64> {
        let leaders = self.servers.iter().filter_map(|(id, server)| {
            let core = server.core.as_ref()?;
            core.is_leader().then(|| (core.status().term, *id))
        });
        leaders.max().map(|(_, id)| id)
    }

    pub(super) fn pending_count(&self) -> usize {
        self.pending.len()
    }

    /// Advances time until `condition` holds, and panics after `limit_ms`.
    pub(super) fn run_until(
        &mut self,
        limit_ms: u64,
        description: &str,
        mut condition: impl FnMut(&Simulation) -> bool,
    ) {
        let end = self.now_ms + limit_ms;
        while !condition(self) {
            assert!(
                self.now_ms < end,
                "timed out after {limit_ms} ms waiting until {description}; {}",
                self.describe()
            );
            self.advance(10);
        }
    }

    pub(super) fn describe(&self) -> String {
        let states = self.servers.values().map(|server| format!("{:?}", server.core));
        format!("{} pending commands, {}", self.pending.len(), states.collect::<Vec<_>>().join("\n"))
    }

    /// Advances virtual time by `ms`, delivering messages and ticks.
    pub(super) fn advance(&mut self, ms: u64) {
        let end = self.now_ms + ms;
        loop {
            let message = self.in_flight.keys().next().copied();
            let tick = self.servers.iter().filter(|(_, server)| server.core.is_some());
            let tick = tick.map(|(id, server)| (server.next_tick_ms, *id)).min();
            match (message, tick) {
                (Some(key), tick) if key.0 <= end && tick.is_none_or(|(at, _)| key.0 <= at) => {
                    self.now_ms = self.now_ms.max(key.0);
                    let message = self.in_flight.remove(&key).unwrap();
                    self.deliver(&message);
                }
                (_, Some((at, id))) if at <= end => {
                    self.now_ms = self.now_ms.max(at);
                    self.tick(id);
                }
                _ => break,
            }
        }
        self.now_ms = end;
    }

    fn tick(&mut self, id: u64) {
        let server = self.servers.get_mut(&id).unwrap();
        server.next_tick_ms += TICK_MS;
        server.core.as_mut().unwrap().tick();
        let due: Vec<(ProposalId, Command)> = self
            .pending
            .iter()
            .filter(|(_, (_, due))| *due <= self.now_ms)
            .map(|(request, (command, _))| (*request, command.clone()))
            .take(16)
            .collect();
        for (request, command) in due {
            if self.random.with_probability(400) {
                self.pending.get_mut(&request).unwrap().1 = self.now_ms + 500;
                let bytes = Proposal { request, command }.encode().unwrap();
                self.servers.get_mut(&id).unwrap().core.as_mut().unwrap().propose(bytes);
            }
        }
        self.flush(id);
    }

    fn deliver(&mut self, message: &Message) {
        let is_partitioned =
            self.partitioned.contains(&message.to) != self.partitioned.contains(&message.from);
        let Some(server) = self.servers.get_mut(&message.to) else { return };
        let is_snapshot = message.snapshot.is_some();
        let arrived = !is_partitioned && server.core.is_some();
        if arrived {
            server.core.as_mut().unwrap().step(message);
            self.snapshots += u64::from(is_snapshot);
        }
        if let Some(sender) = self.servers.get_mut(&message.from).and_then(|server| server.core.as_mut()) {
            if is_snapshot {
                sender.report_snapshot_sent(message.to, arrived);
            } else if !arrived {
                sender.report_unreachable(message.to);
            }
        }
        self.flush(message.to);
        self.flush(message.from);
    }

    fn flush(&mut self, id: u64) {
        let Some(server) = self.servers.get_mut(&id) else { return };
        server.disk.write_failure_per_mille = self.faults.write_failure_per_mille;
        let Some(core) = server.core.as_mut() else { return };
        let Ok(out) = core.process_ready(&mut server.disk) else {
            // A server that cannot write stops; the test restarts it later.
            server.core = None;
            return;
        };
        self.observer.check_output(id, core, &out).unwrap();
        for (request, _) in out.committed.iter().filter_map(|agreed| agreed.outcome.as_ref()) {
            self.pending.remove(request);
        }
        for message in out.messages {
            self.send(message);
        }
    }

    fn send(&mut self, message: Message) {
        let copies = 1 + u64::from(self.random.with_probability(self.faults.duplicate_per_mille));
        for _ in 0..copies {
            self.sent += 1;
            if self.random.with_probability(self.faults.loss_per_mille) {
                let sender = self.servers.get_mut(&message.from).and_then(|server| server.core.as_mut());
                if let Some(sender) = sender.filter(|_| message.snapshot.is_some()) {
                    sender.report_snapshot_sent(message.to, false);
                }
                continue;
            }
            let at = self.now_ms + 1 + self.random.below(self.faults.delay_ms);
            self.in_flight.insert((at, self.sent), message.clone());
        }
    }

    pub(super) fn random(&mut self) -> &mut Random {
        &mut self.random
    }

    /// Disables all faults and restarts the servers that are down.
    pub(super) fn heal(&mut self) {
        self.faults = Faults::default();
        self.partitioned.clear();
        for id in self.servers.keys().copied().collect::<Vec<_>>() {
            if self.servers[&id].core.is_none() {
                self.start(id);
            }
        }
    }

    /// Waits until all commands have completed and all member servers have the same state, and asserts that every
    /// command succeeded.
    pub(super) fn settle(&mut self) {
        self.wait_for_convergence();
        for (request, outcome) in self.observer.outcomes() {
            assert!(outcome.is_ok(), "{request:?} failed: {outcome:?}");
        }
    }

    /// Waits until all commands have completed or been rejected and all member servers have the same state.
    pub(super) fn wait_for_convergence(&mut self) {
        self.run_until(120_000, "every command is applied on every server", |world| {
            let states: Vec<&State> =
                world.members().filter_map(|id| Some(world.servers[&id].core.as_ref()?.state())).collect();
            world.leader().is_some()
                && world.pending.is_empty()
                && states.windows(2).all(|pair| pair[0] == pair[1])
        });
    }

    /// Returns the servers in the leader's copy of the membership.
    pub(super) fn members(&self) -> impl Iterator<Item = u64> {
        let leader = self.leader();
        let servers = leader.map(|leader| self.core(leader).state().membership.servers());
        let ids: Vec<u64> = servers.into_iter().flatten().map(|(id, _)| membership::raft_id(id)).collect();
        ids.into_iter()
    }
}
