//! What this node's wardens tell, and what they are told. One that is killed is noticed at once, and whoever deals with it
//! hears of it: between the two wardens of a family only silence would tell it, and silence may be the network's.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Instant;

use machine::config::UNHEARD_FILE;
use machine::exit::JOB_LOST;
use machine::proc;
use migration::sys::{pidfd, readiness};
use tokio::sync::mpsc;
use transport::{KeyHash, NodeId, ProcessId};
use tui::model::EventLevel;
use wardens::control::{ToWarden, WardenRole, WardenStatus};

use crate::agent::log::About;
use crate::agent::nursery::{self, Homecoming, WardenError};
use crate::agent::peers;
use crate::agent::protocol::PeerRequest;
use crate::agent::{Agent, Event};
use crate::api::CAME_HOME;

/// Asks a warden that was just started who it is, so that its end is noticed from now on.
pub(in crate::agent) async fn introduce(socket: PathBuf, events: mpsc::Sender<Event>) {
    for _ in 0..INTRODUCTIONS_MAX {
        match nursery::status(&socket).await {
            Err(WardenError::Gone) => return,
            // A guest warden answers as soon as the home warden has come.
            Err(_) => {}
            Ok(status) => {
                // Without an agent there is nobody to tell.
                let _ = events.send(Event::WardenAnswered { socket, status: Ok(status) }).await;
                return;
            }
        }
    }
}

impl Agent {
    /// Asks every warden whose socket is there, also those that a former agent started.
    pub(in crate::agent) fn ask_wardens(&mut self) {
        for (pid, reason) in self.programs.nursery.losses() {
            let about = About::process(&self.node.me.name.clone(), pid);
            self.note(EventLevel::Error, about, format!("{pid}: {reason}"));
        }

        self.hear_of_homecomings();
        let sockets = self.programs.nursery.sockets();
        self.programs
            .families
            .keep_only(&sockets)
            .iter()
            .for_each(|socket| self.programs.nursery.sweep(socket));
        for socket in sockets {
            let events = self.events.clone();
            tokio::spawn(async move {
                let status = nursery::status(&socket).await;
                let is_guest = status.as_ref().is_ok_and(|status| status.role == WardenRole::Guest);
                // Without an agent there is nobody to tell.
                let _ = events.send(Event::WardenAnswered { socket: socket.clone(), status }).await;
                if is_guest {
                    let round_trips_per_s = nursery::partners(&socket).await;
                    let _ = events.send(Event::Partners { socket, round_trips_per_s }).await;
                }
            });
        }
    }

    /// Takes in which programs have come home by themselves, whatever their wardens said last.
    pub(in crate::agent) fn hear_of_homecomings(&mut self) {
        for Homecoming { pid, command, what } in self.programs.nursery.homecomings() {
            let (members, from) = (self.programs.families.members_of(pid), self.programs.residence(pid));
            self.programs.families.came_home(pid);
            self.credit_forks(&members, &from);
            let about = About::process(&self.node.me.name.clone(), pid);
            self.note(EventLevel::Info, about, format!("{pid} {command}: {CAME_HOME}{what}"));
        }
    }

    pub(in crate::agent) fn on_warden_answered(
        &mut self,
        socket: &Path,
        status: Result<WardenStatus, WardenError>,
    ) {
        match status {
            Ok(status) => {
                if status.role == WardenRole::Home
                    && status.epoch.0 > 0
                    && self.programs.care.get(status.process.pid).is_none()
                    && let Some(process) = proc::process(status.process.pid)
                {
                    self.programs.care.take(&process);
                }
                let pid = status.pid;
                if self.programs.families.update(socket, status, Instant::now()) {
                    self.watch_warden(socket, pid);
                }
            }
            Err(WardenError::Gone) => match self.programs.families.status(socket).map(|status| status.pid) {
                // Its peers must hear of its death, also where a question finds it before the one who waits for it.
                Some(pid) if proc::process(pid).is_none_or(|process| process.zombie) => {
                    self.on_warden_ended(socket, pid);
                }
                // It is just ending.
                Some(_) => {}
                None => self.programs.nursery.sweep(socket),
            },
            // It is busy, or about to end; the next second tells.
            Err(error) => tracing::debug!("warden {}: {}", socket.display(), error.line()),
        }
    }

    /// Waits for the end of a warden that has just told who it is.
    fn watch_warden(&self, socket: &Path, pid: u32) {
        let watched = pidfd::open(pid).map(readiness::readable);
        let (socket, events) = (socket.to_owned(), self.events.clone());
        tokio::spawn(async move {
            let is_gone = match watched {
                Ok(Ok(watched)) => watched.readable().await.is_ok(),
                // By now already.
                Err(errno) => errno.is_death(),
                Ok(Err(_)) => false,
            };
            if is_gone {
                // Without an agent there is nobody to tell.
                let _ = events.send(Event::WardenEnded { socket, pid }).await;
            }
        });
    }

    pub(in crate::agent) fn on_warden_ended(&mut self, socket: &Path, pid: u32) {
        let Some(status) = self.programs.families.status(socket).filter(|status| status.pid == pid).cloned()
        else {
            return;
        };
        self.programs.families.remove(socket);
        // One that ends by itself takes its socket with it if it has told its peer; the next one may be there already.
        if !socket.exists() || nursery::is_served(socket) {
            return;
        }
        let was_alone = fs::remove_file(socket.with_extension(UNHEARD_FILE)).is_ok();
        self.programs.nursery.sweep(socket);
        let WardenStatus { role, process, key, home_name, at, .. } = status;
        let text = match role {
            WardenRole::Home if at == home_name => {
                format!("{}: its home warden was killed; it goes on at home", process.pid)
            }
            WardenRole::Home => format!("{}: its home warden was killed, and it with it", process.pid),
            WardenRole::Guest if was_alone => {
                format!(
                    "{} of {home_name}: ended here, since its home warden did not answer for the lease",
                    process.pid
                )
            }
            WardenRole::Guest => format!("{} of {home_name}: its guest warden was killed", process.pid),
        };
        self.note(EventLevel::Warning, About::process(&home_name, process.pid), text);
        let concerned =
            self.peers.connections().filter(|(id, _)| role == WardenRole::Home || *id == process.home);
        for (_, connection) in concerned {
            let connection = connection.clone();
            tokio::spawn(async move {
                // A peer that cannot be told finds out by the wardens' own connection.
                let _ = peers::ask(&connection, &PeerRequest::WardenGone { process, key }).await;
            });
        }
    }

    /// A peer's warden of this key was killed: this node's wardens of the family are told. Of families at home elsewhere
    /// only their home has something to say.
    pub(in crate::agent) fn on_peer_warden_gone(&mut self, from: NodeId, process: ProcessId, key: KeyHash) {
        if ![self.node.me.id, from].contains(&process.home) {
            tracing::warn!("{from} told of a warden of process {}, which is at home elsewhere", process.pid);
            return;
        }
        if process.home == self.node.me.id {
            let node = self.peers.members.get(from).map_or("a node", |member| &member.name).to_owned();
            let away = self
                .programs
                .families
                .of_home_pid(process.pid)
                .is_some_and(|family| family.status.at == node);
            let text = if away {
                format!(
                    "{}: its guest warden at {node} is gone; with its body there, it ends with status {JOB_LOST}",
                    process.pid
                )
            } else {
                format!("{}: its guest warden at {node} is gone before it went there", process.pid)
            };
            self.note(EventLevel::Warning, About::process(&self.node.me.name.clone(), process.pid), text);
        }
        for socket in self.programs.nursery.sockets_of(process) {
            tell(socket, ToWarden::PeerGone { key });
        }
    }

    /// A node has lost power, or all its processes in another way, and is back: nothing of what ran there is left, and its
    /// wardens could tell nobody.
    pub(in crate::agent) fn on_node_restarted(&mut self, name: &str) {
        let text = format!("{name} has restarted: its programs and the bodies there are gone");
        self.note(EventLevel::Warning, About::node(name), text);
        self.let_go_of(name);
    }

    /// The agents have met: where that node is its wardens are, too, and this node's may be looking for them.
    pub(in crate::agent) fn have_met(&self, name: &str, ip: IpAddr) {
        for socket in self.programs.nursery.sockets() {
            tell(socket, ToWarden::NodeAt { node: name.to_owned(), ip });
        }
    }

    /// Whatever this node's wardens have to do with another node is over: its bodies count no more, and those of its
    /// processes end here.
    pub(in crate::agent) fn let_go_of(&self, name: &str) {
        for socket in self.programs.nursery.sockets() {
            tell(socket, ToWarden::NodeGone { node: name.to_owned() });
        }
    }
}

fn tell(socket: PathBuf, word: ToWarden) {
    tokio::spawn(async move {
        if let Err(error) = nursery::tell(&socket, &word).await {
            tracing::debug!("warden {}: {}", socket.display(), error.line());
        }
    });
}

/// Each waits for a second at most.
const INTRODUCTIONS_MAX: u32 = 10;
