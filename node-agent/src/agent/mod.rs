//! The agent: one loop over one closed set of events. It decides; wardens work.
//!
//! Nothing blocks the loop: whatever waits (a dial, a question, the start of a warden) is a task that reports back as
//! an event. The agent may be killed at any time: wardens, and so moved programs, go on without it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use machine::exit::Failure;
use machine::proc::{Process, unix_ms, user_name};
use policy::balance::NodeNumber;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep_until};
use transport::endpoint::{AgentEndpoint, CODE_DONE};
use transport::text::Text;
use tui::model::EventLevel;
use wardens::confined;

use access::Caller;
use balance::Balancer;
use consensus::Consensus;
use credentials::Credentials;
use event::{Event, Reply};
use jobs::Jobs;
use log::{About, EventLog, Notice};
use moves::Moves;
use node::Node;
use node::copied::look_for_original;
use peers::{Peers, remember};
use programs::Programs;
use protocol::PeerRequest;
use report::Reporter;

mod access;
mod asks;
mod background;
pub mod balance;
mod consensus;
mod conversation;
mod credentials;
mod details;
mod error;
mod event;
mod flows;
pub(crate) mod identity;
mod jobs;
mod local;
mod log;
mod moves;
mod node;
mod nursery;
mod overview;
mod peers;
mod ports;
mod programs;
pub mod protocol;
mod report;
mod rights;
mod start;
mod why;

pub(crate) use access::TESTLOAD;
pub use balance::Balancing;
pub use credentials::Welcome;
pub use error::AgentError;
pub(crate) use node::copied::NEXT as COPY_NEXT;
pub use start::{Options, serve};

/// One node's agent. It is changed by `Agent::handle` alone, and each part of it by that part's own functions: what two
/// parts have to do with each other stands here and in the files that say `impl Agent`.
#[derive(Debug)]
pub struct Agent {
    /// What this node is, and where it is reached.
    node: Node,
    /// What it shows to others, and signs for them.
    credentials: Credentials,
    /// What the cluster agrees on.
    consensus: Consensus,
    /// The other nodes.
    peers: Peers,
    /// The programs whose home this is, and its guests.
    programs: Programs,
    /// Moves of its programs that are under way.
    moves: Moves,
    /// Who moves by load.
    balancer: Balancer,
    /// Submitted jobs.
    jobs: Jobs,
    /// Sockets that have the same path on every node.
    ports: Option<ports::Ports>,
    /// What has happened.
    log: EventLog,
    /// What the others are told of this node.
    reporter: Reporter,
    started: Instant,
    /// For the tasks that wait for something outside; they report back as events.
    events: mpsc::Sender<Event>,
}

impl Agent {
    async fn run(
        &mut self,
        mut queue: mpsc::Receiver<Event>,
        endpoint: &Arc<AgentEndpoint>,
    ) -> Result<(), AgentError> {
        let mut seconds = interval(Duration::from_secs(1));
        seconds.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let due = [self.balancer.next_due(), self.peers.next_ping()].into_iter();
            let due = due.chain(self.moves.next_deadline()).map(|due| self.started + due);
            let deadline = due.chain(self.peers.next_dial()).min().unwrap_or_else(Instant::now);
            let event = tokio::select! {
                event = queue.recv() => event.unwrap_or(Event::Stop),
                _ = seconds.tick() => Event::Second,
                () = sleep_until(deadline.into()) => Event::Due,
            };
            match event {
                Event::Stop => return Ok(()),
                Event::Copied(addr) => {
                    return Err(AgentError::Copy { name: self.node.me.name.clone(), addr });
                }
                event => self.handle(event),
            }
            if self.peers.has_newcomers() {
                let hello = self.hello();
                self.peers.examine_newcomers(endpoint, &hello, &self.events);
            }
            if let Some(addr) = self.node.original_to_look_for() {
                look_for_original(endpoint, addr, self.hello(), self.events.clone());
            }
            let shown = self.credentials.show(endpoint);
            self.tell(shown);
            self.peers.dial(endpoint, &self.events);
        }
    }

    /// Takes in what happened: the only place where an agent changes.
    fn handle(&mut self, event: Event) {
        match event {
            Event::Second => self.on_second(),
            Event::Due => {
                self.tick_moves();
                if self.balancer.is_due_to_look(self.started.elapsed()) {
                    self.programs.survey();
                }
                self.balance(Balancer::tick);
                let dead = self.peers.ping(self.started.elapsed());
                self.lose_sight(dead);
            }
            Event::Asked { caller, request, reply } => {
                self.ports.iter().for_each(|ports| ports.registrar.admit(caller.uid));
                self.on_asked(caller, request, reply);
            }
            Event::PeerConnected { connection, dialled } => self.on_connected(&connection, dialled),
            Event::PeerUnreachable { id, error } => self.on_unreachable(id, error),
            Event::PeerClosed { id, serial } => self.on_closed(id, serial),
            Event::PeerGreeted { id, hello } => self.on_hello(id, hello),
            Event::PeerFacts { id, facts } => self.on_facts(id, facts),
            Event::OneWay { id, told, from } => self.on_one_way(id, told, from),
            Event::Examined(examined) => self.on_examined(*examined),
            Event::StrangerAsked { request, reply } => self.on_stranger_asked(&request, reply),
            Event::PeerAsked { id, request, reply } => self.on_peer_asked(id, request, reply),
            Event::JoinerAnswered { name, renews, from, result } => {
                self.on_joiner(&name, renews, from, result);
            }
            Event::Partners { socket, round_trips_per_s } => {
                self.programs.families.set_partners(&socket, round_trips_per_s)
            }
            Event::WardenAnswered { socket, status } => self.on_warden_answered(&socket, status),
            Event::WardenEnded { socket, pid } => self.on_warden_ended(&socket, pid),
            Event::Copies(copies) => {
                copies.into_iter().for_each(|(pid, bytes)| self.programs.care.note_copied(pid, bytes));
            }
            Event::Move { ticket, event } => self.on_move(ticket, event),
            Event::Balance(news) => self.balance(|balancer, context| balancer.hear(context, news)),
            Event::Watch(datagram) => {
                let dead = self.peers.hear_watch(self.started.elapsed(), datagram);
                self.lose_sight(dead);
            }
            Event::Agreed => self.on_agreed(),
            Event::Certified(answer) => {
                let notice = self.credentials.on_certified(answer);
                self.tell(notice);
            }
            Event::JobTended { task, attempt, tended } => self.on_job_tended(task, attempt, tended),
            Event::JobNews { task } => self.ask_jobs(|jobs, context| jobs.on_news(context, task)),
            Event::Stop | Event::Copied(_) => {}
        }
    }

    fn on_second(&mut self) {
        for uid in self.programs.poll() {
            let (user, limit) = (user_name(uid), programs::care::PER_USER_MAX);
            let text = format!(
                "no more processes of {user} can be managed (at most {limit} per user): further ones stay at home"
            );
            self.tell([(EventLevel::Warning, text)]);
        }
        let dead = self.peers.watch_members();
        self.lose_sight(dead);
        self.look_after_address();
        if std::mem::take(&mut self.peers.is_unsaved) {
            self.save_members();
        }
        self.credentials.look_after(&self.peers, &self.consensus.state());
        self.follow_rotation();
        let news = self.consensus.news_of_log(&self.node.me.name);
        self.tell(news);
        self.balance(Balancer::remember_drain);
        confined::forget_ended(&self.programs.nursery.dir);
        self.ask_wardens();
        self.update_splitting();
        self.look_after_ports();
        let closed = self.balance(|balancer, context| balancer.closed(context));
        let (disk_fails, events) = (self.disk_fails(), self.log.own());
        let mut report = self.reporter.look(&mut self.programs, &self.moves, closed, disk_fails, events);
        self.balancer.apply_capacity(&mut report.sample);
        remember(&mut self.reporter.load_history, report.sample.cpu_percent);
        let told = report.clone().bounded();
        self.reporter.report = report;
        self.ask_jobs(Jobs::tend_again);
        self.account_jobs();
        let details = self.own_details();
        for (id, connection) in self.peers.next_in_turn() {
            let (report, details) = (told.clone(), self.details_for(id, &details));
            tokio::spawn(async move {
                // An agent that does not even take in a report is dead or cut off: its successor is to be dialled.
                if peers::ask(&connection, &PeerRequest::Report(Box::new(report))).await.is_err() {
                    connection.close(CODE_DONE, "no answer to a report");
                } else if let Some(details) = details {
                    // The next second makes up for lost details.
                    let _ = peers::ask(&connection, &PeerRequest::Details(Box::new(details))).await;
                }
            });
        }
    }

    /// Takes the steps by which another authority takes over, as far as the cluster has agreed on them.
    fn follow_rotation(&mut self) {
        // What was agreed before the start can be of an earlier rotation.
        if self.jobs.is_current() {
            let (agreed, handle) = (self.consensus.state(), self.consensus.part.handle());
            self.credentials.follow_rotation(&self.peers, &agreed, handle);
        }
    }

    fn on_joiner(&mut self, name: &str, renews: bool, from: SocketAddr, result: Result<(), String>) {
        match result {
            Ok(()) => {
                let done = if renews { "was given another certificate, at" } else { "joined from" };
                let text = format!("{name} {done} {}", from.ip());
                self.note(EventLevel::Info, About::node(name), text);
            }
            Err(reason) => {
                let text = format!("{} asked to join and was refused: {reason}", from.ip());
                self.note(EventLevel::Warning, About::default(), text);
            }
        }
    }

    /// Nothing moves to these nodes by load.
    fn lose_sight(&mut self, nodes: Vec<NodeNumber>) {
        nodes.into_iter().for_each(|node| self.balancer.lose_sight(node));
    }

    /// Finds a process of this node that the caller may move.
    fn find(&self, pid: u32, caller: Caller) -> Result<Process, Failure> {
        let name = |namespace| self.peers.in_namespace(&self.node.machine.boot_id, namespace);
        self.programs.find(pid, caller, name)
    }

    /// Tells the users something about this node itself.
    fn tell(&mut self, notices: impl IntoIterator<Item = Notice>) {
        for (level, text) in notices {
            self.note(level, About::node(&self.node.me.name), text);
        }
    }

    fn note(&mut self, level: EventLevel, about: About, text: impl Into<Text>) {
        self.log.note(unix_ms(), level, about, text);
    }
}

#[cfg(test)]
mod tests;
