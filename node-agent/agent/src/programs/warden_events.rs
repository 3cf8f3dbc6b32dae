//! Polls this node's wardens and sends them notifications. The agent notices a killed warden immediately and notifies
//! its peers. The family's other warden would otherwise see only silence, which it cannot distinguish from a network
//! failure.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Instant;

use machine::config::HOME_UNREACHABLE_EXTENSION;
use machine::exit::{JOB_LOST_STATUS, error_chain};
use machine::procfs;
use machine::sys::{pidfd, readiness};
use protocol::control::{CameHomeRecord, ToWarden, WardenRole, WardenStatus};
use protocol::peer::PeerRequest;
use protocol::view::{EventKind, EventLevel, came_home_text};
use tokio::sync::mpsc;
use transport::{KeyHash, NodeId, ProcessId};
use wardens::{LossRecord, sharer_loss};

use super::activity::Query;
use crate::log::EventSubject;
use crate::peers;
use crate::supervisor::{self, WardenError};
use crate::{Agent, Event};

/// Requests the first status of a newly started warden, so that the agent can watch for its exit.
pub(crate) async fn fetch_new_warden_status(socket: PathBuf, events: mpsc::Sender<Event>) {
    for _ in 0..WARDEN_STATUS_ATTEMPTS {
        let requested_at = Instant::now();
        match supervisor::fetch_status(&socket).await {
            Err(WardenError::Gone) => return,
            // A guest warden replies only once the home warden has connected.
            Err(_) => {}
            status @ Ok(_) => {
                return Event::WardenStatusReceived { socket, requested_at, status }.send_to(&events).await;
            }
        }
    }
}

async fn poll_warden(socket: PathBuf, events: mpsc::Sender<Event>) {
    let requested_at = Instant::now();
    let status = supervisor::fetch_status(&socket).await;
    let is_guest = status.as_ref().is_ok_and(|status| status.role == WardenRole::Guest);
    Event::WardenStatusReceived { socket: socket.clone(), requested_at, status }.send_to(&events).await;
    if is_guest {
        let round_trips_per_s = supervisor::fetch_direct_channel_nodes(&socket).await;
        Event::DirectChannelTraffic { socket, round_trips_per_s }.send_to(&events).await;
    }
}

/// Requests a warden's status, and then waits for its family's next activity.
async fn wait_for_activity(socket: PathBuf, events: mpsc::Sender<Event>) {
    let requested_at = Instant::now();
    let is_supported = match supervisor::start_watching(&socket).await {
        Ok((status, mut connection)) => {
            Event::WardenStatusReceived { socket: socket.clone(), requested_at, status: Ok(status) }
                .send_to(&events)
                .await;
            // After an error, too, the next poll shows what has happened.
            let _ = connection.recv().await;
            true
        }
        Err(error) => !error.is_unknown_request(),
    };
    Event::WardenWatchEnded { socket, is_supported }.send_to(&events).await;
}

impl Agent {
    /// Requests the status of every warden whose family is not idle, including those that a previous agent started.
    pub(crate) fn poll_wardens(&mut self) {
        self.poll_new_wardens_and(|_| false);
        for (socket, query) in self.programs.families.poll(Instant::now()) {
            match query {
                Query::Status => drop(tokio::spawn(poll_warden(socket, self.events.clone()))),
                Query::Watch => drop(tokio::spawn(wait_for_activity(socket, self.events.clone()))),
            }
        }
    }

    /// Requests the status of the warden of a family that has migrated, and of new wardens. Asking all of them would make
    /// a series of migrations take quadratic time.
    pub(crate) fn poll_wardens_after_move(&mut self, first_process: ProcessId) {
        // A family from which this one has just split still lists it.
        let lists_it =
            |status: &WardenStatus| status.processes.iter().any(|one| one.pid == first_process.pid);
        self.poll_new_wardens_and(|status| status.process == first_process || lists_it(status));
    }

    /// Requests the status of every warden that has not reported one yet, or whose last one `is_due` accepts.
    fn poll_new_wardens_and(&mut self, is_due: impl Fn(&WardenStatus) -> bool) {
        for (pid, LossRecord { reason, owner }) in self.programs.supervisor.take_lost_families() {
            let (uid, command) = owner.unzip();
            let name = command.map_or_else(|| pid.to_string(), |command| format!("{pid} {command}"));
            self.log_user_process_event(
                EventLevel::Error,
                EventKind::ProcessLost,
                pid,
                uid,
                format!("{name}: {reason}"),
            );
        }

        self.terminate_sharers_of_dead_wardens();
        self.record_homecomings();
        let sockets = self.programs.supervisor.files_with_extension("sock");
        for (socket, process) in self.programs.families.retain_sockets(&sockets) {
            self.programs.supervisor.remove_dead_warden_files(&socket);
            self.with_balancer(|balancer, context| balancer.on_warden_exited(context, process));
        }
        for socket in
            sockets.iter().filter(|socket| self.programs.families.status(socket).is_none_or(&is_due))
        {
            tokio::spawn(poll_warden(socket.clone(), self.events.clone()));
        }
    }

    /// Terminates the processes that shared memory with the family of a home warden that was killed, even if that
    /// happened while no agent was running.
    fn terminate_sharers_of_dead_wardens(&self) {
        let is_dead = |record: &&PathBuf| {
            let socket = record.with_extension("sock");
            self.programs.families.status(&socket).is_none() && !supervisor::is_listening(&socket)
        };
        let records = self.programs.supervisor.files_with_extension(sharer_loss::RECORD_EXTENSION);
        let orphaned = records.iter().filter(is_dead).cloned();
        sharer_loss::terminate_recorded_sharers(&self.programs.supervisor.sockets_dir, orphaned);
    }

    /// Records the families that came home without a request from this agent, overriding the last status of their
    /// wardens.
    pub(crate) fn record_homecomings(&mut self) {
        for (pid, CameHomeRecord { command, cause, uid }) in self.programs.supervisor.take_homecomings() {
            let (members, from) = (self.programs.families.member_pids(pid), self.programs.current_node(pid));
            self.programs.families.record_homecoming(pid);
            self.jobs.meter_migration(&self.programs, pid, None);
            self.discount_forked_memory(&members, &from);
            let text = format!("{pid} {command}: {}", came_home_text(&cause));
            self.log_user_process_event(EventLevel::Info, EventKind::CameHome { cause }, pid, uid, text);
        }
    }

    pub(crate) fn on_warden_status(
        &mut self,
        socket: &Path,
        requested_at: Instant,
        status: Result<WardenStatus, WardenError>,
    ) {
        match status {
            Ok(_) if self.programs.families.has_migration_ended_since(socket, requested_at) => {}
            Ok(status) => {
                if status.role == WardenRole::Home
                    && status.epoch.0 > 0
                    && self.programs.managed.get(status.process.pid).is_none()
                    && let Some(process) = procfs::process(status.process.pid)
                {
                    self.programs.managed.manage(&process);
                }
                let pid = status.pid;
                if self.programs.families.update(socket, status, Instant::now()) {
                    self.watch_warden(socket, pid);
                }
            }
            Err(WardenError::Gone) => match self.programs.families.status(socket).map(|status| status.pid) {
                // Peers must be notified of the warden's death even if a status poll detects it before the pidfd
                // watcher does.
                Some(pid) if procfs::process(pid).is_none_or(|process| process.zombie) => {
                    self.on_warden_exited(socket, pid);
                }
                // The warden is exiting.
                Some(_) => {}
                None => self.programs.supervisor.remove_dead_warden_files(socket),
            },
            // The warden is busy or about to exit; the next poll will show which.
            Err(error) => {
                let reason = error_chain(&error);
                tracing::debug!("cannot get the status of warden {}: {reason}", socket.display());
            }
        }
    }

    /// Spawns a task that waits for a warden to exit, using the PID from its first status.
    fn watch_warden(&self, socket: &Path, pid: u32) {
        let watched = pidfd::open(pid).map(readiness::register_readable);
        let (socket, events) = (socket.to_owned(), self.events.clone());
        tokio::spawn(async move {
            let is_gone = match watched {
                Ok(Ok(watched)) => watched.readable().await.is_ok(),
                // The warden has exited already.
                Err(errno) => errno.is_task_gone(),
                Ok(Err(_)) => false,
            };
            if is_gone {
                Event::WardenExited { socket, pid }.send_to(&events).await;
            }
        });
    }

    pub(crate) fn on_warden_exited(&mut self, socket: &Path, pid: u32) {
        let known = self.programs.families.status(socket);
        let Some(status) = known.filter(|status| status.pid == pid).cloned() else { return };
        self.programs.families.remove(socket);
        self.with_balancer(|balancer, context| balancer.on_warden_exited(context, status.process));
        // A warden that exits cleanly removes its socket once it has notified its peer. A new warden may already be
        // listening on the same path.
        if !socket.exists() || supervisor::is_listening(socket) {
            return;
        }
        self.terminate_sharers_of_dead_wardens();
        let lease_expired = fs::remove_file(socket.with_extension(HOME_UNREACHABLE_EXTENSION)).is_ok();
        self.programs.supervisor.remove_dead_warden_files(socket);
        let WardenStatus { role, process, key, home_name, at, .. } = status;
        let pid = process.pid;
        let text = match role {
            WardenRole::Home if at == home_name => {
                format!("{pid}: its home warden was killed; the process continues at home")
            }
            WardenRole::Home => format!("{pid}: its home warden was killed, and so was the process"),
            WardenRole::Guest if lease_expired => format!(
                "{pid} of {home_name}: terminated here because its home warden did not answer before \
                 the lease expired"
            ),
            WardenRole::Guest => format!("{pid} of {home_name}: its guest warden was killed"),
        };
        let subject = EventSubject::process(&home_name, pid).with_kind(EventKind::WardenDied);
        self.log_event(EventLevel::Warning, subject, text);
        let affected_peers =
            self.peers.connections().filter(|(id, _)| role == WardenRole::Home || *id == process.home);
        for (_, connection) in affected_peers {
            let connection = connection.clone();
            tokio::spawn(async move {
                // If the notification fails, the peer finds out when the connection between the wardens times out.
                let _ = peers::send_request(&connection, &PeerRequest::WardenGone { process, key }).await;
            });
        }
    }

    /// Handles a peer's report that its warden with this key was killed, by notifying this node's wardens of that
    /// family. For a family whose home is another node, only that home's report is accepted.
    pub(crate) fn on_peer_warden_gone(&mut self, from: NodeId, process: ProcessId, key: KeyHash) {
        if ![self.node.me.id, from].contains(&process.home) {
            tracing::warn!(
                "ignoring report from {from} about a warden of process {}, whose home is a third node",
                process.pid
            );
            return;
        }
        if process.home == self.node.me.id {
            let node = self.peers.members.get(from).map_or("a node", |member| &member.name).to_owned();
            let family = self.programs.families.by_home_pid(process.pid);
            let outcome = match family.is_some_and(|family| family.status.at == node) {
                true => format!("was running there, so it exits with status {JOB_LOST_STATUS}"),
                false => "had not migrated there yet".to_owned(),
            };
            let text = format!("{}: its guest warden at {node} is gone; the process {outcome}", process.pid);
            self.log_process_event(EventLevel::Warning, EventKind::WardenDied, process.pid, text);
        }
        notify_wardens(self.programs.supervisor.family_warden_sockets(process), &ToWarden::PeerGone { key });
    }

    /// Handles a node that is back after losing power or otherwise losing all its processes. Nothing that ran there
    /// survived, and its wardens could not notify their peers.
    pub(crate) fn on_node_restarted(&mut self, name: &str) {
        let text = format!("{name} has restarted: its own programs and the guest processes there are lost");
        self.log_node_event(EventLevel::Warning, EventKind::NodeRestarted, name, text);
        self.notify_node_gone(name);
    }

    /// Sends a newly connected node's IP address to the local wardens, which may be trying to reach their peers on that
    /// node.
    pub(crate) fn notify_node_address(&self, name: &str, ip: IpAddr) {
        notify_wardens(self.programs.supervisor.sockets(), &ToWarden::NodeAt { node: name.to_owned(), ip });
    }

    /// Notifies the local wardens that a node is gone. Bodies on that node are given up, and its guest processes on
    /// this node are terminated.
    pub(crate) fn notify_node_gone(&self, name: &str) {
        notify_wardens(self.programs.supervisor.sockets(), &ToWarden::NodeGone { node: name.to_owned() });
    }
}

/// Sends a message to each of these wardens in the background. Failures are only logged.
pub(crate) fn notify_wardens(sockets: Vec<PathBuf>, message: &ToWarden) {
    for socket in sockets {
        let message = message.clone();
        tokio::spawn(async move {
            if let Err(error) = supervisor::notify(&socket, &message).await {
                tracing::debug!("cannot notify warden {}: {}", socket.display(), error_chain(&error));
            }
        });
    }
}

/// Maximum number of requests for a new warden's first status. Each waits at most a second.
const WARDEN_STATUS_ATTEMPTS: u32 = 10;
