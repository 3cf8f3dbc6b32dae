//! Starts wardens, finds those that a previous agent started, and connects to them.
//!
//! Each warden runs in its own session with its own log file, so that it survives its agent. Each request uses a new
//! connection; a move keeps one connection from `Prepare` to its end.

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

/// Starts and finds this node's wardens, and holds the settings that they are started with.
#[derive(Debug)]
pub(super) struct Nursery {
    /// Path of the `homing` binary.
    pub(super) program: PathBuf,
    /// Directory of the wardens' control sockets.
    pub(super) dir: PathBuf,
    /// The IP address that is advertised to peers.
    pub(super) ip: std::sync::RwLock<IpAddr>,
    /// Wildcard address to which wardens bind their UDP sockets, if no address was configured.
    pub(super) everywhere: Option<IpAddr>,
    /// External address at which peers reach the wardens, if it differs from the local one.
    pub(super) announced: Option<IpAddr>,
    /// Range of UDP ports for wardens.
    pub(super) ports: Ports,
    /// Each user's share of the wardens' UDP ports.
    pub(super) port_shares: UdpPorts,
    /// Name of this node.
    pub(super) node_name: String,
    /// ID of this node.
    pub(super) node_id: NodeId,
    /// Whether processes of UID 0 may migrate.
    pub(super) allow_root: bool,
    /// Lease duration for this home's families while they are away, in seconds.
    pub(super) lease_s: u32,
    /// Resources that this node withholds from guest processes.
    pub(super) reserve: Reserve,
    /// Maximum memory that one guest family may use on this node, in bytes.
    pub(super) family_memory_bytes: u64,
    /// Known reasons why processes cannot migrate to or from this machine.
    pub(super) obstacles: Known,
    /// Locks, selected by PID, that are held while a home warden starts, so that no process gets two competing wardens.
    pub(super) starting: [Mutex<()>; 32],
    /// Read-locked while any warden starts, so that a cleanup cannot mistake its new socket for a dead warden's.
    pub(super) births: RwLock<()>,
}

impl Nursery {
    /// Returns the address to which newly started wardens bind their UDP sockets.
    pub(super) fn bound(&self) -> IpAddr {
        self.everywhere.unwrap_or_else(|| self.ip())
    }

    /// Returns the address at which a peer with address `peer` can reach this node's wardens.
    pub(super) fn reached_from(&self, peer: Option<IpAddr>) -> IpAddr {
        let leading = || peer.filter(|_| self.everywhere.is_some()).and_then(address::towards);
        // With an external address, the router is assumed to forward the UDP ports unchanged.
        self.announced.or_else(leading).unwrap_or_else(|| self.ip())
    }

    fn ip(&self) -> IpAddr {
        *self.ip.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the address that is advertised to peers.
    pub(super) fn set_ip(&self, ip: IpAddr) {
        *self.ip.write().unwrap_or_else(PoisonError::into_inner) = ip;
    }

    /// Returns the socket path of a process's home warden. The start time guards against PID reuse.
    #[must_use]
    pub(super) fn home_socket(&self, pid: u32, start_ticks: u64) -> PathBuf {
        home_warden_file(&self.dir, pid, start_ticks, "sock")
    }

    /// Returns an unused socket path for a guest warden. The epoch separates a family's next stay from its previous
    /// one, and the attempt number separates a retry from a warden that is still waiting for a failed attempt.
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
    /// Fails with the warden's last log line if it exits, or if it is not listening by `deadline`.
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
        // If the process is gone, its warden reports that and exits.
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
                // A status query connected to the new socket first and disconnected, so the warden considered itself
                // idle and exited. Start it again.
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

    /// Starts a guest warden for an offer. Returns its acceptance, its PID and its socket path.
    ///
    /// # Errors
    /// Fails with the warden's last log line if it exits, or if it does not reply by `deadline`.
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
            return Err(WardenError::Start(io::Error::other("the warden's stdin and stdout are not piped")));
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
            // If the warden has exited, its log explains more than a broken pipe does.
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

    /// Removes the files of a dead warden, unless any warden is starting. In that case the next periodic sweep does it.
    pub(super) fn sweep(&self, socket: &Path) {
        if let Ok(_none) = self.births.try_write() {
            remove_remains(socket);
        }
    }

    /// Returns the socket paths of this node's wardens for one family.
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

    /// Returns the socket paths of all wardens.
    #[must_use]
    pub(super) fn sockets(&self) -> Vec<PathBuf> {
        self.files("sock").collect()
    }

    /// Returns the files with this extension in the wardens' directory.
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

/// Spawns a warden off the agent's thread: spawning waits for the child's `exec`, which takes a scheduling round on an
/// overloaded node.
async fn spawn(mut command: Command) -> Result<Child, WardenError> {
    let spawned = tokio::task::spawn_blocking(move || command.spawn()).await;
    spawned.map_err(io::Error::other).and_then(|child| child).map_err(WardenError::Start)
}

/// Removes the socket, log and other files of a warden, unless it is still listening.
fn remove_remains(socket: &Path) {
    if is_served(socket) {
        return;
    }
    // The files may already be gone. Any that remain are removed with the next warden of this name.
    let _ = fs::remove_file(socket);
    let _ = fs::remove_file(log_file(socket));
    let _ = fs::remove_file(socket.with_extension(UNHEARD_FILE));
}

fn log_file(socket: &Path) -> PathBuf {
    socket.with_extension("log")
}

fn ended(socket: &Path) -> WardenError {
    let log = fs::read_to_string(log_file(socket)).unwrap_or_default();
    let last = log.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or("its log is empty");
    WardenError::Ended(last.trim().chars().take(LOG_LINE_CHARS_MAX).collect())
}

/// Reaps the warden when it exits, and releases its UDP ports. A warden can outlive its agent, but until then the agent
/// is its parent.
fn reap(mut child: Child, ports: Claim) {
    tokio::spawn(async move {
        let _ = child.wait().await;
        drop(ports);
    });
}

/// Kills a warden that has not been given any work yet, and removes its files.
async fn abandon(mut child: Child, socket: &Path) {
    // It may already have exited.
    let _ = child.kill().await;
    remove_remains(socket);
}

/// Maximum number of guest wardens that can exist at once for one family and epoch.
const ATTEMPTS_MAX: u32 = 16;

const CONNECT_RETRY: Duration = Duration::from_millis(5);

/// Maximum number of characters of a warden's last log line that are included in an error.
const LOG_LINE_CHARS_MAX: usize = 400;

#[cfg(test)]
mod tests;
