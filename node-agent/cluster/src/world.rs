//! Deterministic simulation of a Raft cluster for tests, single-threaded and in virtual time.
//!
//! Messages are lost, delayed, reordered and duplicated; servers crash at any message and restart from their disks;
//! disk writes fail with or without taking effect; the network is partitioned. An [`Observer`] checks all output of the
//! servers. Clients retry each command, at any server, until they see its outcome.

use std::collections::{BTreeMap, BTreeSet};

use transport::NodeId;
use transport::identity::TokenRecord;

use super::membership::{self, Node, Role, Token};
use super::observer::Observer;
use super::raft::{Core, Pace, TICK_MS, founded};
use super::request::{Proposal, Request};
use super::rows::{Batch, Disk, Message, Saved};
use super::state::{Command, State};

/// The simulated Raft servers, their network and the observer that checks them.
pub(super) struct World {
    random: Random,
    pub(super) now_ms: u64,
    pub(super) servers: BTreeMap<u64, Server>,
    on_the_way: BTreeMap<(u64, u64), Message>,
    sent: u64,
    pub(super) faults: Faults,
    /// Servers that are partitioned from the rest.
    pub(super) cut: BTreeSet<u64>,
    pub(super) observer: Observer,
    waiting: BTreeMap<Request, (Command, u64)>,
    commands: u128,
    pub(super) snapshots: u64,
}

/// Fault injection settings. Probabilities are per mille.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Faults {
    pub(super) lost: u64,
    pub(super) doubled: u64,
    pub(super) delay_ms: u64,
    pub(super) write_fails: u64,
}

/// A simulated Raft server.
pub(super) struct Server {
    /// Raft state machine; `None` while the server is down.
    pub(super) core: Option<Core>,
    pub(super) disk: Plate,
    next_tick_ms: u64,
    starts: u64,
}

/// A simulated disk, which survives crashes of its server.
pub(super) struct Plate {
    saved: Saved,
    random: Random,
    pub(super) write_fails: u64,
}

impl Disk for Plate {
    fn write(&mut self, batch: &Batch) -> Result<(), String> {
        if self.random.chance(self.write_fails) {
            // A failed write may or may not have reached the disk.
            if self.random.chance(500) {
                self.saved.write(batch);
            }
            return Err("no space left on device".into());
        }
        self.saved.write(batch);
        Ok(())
    }
}

/// SplitMix64 by Steele, Lea and Flood (OOPSLA 2014).
#[derive(Clone, Debug)]
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new(seed: u64) -> Random {
        Random(seed)
    }

    pub(super) fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.draw() % bound.max(1)
    }

    pub(super) fn chance(&mut self, per_mille: u64) -> bool {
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
    Token { record, role }
}

/// Tokens numbered below this admit servers; the others admit plain nodes.
const SERVER_TOKENS: u32 = 32;

impl World {
    /// Creates a cluster with a single server, whose ID is 1.
    pub(super) fn new(seed: u64) -> World {
        let tokens = (0..1024)
            .map(|number| token(number, if number < SERVER_TOKENS { Role::Server } else { Role::Node }));
        let node = Node { name: "s1".into(), addr: None, role: Role::Server };
        let state = State::founded(vec![(node_id(1), node)], tokens.collect());
        let mut world = World {
            random: Random::new(seed),
            now_ms: 0,
            servers: BTreeMap::new(),
            on_the_way: BTreeMap::new(),
            sent: 0,
            faults: Faults::default(),
            cut: BTreeSet::new(),
            observer: Observer::default(),
            waiting: BTreeMap::new(),
            commands: 0,
            snapshots: 0,
        };
        let mut saved = Saved::nothing();
        saved.write(&founded(1, &state).unwrap());
        world.add(1, saved);
        world
    }

    /// Creates a cluster of `servers` servers and runs it until each is a voter or a learner.
    pub(super) fn of(seed: u64, servers: u64) -> World {
        let mut world = World::new(seed);
        (2..=servers).for_each(|id| world.join(id));
        let voters = match servers {
            1 | 2 => 1,
            3 | 4 => 3,
            _ => 5,
        };
        world.until(60_000, "all servers are voters or learners", |world| {
            world.waiting.is_empty()
                && world.leader().is_some_and(|leader| {
                    let status = world.core(leader).status();
                    status.conf.voters.len() == voters
                        && status.conf.voters_outgoing.is_empty()
                        && status.conf.voters.len() + status.conf.learners.len() == world.servers.len()
                })
        });
        // Let the followers, too, learn that the configuration change has ended.
        world.pass(1_000);
        world
    }

    fn add(&mut self, id: u64, saved: Saved) {
        let disk = Plate { saved, random: Random::new(self.random.draw()), write_fails: 0 };
        let server = Server { core: None, disk, next_tick_ms: 0, starts: 0 };
        self.servers.insert(id, server);
        self.start(id);
    }

    /// Admits a server and starts it.
    pub(super) fn join(&mut self, id: u64) {
        let token = u32::try_from(id).unwrap().to_le_bytes();
        let admit = membership::Command::Admit { token, id: node_id(id), name: format!("s{id}") };
        self.command(Command::Membership(admit));
        self.add(id, Saved::nothing());
    }

    /// Proposes the permanent removal of a server. The server is not notified and keeps running.
    pub(super) fn remove(&mut self, id: u64) {
        self.command(Command::Membership(membership::Command::Remove { id: node_id(id) }));
    }

    /// Proposes admitting a plain node. This command would be rejected if it were applied twice.
    pub(super) fn admit_one(&mut self) -> Request {
        let number = u64::try_from(self.commands).unwrap() + 1000;
        let token = (SERVER_TOKENS + u32::try_from(self.commands).unwrap()).to_le_bytes();
        let admit = membership::Command::Admit { token, id: node_id(number), name: format!("n{number}") };
        self.command(Command::Membership(admit))
    }

    pub(super) fn command(&mut self, command: Command) -> Request {
        self.commands += 1;
        let request = Request::numbered(self.commands, self.observer.applied());
        self.waiting.insert(request, (command, self.now_ms));
        request
    }

    pub(super) fn start(&mut self, id: u64) {
        let jitter = self.random.below(TICK_MS);
        let now = self.now_ms;
        let Some(server) = self.servers.get_mut(&id) else { return };
        server.starts += 1;
        // Use a different fixed timeout for each start. The raft crate's own randomness would make runs irreproducible.
        let election_ticks = 10 + usize::try_from((id * 7 + server.starts * 3) % 10).unwrap();
        let pace = Pace { election_ticks, election_ticks_max: election_ticks + 1 };
        let core = Core::open(id, &server.disk.saved, pace).unwrap();
        self.observer.begins(id, &core);
        server.core = Some(core);
        server.next_tick_ms = now + jitter;
        self.flush(id);
    }

    pub(super) fn crash(&mut self, id: u64) {
        if let Some(server) = self.servers.get_mut(&id) {
            server.core = None;
        }
    }

    pub(super) fn core(&self, id: u64) -> &Core {
        self.servers[&id].core.as_ref().expect("the server is running")
    }

    /// Returns the running leader with the highest term, if any.
    pub(super) fn leader(&self) -> Option<u64> {
        let leaders = self.servers.iter().filter_map(|(id, server)| {
            let core = server.core.as_ref()?;
            core.leads().then(|| (core.status().term, *id))
        });
        leaders.max().map(|(_, id)| id)
    }

    pub(super) fn waits(&self) -> usize {
        self.waiting.len()
    }

    /// Advances time until `condition` holds, and panics after `limit_ms`.
    pub(super) fn until(&mut self, limit_ms: u64, what: &str, mut holds: impl FnMut(&World) -> bool) {
        let end = self.now_ms + limit_ms;
        while !holds(self) {
            assert!(self.now_ms < end, "timed out after {limit_ms} ms waiting until {what}; {}", self.describe());
            self.pass(10);
        }
    }

    pub(super) fn describe(&self) -> String {
        let states = self.servers.values().map(|server| format!("{:?}", server.core));
        format!("{} pending commands, {}", self.waiting.len(), states.collect::<Vec<_>>().join("\n"))
    }

    /// Advances virtual time by `ms`, delivering messages and ticks.
    pub(super) fn pass(&mut self, ms: u64) {
        let end = self.now_ms + ms;
        loop {
            let message = self.on_the_way.keys().next().copied();
            let tick = self.servers.iter().filter(|(_, server)| server.core.is_some());
            let tick = tick.map(|(id, server)| (server.next_tick_ms, *id)).min();
            match (message, tick) {
                (Some(key), tick) if key.0 <= end && tick.is_none_or(|(at, _)| key.0 <= at) => {
                    self.now_ms = self.now_ms.max(key.0);
                    let message = self.on_the_way.remove(&key).unwrap();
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
        let due: Vec<(Request, Command)> = self
            .waiting
            .iter()
            .filter(|(_, (_, due))| *due <= self.now_ms)
            .map(|(request, (command, _))| (*request, command.clone()))
            .take(16)
            .collect();
        for (request, command) in due {
            if self.random.chance(400) {
                self.waiting.get_mut(&request).unwrap().1 = self.now_ms + 500;
                let mut bytes = Vec::new();
                transport::wire::encode(&Proposal { request, command }, &mut bytes).unwrap();
                self.servers.get_mut(&id).unwrap().core.as_mut().unwrap().propose(bytes);
            }
        }
        self.flush(id);
    }

    fn deliver(&mut self, message: &Message) {
        let is_cut = self.cut.contains(&message.to) != self.cut.contains(&message.from);
        let Some(server) = self.servers.get_mut(&message.to) else { return };
        let is_snapshot = message.snapshot.is_some();
        let arrived = !is_cut && server.core.is_some();
        if arrived {
            server.core.as_mut().unwrap().step(message);
            self.snapshots += u64::from(is_snapshot);
        }
        if let Some(sender) = self.servers.get_mut(&message.from).and_then(|server| server.core.as_mut()) {
            if is_snapshot {
                sender.snapshot_sent(message.to, arrived);
            } else if !arrived {
                sender.unreachable(message.to);
            }
        }
        self.flush(message.to);
        self.flush(message.from);
    }

    fn flush(&mut self, id: u64) {
        let Some(server) = self.servers.get_mut(&id) else { return };
        server.disk.write_fails = self.faults.write_fails;
        let Some(core) = server.core.as_mut() else { return };
        let Ok(out) = core.ready(&mut server.disk) else {
            // A server that cannot write stops; the test restarts it later.
            server.core = None;
            return;
        };
        self.observer.look(id, core, &out).unwrap();
        for (request, _) in out.agreed.iter().filter_map(|agreed| agreed.outcome.as_ref()) {
            self.waiting.remove(request);
        }
        for message in out.messages {
            self.send(message);
        }
    }

    fn send(&mut self, message: Message) {
        let copies = 1 + u64::from(self.random.chance(self.faults.doubled));
        for _ in 0..copies {
            self.sent += 1;
            if self.random.chance(self.faults.lost) {
                let sender = self.servers.get_mut(&message.from).and_then(|server| server.core.as_mut());
                if let Some(sender) = sender.filter(|_| message.snapshot.is_some()) {
                    sender.snapshot_sent(message.to, false);
                }
                continue;
            }
            let at = self.now_ms + 1 + self.random.below(self.faults.delay_ms);
            self.on_the_way.insert((at, self.sent), message.clone());
        }
    }

    pub(super) fn random(&mut self) -> &mut Random {
        &mut self.random
    }

    /// Disables all faults and restarts the servers that are down.
    pub(super) fn heal(&mut self) {
        self.faults = Faults::default();
        self.cut.clear();
        for id in self.servers.keys().copied().collect::<Vec<_>>() {
            if self.servers[&id].core.is_none() {
                self.start(id);
            }
        }
    }

    /// Waits until all commands have completed and all member servers have the same state, and asserts that every
    /// command succeeded.
    pub(super) fn settle(&mut self) {
        self.agree();
        for (request, outcome) in self.observer.outcomes() {
            assert!(outcome.is_ok(), "{request:?} failed: {outcome:?}");
        }
    }

    /// Waits until all commands have completed or been rejected and all member servers have the same state.
    pub(super) fn agree(&mut self) {
        self.until(120_000, "every command is applied on every server", |world| {
            let states: Vec<&State> =
                world.members().filter_map(|id| Some(world.servers[&id].core.as_ref()?.state())).collect();
            world.leader().is_some()
                && world.waiting.is_empty()
                && states.windows(2).all(|pair| pair[0] == pair[1])
        });
    }

    /// Returns the servers in the leader's copy of the membership.
    pub(super) fn members(&self) -> impl Iterator<Item = u64> {
        let leader = self.leader();
        let servers = leader.map(|leader| self.core(leader).state().membership.servers());
        let ids: Vec<u64> = servers.into_iter().flatten().map(|(id, _)| membership::log_number(id)).collect();
        ids.into_iter()
    }
}
