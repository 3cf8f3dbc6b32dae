//! Polls this node's wardens and sends them notifications. The agent notices a killed warden immediately and notifies
//! its peers. The family's other warden would otherwise see only silence, which it cannot distinguish from a network
//! failure.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Instant;

use machine::config::HOME_UNREACHABLE_EXTENSION;
use machine::exit::{JOB_LOST_STATUS, error_chain};
use machine::procfs;
use machine::sys::{pidfd, readiness};
use protocol::control::{ToWarden, WardenRole, WardenStatus};
use protocol::peer::PeerRequest;
use protocol::view::{EventKind, EventLevel};
use tokio::sync::mpsc;
use transport::{KeyHash, NodeId, ProcessId};
use wardens::{LossRecord, sharer_loss};

use super::ProcessRegistry;
use super::activity::Query;
use crate::event::Event;
use crate::log::{EventSubject, LogEntry};
use crate::peers::{self, Peers};
use crate::warden_client::{self, WardenError};

/// Requests the first status of a newly started warden, so that the agent can watch for its exit.
pub(crate) async fn fetch_new_warden_status(socket: PathBuf, events: mpsc::Sender<Event>) {
    for _ in 0..WARDEN_STATUS_ATTEMPTS {
        let requested_at = Instant::now();
        match warden_client::fetch_status(&socket).await {
            Err(WardenError::Gone) => return,
            // A guest warden replies only once the home warden has connected.
            Err(_) => {}
            status @ Ok(_) => {
                return Event::WardenStatusReceived { socket, requested_at, status }.send_to(&events).await;
            }
        }
    }
}

pub(crate) async fn poll_warden(socket: PathBuf, events: mpsc::Sender<Event>) {
    let requested_at = Instant::now();
    let status = warden_client::fetch_status(&socket).await;
    let is_guest = status.as_ref().is_ok_and(|status| status.role == WardenRole::Guest);
    Event::WardenStatusReceived { socket: socket.clone(), requested_at, status }.send_to(&events).await;
    if is_guest {
        let round_trips_per_s = warden_client::fetch_direct_channel_nodes(&socket).await;
        Event::DirectChannelTraffic { socket, round_trips_per_s }.send_to(&events).await;
    }
}

/// Requests a warden's status, and then waits for its family's next activity.
async fn wait_for_activity(socket: PathBuf, events: mpsc::Sender<Event>) {
    let requested_at = Instant::now();
    let is_supported = match warden_client::start_watching(&socket).await {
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

impl ProcessRegistry {
    /// Requests the status of each active family, and watches those that have become idle.
    pub(crate) fn poll_known_wardens(&mut self, events: &mpsc::Sender<Event>) {
        for (socket, query) in self.families.poll(Instant::now()) {
            match query {
                Query::Status => drop(tokio::spawn(poll_warden(socket, events.clone()))),
                Query::Watch => drop(tokio::spawn(wait_for_activity(socket, events.clone()))),
            }
        }
    }

    /// Returns an event for each family that its warden has recorded as lost.
    pub(crate) fn take_losses(&self) -> Vec<LogEntry> {
        let lost = self.supervisor.take_lost_families().into_iter();
        let entries = lost.map(|(pid, LossRecord { reason, owner })| {
            let (uid, command) = owner.unzip();
            let name = command.map_or_else(|| pid.to_string(), |command| format!("{pid} {command}"));
            (
                EventLevel::Error,
                self.event_subject(pid, EventKind::ProcessLost).with_user(uid),
                format!("{name}: {reason}"),
            )
        });
        entries.collect()
    }

    /// Terminates the processes that shared memory with the family of a home warden that was killed, even if that
    /// happened while no agent was running.
    pub(crate) fn terminate_sharers_of_dead_wardens(&self) {
        let is_dead = |record: &&PathBuf| {
            let socket = record.with_extension("sock");
            self.families.status(&socket).is_none() && !warden_client::is_listening(&socket)
        };
        let records = self.supervisor.files_with_extension(sharer_loss::RECORD_EXTENSION);
        let orphaned = records.iter().filter(is_dead).cloned();
        sharer_loss::terminate_recorded_sharers(&self.supervisor.sockets_dir, orphaned);
    }

    /// Records a warden's status. Returns its PID if it turns out to have exited.
    pub(crate) fn on_warden_status(
        &mut self,
        socket: &Path,
        requested_at: Instant,
        status: Result<WardenStatus, WardenError>,
        events: &mpsc::Sender<Event>,
    ) -> Option<u32> {
        match status {
            Ok(_) if self.families.has_migration_ended_since(socket, requested_at) => {}
            Ok(status) => {
                if status.role == WardenRole::Home
                    && status.epoch.0 > 0
                    && self.managed.get(status.process.pid).is_none()
                    && let Some(process) = procfs::process(status.process.pid)
                    && process.start_ticks == status.process.start_ticks
                {
                    self.managed.manage(&process);
                }
                let pid = status.pid;
                if self.families.update(socket, status, Instant::now()) {
                    watch_warden(socket, pid, events);
                }
            }
            Err(WardenError::Gone) => match self.families.status(socket).map(|status| status.pid) {
                // Peers must be notified of the warden's death even if a status poll detects it before the pidfd
                // watcher does.
                Some(pid) if procfs::process(pid).is_none_or(|process| process.zombie) => {
                    return Some(pid);
                }
                // The warden is exiting.
                Some(_) => {}
                None => self.supervisor.remove_dead_warden_files(socket),
            },
            // The warden is busy or about to exit; the next poll will show which.
            Err(error) => {
                let reason = error_chain(&error);
                tracing::debug!("cannot get the status of warden {}: {reason}", socket.display());
            }
        }
        None
    }

    /// If a warden that has exited was killed, removes its files and notifies the other nodes.
    pub(crate) fn clean_up_after_warden(
        &self,
        socket: &Path,
        status: WardenStatus,
        peers: &Peers,
    ) -> Option<LogEntry> {
        // A warden that exits cleanly removes its socket once it has notified its peer. A new warden may already be
        // listening on the same path.
        if !socket.exists() || warden_client::is_listening(socket) {
            return None;
        }
        self.terminate_sharers_of_dead_wardens();
        let lease_expired = fs::remove_file(socket.with_extension(HOME_UNREACHABLE_EXTENSION)).is_ok();
        self.supervisor.remove_dead_warden_files(socket);
        let WardenStatus { role, process, key, home_name, at, processes, .. } = status;
        let pid = process.pid;
        let text = match role {
            WardenRole::Home if at == home_name => {
                format!("{pid}: its home warden was killed; the process continues at home")
            }
            WardenRole::Home if processes.iter().all(|member| member.pid != pid) => {
                format!("{pid}: its home warden was killed, with any processes left in its family")
            }
            WardenRole::Home => format!("{pid}: its home warden was killed, and so was the process"),
            WardenRole::Guest if lease_expired => format!(
                "{pid} of {home_name}: terminated here because its home warden did not answer before \
                 the lease expired"
            ),
            WardenRole::Guest => format!("{pid} of {home_name}: its guest warden was killed"),
        };
        let subject = EventSubject::process(&home_name, pid).with_kind(EventKind::WardenDied);
        let affected_peers =
            peers.connections().filter(|(id, _)| role == WardenRole::Home || *id == process.home);
        for (_, connection) in affected_peers {
            let connection = connection.clone();
            tokio::spawn(async move {
                // If the notification fails, the peer finds out when the connection between the wardens times out.
                let _ = peers::send_request(&connection, &PeerRequest::WardenGone { process, key }).await;
            });
        }
        Some((EventLevel::Warning, subject, text))
    }

    /// Handles a peer's report that its warden with this key was killed, by notifying this node's wardens of that
    /// family. For a family whose home is another node, only that home's report is accepted.
    pub(crate) fn on_peer_warden_gone(
        &self,
        from: NodeId,
        process: ProcessId,
        key: KeyHash,
        peers: &Peers,
    ) -> Option<LogEntry> {
        if ![self.supervisor.node_id, from].contains(&process.home) {
            tracing::warn!(
                "ignoring report from {from} about a warden of process {}, whose home is a third node",
                process.pid
            );
            return None;
        }
        let entry = (process.home == self.supervisor.node_id).then(|| {
            let node = peers.members.get(from).map_or("a node", |member| &member.name).to_owned();
            let family = self.families.by_first_process(&process).filter(|family| family.status.at == node);
            let may_recover = family.is_some_and(|family| family.status.recovery.is_some());
            let outcome = match family.map(|family| family.pids().any(|pid| pid == process.pid)) {
                // The warden reports the outcome, which the last status cannot predict.
                Some(true) if may_recover => {
                    "was running there, and is recovered if it is covered".to_owned()
                }
                Some(false) if may_recover => {
                    "has exited, and any others in its family are recovered if they are covered".to_owned()
                }
                Some(true) => format!("was running there, so it exits with status {JOB_LOST_STATUS}"),
                Some(false) => {
                    format!("has exited, and any others in its family get status {JOB_LOST_STATUS}")
                }
                None => "had not migrated there yet".to_owned(),
            };
            let text = format!("{}: its guest warden at {node} is gone; the process {outcome}", process.pid);
            (EventLevel::Warning, self.event_subject(process.pid, EventKind::WardenDied), text)
        });
        notify_wardens(self.supervisor.family_warden_sockets(process), &ToWarden::PeerGone { key });
        entry
    }
}

/// Spawns a task that waits for a warden to exit, using the PID from its first status.
fn watch_warden(socket: &Path, pid: u32, events: &mpsc::Sender<Event>) {
    let watched = pidfd::open(pid).map(readiness::register_readable);
    let (socket, events) = (socket.to_owned(), events.clone());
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

/// Sends a message to each of these wardens in the background. Failures are only logged.
pub(crate) fn notify_wardens(sockets: Vec<PathBuf>, message: &ToWarden) {
    for socket in sockets {
        let message = message.clone();
        tokio::spawn(async move {
            if let Err(error) = warden_client::notify(&socket, &message).await {
                tracing::debug!("cannot notify warden {}: {}", socket.display(), error_chain(&error));
            }
        });
    }
}

/// Maximum number of requests for a new warden's first status. Each waits at most a second.
const WARDEN_STATUS_ATTEMPTS: u32 = 10;
