//! Starting wardens, finding those that a former agent started, and talking to them.
//!
//! A warden is a session of its own with its own log file, so that nothing of it ends when its agent does. Each
//! question goes over a connection of its own; a move keeps one from `Prepare` to its end.

use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::PoisonError;
use std::time::Duration;

use machine::config::{Ports, UNHEARD_FILE, home_warden_file};
use machine::shares::Claim;
use machine::{address, proc};
use tokio::process::{Child, Command};
use tokio::sync::{Mutex, RwLock};
use tokio::time::{Instant, sleep, timeout_at};
use transport::frame::{Reader, Writer};
use transport::{NodeId, ProcessId};
use wardens::control::{Accept, Offer};

use crate::members::node_id_to_hex;
use crate::mover::place::Reserve;
use crate::trial::Known;
use talk::greet;

mod news;
mod talk;
mod udp_ports;

pub(super) use news::Homecoming;
pub(super) use talk::{Conversation, WardenError, is_served, partners, requirements, status, tell};
pub(super) use udp_ports::{NoUdpPorts, UdpPorts};

/// What this node's wardens are started with.
#[derive(Debug)]
pub(super) struct Nursery {
    /// The `homing` binary.
    pub(super) program: PathBuf,
    /// Where the sockets are.
    pub(super) dir: PathBuf,
    /// The address that others are told.
    pub(super) ip: std::sync::RwLock<IpAddr>,
    /// What their UDP sockets are bound to if nobody has chosen an address: all of them.
    pub(super) everywhere: Option<IpAddr>,
    /// Where others reach those, if that is elsewhere.
    pub(super) announced: Option<IpAddr>,
    /// Their UDP ports.
    pub(super) ports: Ports,
    /// Each user's share of those ports.
    pub(super) port_shares: UdpPorts,
    /// This node.
    pub(super) node_name: String,
    /// This node.
    pub(super) node_id: NodeId,
    /// Whether processes of uid 0 may move.
    pub(super) allow_root: bool,
    /// The lease of families that are away from here, in seconds.
    pub(super) lease_s: u32,
    /// What this node does not offer to guests.
    pub(super) reserve: Reserve,
    /// What a family from elsewhere may take of this node's memory.
    pub(super) family_memory_bytes: u64,
    /// What this machine cannot do for moves.
    pub(super) obstacles: Known,
    /// Held while a home warden starts, chosen by PID: two of them for one process would fight for it.
    pub(super) starting: [Mutex<()>; 32],
    /// Read while any warden starts: between two looks at its socket that is no longer the former one's.
    pub(super) births: RwLock<()>,
}

impl Nursery {
    /// What the UDP sockets of wardens that start now are bound to.
    pub(super) fn bound(&self) -> IpAddr {
        self.everywhere.unwrap_or_else(|| self.ip())
    }

    /// Where whoever is at `peer` reaches the wardens.
    pub(super) fn reached_from(&self, peer: Option<IpAddr>) -> IpAddr {
        let leading = || peer.filter(|_| self.everywhere.is_some()).and_then(address::towards);
        // A router forwards the ports as they are.
        self.announced.or_else(leading).unwrap_or_else(|| self.ip())
    }

    fn ip(&self) -> IpAddr {
        *self.ip.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Has others be told another address from now on.
    pub(super) fn set_ip(&self, ip: IpAddr) {
        *self.ip.write().unwrap_or_else(PoisonError::into_inner) = ip;
    }

    /// The socket of the home warden of a process; the start time keeps a reused pid apart.
    #[must_use]
    pub(super) fn home_socket(&self, pid: u32, start_ticks: u64) -> PathBuf {
        home_warden_file(&self.dir, pid, start_ticks, "sock")
    }

    /// The socket of a guest warden. The epoch keeps a family's next stay apart from the end of its last one, and an
    /// attempt from one whose warden still waits for a home warden that will not come.
    fn guest_socket(&self, process: ProcessId, epoch: u64) -> PathBuf {
        let ProcessId { home, pid, start_ticks } = process;
        let name = format!("guest-{home}-{pid}-{start_ticks}-{epoch}");
        let sockets = (1..=ATTEMPTS_MAX).map(|attempt| self.dir.join(format!("{name}.{attempt}.sock")));
        let is_free = |socket: &PathBuf| {
            remove_remains(socket);
            !socket.exists()
        };
        sockets.clone().find(is_free).or_else(|| sockets.last()).unwrap_or_default()
    }

    /// Connects to the home warden of a process, starting it if there is none.
    ///
    /// # Errors
    /// When it does not start, with what it said; when it is not there by `deadline`.
    pub(super) async fn home_warden(
        &self,
        pid: u32,
        start_ticks: u64,
        deadline: Instant,
    ) -> Result<Conversation, WardenError> {
        let _alone = self.starting[pid as usize % self.starting.len()].lock().await;
        let _birth = self.births.read().await;
        let socket = self.home_socket(pid, start_ticks);
        if let Some(conversation) = greet(&socket, deadline).await? {
            return Ok(conversation);
        }
        remove_remains(&socket);
        // If the process is gone, its warden reports that and ends.
        let ports = self.port_shares.claim(proc::process(pid).map_or(0, |process| process.uids[0]))?;
        let start = async || {
            let mut command = self.command("home", &socket)?;
            command.args(["--pid", &pid.to_string()]).stdin(Stdio::null()).stdout(Stdio::null());
            spawn(command).await
        };
        let mut child = start().await?;
        loop {
            match greet(&socket, deadline).await {
                Ok(None) => {}
                Ok(Some(conversation)) => {
                    reap(child, ports);
                    return Ok(conversation);
                }
                Err(error) => {
                    abandon(child, &socket).await;
                    return Err(error);
                }
            }
            let ended_how = child.try_wait().map_err(WardenError::Start)?;
            if ended_how.is_some_and(|how| how.success()) && Instant::now() < deadline {
                // Somebody else, who only asks how the family is, has found the new socket first and has left: with no
                // other visitor the warden took itself for one that is not needed.
                child = start().await?;
            } else if ended_how.is_some() {
                let error = ended(&socket);
                remove_remains(&socket);
                return Err(error);
            }
            if Instant::now() >= deadline {
                abandon(child, &socket).await;
                return Err(WardenError::Late);
            }
            sleep(CONNECT_RETRY).await;
        }
    }

    /// Starts a guest warden for an offer; returns its pid and its socket, too.
    ///
    /// # Errors
    /// When it does not start, with what it said; when it does not answer by `deadline`.
    pub(super) async fn guest_warden(
        &self,
        offer: &Offer,
        deadline: Instant,
    ) -> Result<(Accept, u32, PathBuf), WardenError> {
        let _birth = self.births.read().await;
        let ports = self.port_shares.claim(offer.needs.uid)?;
        let socket = self.guest_socket(offer.process, offer.epoch.0);
        let mut command = self.command("guest", &socket)?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = spawn(command).await?;
        let (Some(stdin), Some(stdout), Some(pid)) = (child.stdin.take(), child.stdout.take(), child.id())
        else {
            return Err(WardenError::Start(io::Error::other("no pipes to it")));
        };
        let exchange = async {
            Writer::new(stdin).send(offer, &[]).await.map_err(WardenError::Talk)?;
            let answer = Reader::new(stdout).recv::<Accept>().await.map_err(WardenError::Talk)?;
            answer.map(|(accept, _)| accept).ok_or_else(|| ended(&socket))
        };
        match timeout_at(deadline, exchange).await {
            Ok(Ok(accept)) => {
                reap(child, ports);
                Ok((accept, pid, socket))
            }
            // What a dying warden wrote to its log says more than a broken pipe.
            Ok(Err(error)) => {
                let ended_by_itself = timeout_at(deadline, child.wait()).await.is_ok();
                let error = if ended_by_itself { ended(&socket) } else { error };
                abandon(child, &socket).await;
                Err(error)
            }
            Err(_) => {
                abandon(child, &socket).await;
                Err(WardenError::Late)
            }
        }
    }

    /// Removes what a warden that is gone has left, unless one is just starting: then the next second will do.
    pub(super) fn sweep(&self, socket: &Path) {
        if let Ok(_none) = self.births.try_write() {
            remove_remains(socket);
        }
    }

    /// The sockets of this node's wardens of one family.
    #[must_use]
    pub(super) fn sockets_of(&self, process: ProcessId) -> Vec<PathBuf> {
        let ProcessId { home, pid, start_ticks } = process;
        let (home_warden, guests) =
            (self.home_socket(pid, start_ticks), format!("guest-{home}-{pid}-{start_ticks}-"));
        let is_of_it = |socket: &PathBuf| {
            let name = socket.file_name().unwrap_or_default().to_string_lossy();
            name.starts_with(&guests) || home == self.node_id && *socket == home_warden
        };
        self.sockets().into_iter().filter(is_of_it).collect()
    }

    /// The sockets in the directory.
    #[must_use]
    pub(super) fn sockets(&self) -> Vec<PathBuf> {
        self.files("sock").collect()
    }

    /// What the wardens have in the directory, by its kind.
    fn files(&self, kind: &'static str) -> impl Iterator<Item = PathBuf> {
        let entries = fs::read_dir(&self.dir).into_iter().flatten().flatten().map(|entry| entry.path());
        entries.filter(move |path| path.extension().is_some_and(|extension| extension == kind))
    }

    fn command(&self, side: &str, socket: &Path) -> Result<Command, WardenError> {
        let log = File::create(log_file(socket)).map_err(WardenError::Start)?;
        let mut command = Command::new(&self.program);
        command.args(["warden", side, "--control"]).arg(socket);
        command.args(["--ip", &self.bound().to_string(), "--ports", &self.ports.to_string()]);
        command.args(["--node-name", &self.node_name, "--node-id", &node_id_to_hex(self.node_id)]);
        command.args(["--lease", &self.lease_s.to_string()]);
        command.args(["--family-memory", &self.family_memory_bytes.to_string()]);
        if self.allow_root {
            command.arg("--allow-root");
        }
        command.current_dir("/").stderr(log);
        Ok(command)
    }
}

/// Spawns off the agent's thread: the caller waits for the child's `exec`, which on a crowded node takes a scheduling round.
async fn spawn(mut command: Command) -> Result<Child, WardenError> {
    let spawned = tokio::task::spawn_blocking(move || command.spawn()).await;
    spawned.map_err(io::Error::other).and_then(|child| child).map_err(WardenError::Start)
}

/// Removes the socket and the log of a warden that is gone.
fn remove_remains(socket: &Path) {
    if is_served(socket) {
        return;
    }
    // They may be gone already; whatever stays is removed with the next warden of this name.
    let _ = fs::remove_file(socket);
    let _ = fs::remove_file(log_file(socket));
    let _ = fs::remove_file(socket.with_extension(UNHEARD_FILE));
}

fn log_file(socket: &Path) -> PathBuf {
    socket.with_extension("log")
}

fn ended(socket: &Path) -> WardenError {
    let log = fs::read_to_string(log_file(socket)).unwrap_or_default();
    let last = log.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or("it said nothing");
    WardenError::Ended(last.trim().chars().take(LOG_LINE_CHARS_MAX).collect())
}

/// A warden lives on after its agent, but while the agent lives, it is its parent and must reap it.
fn reap(mut child: Child, ports: Claim) {
    tokio::spawn(async move {
        let _ = child.wait().await;
        drop(ports);
    });
}

/// Ends a warden that nobody has talked to yet.
async fn abandon(mut child: Child, socket: &Path) {
    // It may have ended by itself meanwhile.
    let _ = child.kill().await;
    remove_remains(socket);
}

/// At one move in one epoch, as long as their wardens are still there.
const ATTEMPTS_MAX: u32 = 16;

const CONNECT_RETRY: Duration = Duration::from_millis(5);

/// Characters of a warden's last words that go into a message.
const LOG_LINE_CHARS_MAX: usize = 400;

#[cfg(test)]
mod tests;
