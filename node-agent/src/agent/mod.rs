//! The agent: one event loop over a closed set of events. The agent makes the decisions, and wardens do the work.
//!
//! Nothing blocks the loop: anything that waits (dialling, a request, starting a warden) runs as a task that reports
//! back with an event. The agent may be killed at any time; wardens, and so migrated programs, continue without it.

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

/// The agent of one node. Only `Agent::handle` changes it, and each component is changed only by its own methods.
/// Interactions between components are in this file and in the other files with an `impl Agent`.
#[derive(Debug)]
pub struct Agent {
    /// This node's identity and addresses.
    node: Node,
    /// This node's certificate and, if it has one, its CA key.
    credentials: Credentials,
    /// Access to Raft and the replicated state.
    consensus: Consensus,
    /// The other nodes.
    peers: Peers,
    /// The programs whose home is this node, and the guest families that run here.
    programs: Programs,
    /// Migrations of this home's programs that are in progress.
    moves: Moves,
    /// The automatic load balancer.
    balancer: Balancer,
    /// The manager of submitted jobs.
    jobs: Jobs,
    /// Sockets that have the same path on every node.
    ports: Option<ports::Ports>,
    /// Log of recent events.
    log: EventLog,
    /// Builds the reports that are sent to other nodes.
    reporter: Reporter,
    started: Instant,
    /// Sender with which background tasks report back to the event loop.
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

    /// Handles one event. This is the only place where the agent's state changes.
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
                // A peer that does not even acknowledge a report is dead or unreachable. Close the connection, so that
                // it is redialled.
                if peers::ask(&connection, &PeerRequest::Report(Box::new(report))).await.is_err() {
                    connection.close(CODE_DONE, "no reply to a status report");
                } else if let Some(details) = details {
                    // Lost details are sent again with the next report.
                    let _ = peers::ask(&connection, &PeerRequest::Details(Box::new(details))).await;
                }
            });
        }
    }

    /// Performs the steps of a CA rotation that have been committed.
    fn follow_rotation(&mut self) {
        // Wait until the state is current: a stale one may describe an earlier rotation.
        if self.jobs.is_current() {
            let (agreed, handle) = (self.consensus.state(), self.consensus.part.handle());
            self.credentials.follow_rotation(&self.peers, &agreed, handle);
        }
    }

    fn on_joiner(&mut self, name: &str, renews: bool, from: SocketAddr, result: Result<(), String>) {
        match result {
            Ok(()) => {
                let done = if renews { "was issued a new certificate, at" } else { "joined from" };
                let text = format!("{name} {done} {}", from.ip());
                self.note(EventLevel::Info, About::node(name), text);
            }
            Err(reason) => {
                let text = format!("{} asked to join and was refused: {reason}", from.ip());
                self.note(EventLevel::Warning, About::default(), text);
            }
        }
    }

    /// Removes these nodes as targets for load balancing.
    fn lose_sight(&mut self, nodes: Vec<NodeNumber>) {
        nodes.into_iter().for_each(|node| self.balancer.lose_sight(node));
    }

    /// Finds a process of this node that the caller may migrate.
    fn find(&self, pid: u32, caller: Caller) -> Result<Process, Failure> {
        let name = |namespace| self.peers.in_namespace(&self.node.machine.boot_id, namespace);
        self.programs.find(pid, caller, name)
    }

    /// Adds notices about this node to the event log.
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
