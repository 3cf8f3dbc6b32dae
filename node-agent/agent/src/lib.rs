//! The agent: one event loop over a closed set of events. The agent makes the decisions, and wardens do the work.
//!
//! Nothing blocks the loop: anything that waits (dialling, a request, starting a warden) runs as a task that reports
//! back with an event. The agent may be killed at any time; wardens, and so migrated programs, continue without it.
#![forbid(unsafe_code)]

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::swim;
use machine::accounts::user_name;
use machine::clock::unix_ms;
use machine::exit::Failure;
use machine::procfs::Process;
use policy::balance::NodeNumber;
use protocol::view::{EventKind, EventLevel, ProcessRef};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep_until};
use transport::endpoint::AgentEndpoint;
use transport::text::Text;
use wardens::confined;

use balance::Balancer;
use clients::access::Caller;
use consensus::Consensus;
use credentials::Credentials;
use event::{Event, ReplySender};
use flows::FlowSampler;
use forward::ForwardingQuotas;
use jobs::Jobs;
use log::{EventLog, EventSubject, Notice};
use moves::ActiveMoves;
use node::LocalNode;
use node::cloned::probe_original;
use peers::Peers;
use programs::ProcessRegistry;
use report::NodeStatusReporter;

pub mod balance;
mod clients;
mod consensus;
mod credentials;
mod dispatch;
pub mod doctor;
mod error;
mod event;
mod flows;
mod forward;
mod jobs;
mod log;
mod metrics;
pub mod mover;
mod moves;
mod node;
mod peers;
mod ports;
mod programs;
mod report;
mod start;
mod supervisor;
pub mod view;

pub use balance::BalancingOptions;
pub use clients::access::TESTLOAD_COMM;
pub use credentials::JoinInfo;
pub use error::AgentError;
pub use flows::rate_meter;
pub use node::cloned::CLONE_FIX_HINT;
pub use node::{hardening, self_test, service};
pub use peers::members;
pub use start::{AgentOptions, serve};

/// The agent of one node. Only `Agent::handle` changes it, and each component is changed only by its own methods.
/// Interactions between components are in this file and in the other files with an `impl Agent`.
#[derive(Debug)]
pub struct Agent {
    /// This node's identity and addresses.
    node: LocalNode,
    /// This node's certificate and, if it has one, its CA key.
    credentials: Credentials,
    /// Access to Raft and the replicated state.
    consensus: Consensus,
    peers: Peers,
    /// The programs whose home is this node, and the guest families that run here.
    programs: ProcessRegistry,
    /// Migrations of this home's programs that are in progress.
    moves: ActiveMoves,
    balancer: Balancer,
    memory_shortage: programs::low_memory::MemoryShortage,
    jobs: Jobs,
    forwarding_quotas: ForwardingQuotas,
    flow_sampler: FlowSampler,
    /// The state for publishing this node's ports; `None` if the directory for ports could not be created.
    ports: Option<ports::Ports>,
    log: EventLog,
    /// Builds the reports that are sent to other nodes.
    reporter: NodeStatusReporter,
    started_at: Instant,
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
        let mut evacuation = None;
        loop {
            let due = [self.balancer.next_tick_due(), self.peers.next_swim_tick()].into_iter();
            let due = due.chain(self.moves.next_deadline()).map(|due| self.started_at + due);
            let deadline = due.chain(self.peers.next_dial_at()).min().unwrap_or_else(Instant::now);
            let event = tokio::select! {
                event = queue.recv() => event.unwrap_or(Event::Shutdown),
                _ = seconds.tick() => Event::EverySecond,
                () = sleep_until(deadline.into()) => Event::DeadlinePassed,
            };
            match event {
                Event::Shutdown if evacuation.is_none() => break,
                Event::MachineShutdown if evacuation.is_none() => evacuation = Some(self.start_evacuation()),
                Event::ClonedDiskConfirmed(addr) => {
                    return Err(AgentError::ClonedDisk { name: self.node.me.name.clone(), addr });
                }
                event => self.handle(event),
            }
            if evacuation.as_mut().is_some_and(|evacuation| self.has_evacuation_ended(evacuation)) {
                break;
            }
            if self.peers.has_queued_identity_checks() {
                let hello = self.own_hello();
                self.peers.start_identity_checks(endpoint, &hello, &self.events);
            }
            if let Some(addr) = self.node.take_address_to_probe() {
                probe_original(endpoint, addr, self.own_hello(), self.events.clone());
            }
            let notice = self.credentials.install_pending_identity(endpoint);
            self.log_notices(notice);
            self.peers.dial_due_members(endpoint, &self.events);
        }
        self.jobs.give_back_prefetched_tasks(&mut queue).await;
        Ok(())
    }

    /// Handles one event. This is the only place where the agent's state changes.
    fn handle(&mut self, event: Event) {
        match event {
            Event::EverySecond => self.on_second(),
            Event::DeadlinePassed => {
                self.tick_moves();
                self.tick_balancer();
                let dead = self.peers.step_swim(swim::Event::Tick { now: self.started_at.elapsed() });
                self.forget_node_loads(dead);
            }
            Event::ClientRequest { caller, request, reply } => {
                if caller.via.is_none() {
                    self.ports.iter().for_each(|ports| ports.publisher.ensure_user_dir(caller.uid));
                }
                self.handle_local_request(caller, request, reply);
            }
            Event::PeerConnected { connection, dialled } => self.on_peer_connected(&connection, dialled),
            Event::PeerUnreachable { id, error } => self.on_peer_unreachable(id, error),
            Event::PeerDisconnected { id, serial } => self.on_connection_closed(id, serial),
            Event::PeerGreeted { id, hello } => self.on_hello(id, hello),
            Event::PeerCapabilities { id, capabilities } => self.on_capabilities(id, capabilities),
            Event::OneWayReachable { id, advertised, from } => self.on_one_way_link(id, advertised, from),
            Event::CloneCheckFinished(check) => self.on_identity_checked(*check),
            Event::UnverifiedPeerRequest { request, reply } => {
                // Sending fails only if the peer has disconnected and no longer waits for the reply.
                let _ = reply.send(self.answer_unverified_peer(&request));
            }
            Event::PeerRequested { id, request, reply } => self.on_peer_request(id, request, reply),
            Event::RequestForwarded { id, request, reply } => {
                // The stream's task waits for this unless the agent is shutting down.
                let _ = reply.send(self.on_forwarded_request(id, *request));
            }
            Event::JoinHandled { name, is_renewal, from, refusal } => {
                self.on_join_handled(&name, is_renewal, from, refusal);
            }
            Event::DirectChannelTraffic { socket, round_trips_per_s } => {
                self.programs.families.set_direct_channel_rates(&socket, round_trips_per_s)
            }
            Event::WardenStatusReceived { socket, requested_at, status } => {
                self.on_warden_status(&socket, requested_at, status)
            }
            Event::WardenWatchEnded { socket, is_supported } => {
                self.programs.families.on_watch_ended(&socket, is_supported)
            }
            Event::WardenExited { socket, pid } => self.on_warden_exited(&socket, pid),
            Event::DepartureMeasured { started_ticks, copies } => {
                self.on_departure_measured(started_ticks, &copies)
            }
            Event::SharedMemoryMeasured(copies) => {
                for (pid, bytes) in copies {
                    self.programs.managed.record_copied_bytes(pid, bytes);
                }
            }
            Event::Mover { move_id, event } => self.on_mover_event(move_id, event),
            Event::Balance(message) => {
                self.with_balancer(|balancer, context| balancer.handle_message(context, message))
            }
            Event::SwimDatagram(datagram) => {
                let dead =
                    self.peers.step_swim(swim::Event::Received { now: self.started_at.elapsed(), datagram });
                self.forget_node_loads(dead);
            }
            Event::ClusterStateChanged => self.on_state_committed(),
            Event::CertificateResult(result) => {
                let notice = self.credentials.on_certificate_result(result);
                self.log_notices(notice);
            }
            Event::TaskReconciled { task, attempt, result } => self.on_task_reconciled(task, attempt, result),
            Event::TaskEnding(report) => {
                self.with_jobs(|jobs, context| jobs.on_task_ending(context, *report))
            }
            Event::TaskChanged { task } => self.jobs.on_task_changed(task),
            Event::MetricsRequested { reply } => {
                // Sending fails only if the client's time is over.
                let _ = reply.send(self.metrics_input());
            }
            Event::Shutdown | Event::MachineShutdown | Event::ClonedDiskConfirmed(_) => {}
        }
    }

    fn on_second(&mut self) {
        for uid in self.programs.poll() {
            let (user, limit) = (user_name(uid), programs::managed::PROCESSES_PER_USER_MAX);
            let text = format!(
                "no more processes of {user} can be managed (at most {limit} per user): further ones stay at home"
            );
            self.log_notices([(EventLevel::Warning, text)]);
        }
        let dead = self.peers.sync_swim_members();
        self.forget_node_loads(dead);
        self.check_own_address();
        self.check_peer_formats();
        if std::mem::take(&mut self.peers.has_unsaved_members) {
            self.save_members();
        }
        self.credentials.renew_if_due(&self.peers, &self.consensus.state());
        self.follow_ca_rotation();
        self.share_ca_key();
        let raft_notice = self.consensus.poll_raft_health(&self.node.me.name);
        self.log_notices(raft_notice);
        self.with_balancer(Balancer::persist_drain);
        if !self.programs.supervisor.files_with_extension(confined::POLICY_EXTENSION).is_empty() {
            confined::remove_stale(&self.programs.supervisor.sockets_dir);
        }
        self.poll_wardens();
        self.send_may_migrate_apart_to_all();
        self.update_ports();
        let closed = self.with_balancer(|balancer, context| balancer.closed_reason(context));
        let (disk_fails, events) = (self.is_disk_failing(), self.log.own_events());
        let mut report =
            self.reporter.build_report(&mut self.programs, &self.moves, closed, disk_fails, events);
        self.balancer.apply_capacity_limits(&mut report.sample);
        report.sample.is_balancing_off = !self.balancer.is_enabled();
        report::estimate_call_waits(&mut report.processes, &self.peers);
        self.reporter.load_history.push(report.sample.cpu_percent);
        self.reporter.report = report;
        self.relieve_memory_shortage();
        self.with_jobs(Jobs::on_second);
        self.update_job_usage();
        self.send_reports();
        self.log.record_job_ends(&self.consensus.state());
        self.log.save();
    }

    /// Performs the steps of a CA rotation that have been committed.
    fn follow_ca_rotation(&mut self) {
        // Wait until the state is current: a stale one may describe an earlier rotation.
        if self.jobs.is_cluster_state_current() {
            let (cluster_state, handle) = (self.consensus.state(), self.consensus.participant.handle());
            self.credentials.follow_ca_rotation(&self.peers, &cluster_state, handle);
        }
    }

    fn on_join_handled(&mut self, name: &str, is_renewal: bool, from: SocketAddr, refusal: Option<Text>) {
        if let Some(reason) = refusal {
            let text = format!("{} asked to join and was refused: {reason}", from.ip());
            return self.log_event(EventLevel::Warning, EventSubject::default(), text);
        }
        let outcome = if is_renewal { "was issued a new certificate, at" } else { "joined from" };
        let kind = if is_renewal { EventKind::Other } else { EventKind::NodeJoined };
        self.log_node_event(EventLevel::Info, kind, name, format!("{name} {outcome} {}", from.ip()));
    }

    /// Forgets the gossiped loads of these dead nodes, so that the balancer sends nothing there.
    fn forget_node_loads(&mut self, nodes: Vec<NodeNumber>) {
        nodes.into_iter().for_each(|node| self.balancer.forget_node(node));
    }

    /// Finds a process of this node that the caller may migrate. If it has just been forked on a guest, it is added to its
    /// family.
    fn find_process(&mut self, pid: u32, caller: Caller) -> Result<Process, Failure> {
        let name = |namespace| self.peers.node_name_by_netns(&self.node.machine.boot_id, namespace);
        let process = self.programs.find_process(pid, caller, name)?;
        self.programs.families.add_deputy(&process);
        Ok(process)
    }

    /// Adds notices about this node to the event log.
    fn log_notices(&mut self, notices: impl IntoIterator<Item = Notice>) {
        for (level, text) in notices {
            self.log_event(level, EventSubject::node(&self.node.me.name), text);
        }
    }

    fn log_node_event(&mut self, level: EventLevel, kind: EventKind, node: &str, text: String) {
        self.log_event(level, EventSubject::node(node).with_kind(kind), text);
    }

    /// Logs an event about a process whose home is this node.
    fn log_process_event(&mut self, level: EventLevel, kind: EventKind, pid: u32, text: String) {
        self.log_user_process_event(level, kind, pid, None, text);
    }

    /// Like [`Agent::log_process_event`], for a process of user `uid` that may have exited.
    fn log_user_process_event(
        &mut self,
        level: EventLevel,
        kind: EventKind,
        pid: u32,
        uid: Option<u32>,
        text: String,
    ) {
        let mut subject = EventSubject::process(&self.node.me.name, pid).with_kind(kind);
        subject.user = uid.map(user_name);
        self.log_event(level, subject, text);
    }

    fn log_event(&mut self, level: EventLevel, mut subject: EventSubject, text: impl Into<Text>) {
        subject.user = subject.user.or_else(|| self.user_of(subject.process.as_ref()?));
        self.log.record(unix_ms(), level, subject, text);
    }

    /// Returns the user of a process that is managed here, or that is in the last report of its home.
    fn user_of(&self, ProcessRef { home, pid }: &ProcessRef) -> Option<String> {
        let rows = if *home != self.node.me.name {
            &self.peers.report(self.peers.id_of(home).ok()?)?.processes
        } else if let Some(managed) = self.programs.managed.get(*pid) {
            return Some(user_name(managed.uid));
        } else {
            &self.reporter.report.processes
        };
        rows.iter().find(|row| row.pid == *pid).map(|row| row.user.clone())
    }
}

/// Returns whether `time` is set and less than `period` ago.
fn is_recent(time: Option<Instant>, period: Duration) -> bool {
    time.is_some_and(|time| time.elapsed() < period)
}

#[cfg(test)]
mod tests;
