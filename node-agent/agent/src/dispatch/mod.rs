//! Passes each event and request to the components that it concerns, and the results of one component to the next.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::queue::TaskId;
use cluster::swim;
use jobs::reconcile::ReconcileResult;
use machine::accounts::user_name;
use machine::clock::unix_ms;
use protocol::peer::{Hello, NodeLoadSample, PeerRequest, PeerResponse};
use protocol::view::EventLevel;
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, sleep_until};
use transport::endpoint::AgentEndpoint;
use wardens::confined;

use crate::balance::Balancer;
use crate::consensus::Consensus;
use crate::credentials::{Credentials, join_log_entry};
use crate::error::AgentError;
use crate::event::Event;
use crate::flows::FlowSampler;
use crate::forward::ForwardingQuotas;
use crate::jobs::away::AwayTasks;
use crate::jobs::{Context, Jobs};
use crate::log::{EventLog, EventSubject, LogEntry};
use crate::mover;
use crate::moves::ActiveMoves;
use crate::node::LocalNode;
use crate::peers::original::probe_original;
use crate::peers::{PeerAction, Peers};
use crate::ports::Ports;
use crate::programs::ProcessRegistry;
use crate::programs::low_memory::MemoryShortage;
use crate::programs::managed::PROCESSES_PER_USER_MAX;
use crate::programs::warden_events::notify_wardens;
use crate::report::{self, NodeStatusReporter};
use crate::shutdown::Evacuation;

mod adoption;
mod away_tasks;
mod balancer;
mod checkpoints;
mod client_requests;
mod moves;
mod peer_requests;
mod run_reports;
mod views;
mod warden_reports;

/// The agent of one node. Only `Agent::handle` changes it, and each component is changed only by its own methods.
/// All interactions between components are in this module.
#[derive(Debug)]
pub struct Agent {
    /// This node's identity and addresses.
    pub(crate) node: LocalNode,
    /// This node's certificate and, if it has one, its CA key.
    pub(crate) credentials: Credentials,
    /// Access to Raft and the replicated state.
    pub(crate) consensus: Consensus,
    pub(crate) peers: Peers,
    /// The programs whose home is this node, and the guest families that run here.
    pub(crate) programs: ProcessRegistry,
    /// Migrations of this home's programs that are in progress.
    pub(crate) moves: ActiveMoves,
    pub(crate) balancer: Balancer,
    pub(crate) memory_shortage: MemoryShortage,
    pub(crate) jobs: Jobs,
    pub(crate) away_tasks: AwayTasks,
    pub(crate) forwarding_quotas: ForwardingQuotas,
    pub(crate) flow_sampler: FlowSampler,
    /// The state for publishing this node's ports; `None` if the directory for ports could not be created.
    pub(crate) ports: Option<Ports>,
    pub(crate) log: EventLog,
    /// Builds the reports that are sent to other nodes.
    pub(crate) reporter: NodeStatusReporter,
    pub(crate) started_at: Instant,
    /// Sender with which background tasks report back to the event loop.
    pub(crate) events: mpsc::Sender<Event>,
}

impl Agent {
    pub(crate) async fn run(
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
                Event::MachineShutdown if evacuation.is_none() => {
                    let text = format!("{} is shutting down", self.node.me.name);
                    self.log.record_notices([(EventLevel::Info, text)]);
                    self.jobs.begin_shutdown();
                    self.with_balancer(Balancer::close_for_shutdown);
                    evacuation = Some(Evacuation::start(self.jobs.shutdown_timeout()));
                }
                Event::ClonedDiskConfirmed(addr) => {
                    return Err(AgentError::ClonedDisk { name: self.node.me.name.clone(), addr });
                }
                event => self.handle(event),
            }
            if evacuation
                .as_mut()
                .is_some_and(|wait| wait.has_ended(&self.programs, &mut self.jobs, &mut self.log))
            {
                break;
            }
            if self.peers.has_queued_identity_checks() {
                let hello = self.own_hello();
                self.peers.start_identity_checks(endpoint, &hello);
            }
            if let Some(addr) = self.node.take_address_to_probe() {
                probe_original(endpoint, addr, self.own_hello(), self.events.clone());
            }
            let notice = self.credentials.install_pending_identity(endpoint);
            self.log.record_notices(notice);
            self.peers.dial_due_members(endpoint);
        }
        self.jobs.give_back_prefetched_tasks(&mut queue).await;
        Ok(())
    }

    /// Handles one event. This is the only place where the agent's state changes.
    pub(crate) fn handle(&mut self, event: Event) {
        match event {
            Event::EverySecond => self.on_second(),
            Event::DeadlinePassed => {
                for move_id in self.moves.ids() {
                    self.on_mover_event(move_id, mover::Event::Tick);
                }
                self.tick_balancer();
                self.peers.step_swim(swim::Event::Tick { now: self.started_at.elapsed() });
            }
            Event::ClientRequest { caller, request, reply } => {
                if caller.via.is_none() {
                    self.ports.iter().for_each(|ports| ports.publisher.ensure_user_dir(caller.uid));
                }
                self.handle_local_request(caller, request, reply);
            }
            Event::PeerConnected { connection, dialled } => {
                self.peers.on_connected(&connection, dialled, &self.credentials.identity)
            }
            Event::PeerUnreachable { id, error } => self.peers.on_dial_failed(id, error),
            Event::PeerDisconnected { id, serial } => self.peers.on_connection_closed(id, serial),
            Event::PeerGreeted { id, hello } => self.peers.on_hello(id, hello),
            Event::PeerCapabilities { id, capabilities } => self.peers.on_capabilities(id, capabilities),
            Event::OneWayReachable { id, advertised, from } => {
                self.peers.on_one_way_link(id, advertised, from, &self.programs.supervisor.udp_ports)
            }
            Event::CloneCheckFinished(check) => {
                self.peers.on_identity_checked(*check, &self.credentials.identity)
            }
            Event::UnverifiedPeerRequest { request, reply } => {
                let response = match request {
                    PeerRequest::Capabilities => PeerResponse::Capabilities(self.node.capabilities()),
                    _ => PeerResponse::Hello(self.own_hello()),
                };
                // Sending fails only if the peer has disconnected and no longer waits for the reply.
                let _ = reply.send(response);
            }
            Event::PeerRequested { id, request, reply } => self.on_peer_request(id, request, reply),
            Event::RequestForwarded { id, request, reply } => {
                // The stream's task waits for this unless the agent is shutting down.
                let _ = reply.send(self.on_forwarded_request(id, *request));
            }
            Event::JoinHandled { name, is_renewal, from, refusal } => {
                self.log_events([join_log_entry(&name, is_renewal, from, refusal)]);
            }
            Event::DirectChannelTraffic { socket, round_trips_per_s } => {
                self.programs.families.set_direct_channel_rates(&socket, round_trips_per_s)
            }
            Event::WardenStatusReceived { socket, requested_at, status } => {
                if let Some(pid) = self.programs.on_warden_status(&socket, requested_at, status, &self.events)
                {
                    self.on_warden_exited(&socket, pid);
                }
            }
            Event::WardenWatchEnded { socket, is_supported } => {
                self.programs.families.on_watch_ended(&socket, is_supported)
            }
            Event::WardenExited { socket, pid } => self.on_warden_exited(&socket, pid),
            Event::DepartureMeasured { started_ticks, copies } => {
                self.programs.on_departure_measured(started_ticks, &copies)
            }
            Event::SharedMemoryMeasured(copies) => {
                for (pid, bytes) in copies {
                    self.programs.managed.record_copied_bytes(pid, bytes);
                }
            }
            Event::Mover { move_id, event } => self.on_mover_event(move_id, event),
            Event::Adoption(run, message) => self.on_adoption_message(run, message),
            Event::Balance(message) => {
                self.with_balancer(|balancer, context| balancer.handle_message(context, message))
            }
            Event::SwimDatagram(datagram) => {
                self.peers.step_swim(swim::Event::Received { now: self.started_at.elapsed(), datagram });
            }
            Event::ClusterStateChanged => {
                self.peers.apply_committed_members();
                self.execute_peer_actions();
                self.consensus.publish_address(&self.node.me, &self.events);
                self.follow_ca_rotation();
                if !self.away_tasks.is_empty() {
                    self.advance_away_tasks();
                }
                self.with_jobs(Jobs::reconcile);
            }
            Event::CertificateResult(result) => {
                let notice = self.credentials.on_certificate_result(result);
                self.log.record_notices(notice);
            }
            Event::TaskReconciled { task, attempt, result } => self.on_task_reconciled(task, attempt, result),
            Event::TaskEnding(report) => {
                self.with_jobs(|jobs, context| jobs.on_task_ending(context, *report))
            }
            Event::UnlistedTaskRuns { label, pid } => {
                let home = &self.node.me.name;
                let text =
                    format!("job {label} still runs as {home}/{pid}, which the restored queue does not know");
                self.log_events([(EventLevel::Warning, EventSubject::process(home, pid), text)]);
            }
            Event::ActionDone { uid, action } => {
                let subject = EventSubject::node(&self.node.me.name).with_user(Some(uid));
                self.log_events([(EventLevel::Info, subject, format!("{} {action}", user_name(uid)))]);
            }
            Event::TaskChanged { task } => self.jobs.on_task_changed(task),
            Event::GuestTimesFetched { run, times, reply } => self.finish_run_report(&run, times, &reply),
            Event::MetricsRequested { reply } => {
                // Sending fails only if the client's time is over.
                let _ = reply.send(self.reporter.metrics_input(&self.jobs, &self.peers));
            }
            Event::Shutdown | Event::MachineShutdown | Event::ClonedDiskConfirmed(_) => {}
        }
        self.execute_peer_actions();
    }

    fn on_second(&mut self) {
        for uid in self.programs.poll() {
            let (user, limit) = (user_name(uid), PROCESSES_PER_USER_MAX);
            let text = format!(
                "no more processes of {user} can be managed (at most {limit} per user): further ones stay at home"
            );
            self.log.record_notices([(EventLevel::Warning, text)]);
        }
        if self.programs.holds.remove_ended() {
            self.programs.send_may_migrate_apart_to_all(self.balancer.gate().can_rebalance(&self.jobs));
        }
        self.peers.sync_swim_members();
        self.check_own_address();
        self.peers.check_peer_formats();
        self.peers.save_changed_members();
        self.credentials.renew_if_due(&self.peers, &self.consensus.state());
        self.follow_ca_rotation();
        let current_state = self.jobs.is_cluster_state_current().then(|| self.consensus.state());
        if self.credentials.share_ca_key(current_state.as_ref().map(|state| &state.membership), &self.peers) {
            self.peers.greet_all();
        }
        self.execute_peer_actions();
        let raft_notice = self.consensus.poll_raft_health(&self.node.me.name);
        self.log.record_notices(raft_notice);
        self.with_balancer(Balancer::persist_drain);
        if !self.programs.supervisor.files_with_extension(confined::POLICY_EXTENSION).is_empty() {
            confined::remove_stale(&self.programs.supervisor.sockets_dir);
        }
        self.poll_wardens();
        let may_send = self.balancer.gate().can_rebalance(&self.jobs);
        self.programs.send_may_migrate_apart_to_all(may_send);
        if let Some(ports) = &mut self.ports {
            ports.update(&self.node, &self.peers, &mut self.log);
        }
        let closed = self.balancer.gate().closed_reason(&self.jobs);
        let (disk_fails, events) = (self.is_disk_failing(), self.log.own_events());
        let mut report =
            self.reporter.build_report(&mut self.programs, &self.moves, closed, disk_fails, events);
        self.balancer.apply_capacity_limits(&mut report.sample);
        report.sample.is_balancing_off = !self.balancer.gate().is_enabled();
        report.sample.abilities = self.programs.abilities(self.jobs.is_shutting_down());
        report::estimate_call_waits(&mut report.processes, &self.peers);
        self.reporter.load_history.push(report.sample.cpu_percent);
        self.reporter.report = report;
        self.memory_shortage.relieve(&self.reporter.report.bodies, &self.programs.supervisor);
        self.with_away_tasks(AwayTasks::check_waiting);
        self.advance_away_tasks();
        self.with_jobs(Jobs::on_second);
        self.programs.frozen_runs = self.jobs.frozen_runs();
        for leaving in self.moves.leaving_home().filter_map(machine::procfs::process) {
            self.programs.discount_forks_during_departure(&[leaving.pid], leaving.anon_bytes);
        }
        self.sample_runs();
        let kills = self.jobs.update_usage(self.balancer.gate().is_enabled(), &self.programs, &self.peers);
        self.log_events(kills);
        let usage = self.programs.usage_report(&self.jobs.usage, &self.peers);
        self.reporter.send_reports(usage, &self.programs, &mut self.peers);
        self.log.record_job_ends(&self.consensus.state());
        self.log.save();
    }

    fn execute_peer_actions(&mut self) {
        for action in std::mem::take(&mut self.peers.actions) {
            match action {
                PeerAction::Greet { id, connection, members } => {
                    let hello = Hello { members, ..self.own_hello() };
                    let report = self.reporter.report_for_peers(&self.programs);
                    self.peers.send_hello(id, connection, hello, report);
                }
                PeerAction::NotifyWardens(message) => {
                    notify_wardens(self.programs.supervisor.sockets(), &message)
                }
                PeerAction::ForgetLoad(node) => self.balancer.forget_node(node),
                PeerAction::CheckCloseReason { peer_name, reason } => {
                    self.log.record_notices(self.node.on_clone_report(&peer_name, reason));
                    if let Some(reporter) = self.peers.reporter_of_removal() {
                        self.consensus.on_removal_reported(reporter, &self.node);
                    }
                }
                PeerAction::Log(entry) => self.log_events([entry]),
            }
        }
    }

    pub(crate) fn own_hello(&self) -> Hello {
        let members = self.peers.members.iter().cloned().collect();
        let has_ca_key = self.credentials.join_authority.has_ca_key();
        Hello { member: self.node.me.clone(), machine: self.node.machine.clone(), members, has_ca_key }
    }

    /// Detects that the machine has lost its IP address, and switches to another one if possible.
    fn check_own_address(&mut self) {
        let peers = &self.peers;
        let peer_ip = || peers.connections().next().map(|(_, connection)| connection.remote_address().ip());
        let Some((notice, new_ip)) = self.node.check_address(peer_ip) else { return };
        self.log.record_notices([notice]);
        let Some(ip) = new_ip else { return };
        self.programs.supervisor.set_advertised_ip(ip);
        self.peers.on_own_address_changed(ip);
        self.consensus.publish_address(&self.node.me, &self.events);
    }

    /// Performs the steps of a CA rotation that have been committed.
    fn follow_ca_rotation(&mut self) {
        // Wait until the state is current: a stale one may describe an earlier rotation.
        if self.jobs.is_cluster_state_current() {
            let (cluster_state, handle) = (self.consensus.state(), self.consensus.participant.handle());
            self.credentials.follow_ca_rotation(&self.peers, &cluster_state, handle);
        }
    }

    /// Calls `operation` with the job manager and a view of the agent's current state.
    fn with_jobs<T>(&mut self, operation: impl FnOnce(&mut Jobs, &Context<'_>) -> T) -> T {
        let (load, returning_bytes) = (self.current_load(), self.away_tasks.returning_bytes());
        operation(
            &mut self.jobs,
            &Context { peers: &self.peers, programs: &self.programs, load, returning_bytes },
        )
    }

    fn with_away_tasks<T>(&mut self, operation: impl FnOnce(&mut AwayTasks, &Jobs, &Context<'_>) -> T) -> T {
        let (load, returning_bytes) = (self.current_load(), self.away_tasks.returning_bytes());
        let context = Context { peers: &self.peers, programs: &self.programs, load, returning_bytes };
        operation(&mut self.away_tasks, &self.jobs, &context)
    }

    /// Returns the last report's load with the current state of the disk.
    fn current_load(&self) -> NodeLoadSample {
        NodeLoadSample { disk_fails: self.is_disk_failing(), ..self.reporter.report.sample }
    }

    /// Returns whether disk errors keep jobs from starting here: writing a task record has failed, or writing the Raft
    /// log has, in which case this server learns of no new jobs.
    fn is_disk_failing(&self) -> bool {
        self.jobs.has_disk_error() || self.consensus.participant.stop_reason().is_some()
    }

    fn on_task_reconciled(&mut self, task: TaskId, number: u32, mut result: ReconcileResult) {
        if let Some(report) = result.suspension_report.take() {
            let entry = self.jobs.on_suspension_report((task, number), report);
            self.programs.frozen_runs = self.jobs.frozen_runs();
            self.log_events(entry);
        }
        let leftovers = result.program_with_orphans.take();
        let newly_started = self.with_jobs(|jobs, context| jobs.on_reconciled(context, task, result));
        let is_over = leftovers.is_some();
        let Some(started) = leftovers.or(newly_started) else { return };
        let entry =
            self.jobs.start_run((task, number), &started, is_over, self.started_at, &mut self.programs);
        self.programs.frozen_runs.remove(&started.run_mark());
        self.log_events(entry);
        self.advance_away_tasks();
    }

    /// Logs events, each with the user of the process that it concerns.
    fn log_events(&mut self, entries: impl IntoIterator<Item = LogEntry>) {
        for (level, mut subject, text) in entries {
            subject.user = subject
                .user
                .or_else(|| self.reporter.user_of(subject.process.as_ref()?, &self.programs, &self.peers));
            self.log.record(unix_ms(), level, subject, text);
        }
    }
}
