//! Starts wardens, finds those that a previous agent started, and connects to them.
//!
//! Each warden runs in its own session with its own log file, so that it survives its agent. Each request uses a new
//! connection; a move keeps one connection from `Prepare` to its end.

use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use machine::config::{CPU_TIME_EXTENSION, HOME_UNREACHABLE_EXTENSION, UdpPortRange, home_warden_file};
use machine::shares::QuotaClaim;
use machine::{address, procfs};
use protocol::control::{GuestWardenEndpoint, Offer};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};
use tokio::sync::{Mutex, RwLock};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use transport::frame::{Reader, Writer};
use transport::{NodeId, ProcessId};

use crate::mover::place::WithheldResources;
use crate::node::self_test::SelfTestStatus;
use crate::warden_client::{WardenConnection, WardenError, connect_if_alive, is_listening};

pub(super) mod leftovers;
mod listing;
pub(super) mod page_store;
pub(super) mod tasks;
mod udp_ports;
mod warden_files;

pub(super) use listing::DirListing;
pub(super) use udp_ports::UdpPortQuota;

/// Starts and finds this node's wardens, and holds the settings that they are started with.
#[derive(Debug)]
pub(super) struct WardenSupervisor {
    /// Path of the `homing` binary.
    pub(super) homing_exe: PathBuf,
    /// Directory of the wardens' control sockets.
    pub(super) sockets_dir: PathBuf,
    pub(super) sockets_dir_listing: DirListing,
    /// The IP address that is advertised to peers.
    pub(super) advertised_ip: parking_lot::RwLock<IpAddr>,
    /// Wildcard address to which wardens bind their UDP sockets, if no address was configured.
    pub(super) wildcard_ip: Option<IpAddr>,
    /// External address at which peers reach the wardens, if it differs from the local one.
    pub(super) external_ip: Option<IpAddr>,
    /// Range of UDP ports for wardens.
    pub(super) udp_ports: UdpPortRange,
    /// Limits how many of the wardens' UDP ports each user's families may occupy.
    pub(super) udp_port_quota: UdpPortQuota,
    pub(super) node_name: String,
    pub(super) node_id: NodeId,
    /// Whether processes of UID 0 may migrate.
    pub(super) allow_root: bool,
    pub(super) has_file_cache: bool,
    /// Directory for the recovery points of this home's families, unless recovery is off.
    pub(super) recovery_dir: Option<PathBuf>,
    /// Whether wardens terminate a run that loses a process, unless the run has chosen otherwise.
    pub(super) runs_fail_fast: bool,
    /// Lease duration for this home's families while they are away, in seconds.
    pub(super) lease_s: u32,
    /// Resources that this node withholds from guest processes.
    pub(super) withheld_resources: WithheldResources,
    /// Maximum memory that one guest family may use on this node, in bytes.
    pub(super) family_memory_limit: u64,
    /// Known reasons why processes cannot migrate to or from this machine.
    pub(super) self_test: SelfTestStatus,
    /// Locks, selected by PID, that are held while a home warden starts, so that no process gets two competing wardens.
    pub(super) home_warden_locks: [Mutex<()>; 32],
    /// Read-locked while any warden starts, so that a cleanup cannot mistake its new socket for a dead warden's.
    pub(super) spawn_lock: RwLock<()>,
}

impl WardenSupervisor {
    /// Returns the address to which newly started wardens bind their UDP sockets.
    pub(super) fn bind_ip(&self) -> IpAddr {
        self.wildcard_ip.unwrap_or_else(|| self.advertised_ip())
    }

    /// Returns the address at which a peer with address `peer` can reach this node's wardens.
    pub(super) fn ip_for_peer(&self, peer: Option<IpAddr>) -> IpAddr {
        let routed_ip = || peer.filter(|_| self.wildcard_ip.is_some()).and_then(address::source_address_for);
        // With an external address, the router is assumed to forward the UDP ports unchanged.
        self.external_ip.or_else(routed_ip).unwrap_or_else(|| self.advertised_ip())
    }

    fn advertised_ip(&self) -> IpAddr {
        *self.advertised_ip.read()
    }

    /// Sets the address that is advertised to peers.
    pub(super) fn set_advertised_ip(&self, ip: IpAddr) {
        *self.advertised_ip.write() = ip;
    }

    /// Returns the socket path of a process's home warden. The start time guards against PID reuse.
    #[must_use]
    pub(super) fn home_socket(&self, pid: u32, start_ticks: u64) -> PathBuf {
        home_warden_file(&self.sockets_dir, pid, start_ticks, "sock")
    }

    /// Returns an unused socket path for a guest warden. The epoch separates a family's next stay from its previous
    /// one, and the attempt number separates a retry from a warden that is still waiting for a failed attempt.
    fn guest_warden_socket(&self, process: ProcessId, epoch: u64) -> PathBuf {
        let ProcessId { home, pid, start_ticks } = process;
        let name = format!("guest-{home}-{pid}-{start_ticks}-{epoch}");
        let sockets = (1..=GUEST_WARDENS_PER_EPOCH_MAX)
            .map(|attempt| self.sockets_dir.join(format!("{name}.{attempt}.sock")));
        let is_free = |socket: &PathBuf| {
            remove_stale_files(socket);
            !socket.exists()
        };
        sockets.clone().find(is_free).or_else(|| sockets.last()).unwrap_or_default()
    }

    /// Connects to the home warden of a process, starting it if there is none.
    ///
    /// # Errors
    /// Fails with the warden's last log line if it exits, or if it is not listening by `deadline`.
    pub(super) async fn connect_home_warden(
        &self,
        pid: u32,
        start_ticks: u64,
        deadline: Instant,
    ) -> Result<WardenConnection, WardenError> {
        let _start_guard = self.home_warden_locks[pid as usize % self.home_warden_locks.len()].lock().await;
        let _spawn_guard = self.spawn_lock.read().await;
        let socket = self.home_socket(pid, start_ticks);
        if let Some(connection) = connect_if_alive(&socket, deadline).await? {
            return Ok(connection);
        }
        remove_stale_files(&socket);
        // If the process is gone, its warden reports that and exits.
        let ports = self.udp_port_quota.claim(procfs::process(pid).map_or(0, |process| process.uids[0]))?;
        let start = async || {
            let mut command = self.warden_command("home", &socket)?;
            command.args(["--pid", &pid.to_string()]).stdin(Stdio::null()).stdout(Stdio::piped());
            spawn_warden(command).await
        };
        let mut child = start().await?;
        let error = loop {
            match connect_if_alive(&socket, deadline).await {
                Ok(None) => {}
                Ok(Some(connection)) => {
                    reap_on_exit(child, ports);
                    return Ok(connection);
                }
                Err(error) => break error,
            }
            let exit_status = child.try_wait().map_err(WardenError::Spawn)?;
            if exit_status.is_some_and(|status| status.success()) && Instant::now() < deadline {
                // A status query connected to the new socket first and disconnected, so the warden considered itself
                // idle and exited. Start it again.
                child = start().await?;
            } else if exit_status.is_some() {
                let error = exit_error(&socket);
                remove_stale_files(&socket);
                return Err(error);
            }
            if Instant::now() >= deadline {
                break WardenError::Timeout;
            }
            wait_before_connecting(&mut child).await;
        };
        kill_unused_warden(child, &socket).await;
        Err(error)
    }

    /// Starts a guest warden for the family that `offer` describes. Returns the address and key with which it accepts
    /// the family, its PID and its socket path.
    ///
    /// # Errors
    /// Fails with the warden's last log line if it exits, or if it does not reply by `deadline`.
    pub(super) async fn start_guest_warden(
        &self,
        offer: &Offer,
        deadline: Instant,
    ) -> Result<(GuestWardenEndpoint, u32, PathBuf), WardenError> {
        let _spawn_guard = self.spawn_lock.read().await;
        let ports = self.udp_port_quota.claim(offer.needs.uid)?;
        let socket = self.guest_warden_socket(offer.process, offer.epoch.0);
        let mut command = self.warden_command("guest", &socket)?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut child = spawn_warden(command).await?;
        let (Some(stdin), Some(stdout), Some(pid)) = (child.stdin.take(), child.stdout.take(), child.id())
        else {
            return Err(WardenError::Spawn(io::Error::other("the warden's stdin and stdout are not piped")));
        };
        let exchange = async {
            Writer::new(stdin).send(offer, &[]).await.map_err(WardenError::Transport)?;
            let reply =
                Reader::new(stdout).recv::<GuestWardenEndpoint>().await.map_err(WardenError::Transport)?;
            reply.map(|(accept, _)| accept).ok_or_else(|| exit_error(&socket))
        };
        let error = match timeout_at(deadline, exchange).await {
            Ok(Ok(_)) if let Err(error) = reserve_cpu_time_file(&socket) => WardenError::RunDirectory(error),
            Ok(Ok(accept)) => {
                reap_on_exit(child, ports);
                return Ok((accept, pid, socket));
            }
            // If the warden has exited, its log explains more than a broken pipe does.
            Ok(Err(error)) => timeout_at(deadline, child.wait()).await.map_or(error, |_| exit_error(&socket)),
            Err(_) => WardenError::Timeout,
        };
        kill_unused_warden(child, &socket).await;
        Err(error)
    }

    /// Removes the files of a dead warden. Does nothing while any warden is starting; the agent's next poll of its
    /// wardens then removes them.
    pub(super) fn remove_dead_warden_files(&self, socket: &Path) {
        if let Ok(_no_spawn_guard) = self.spawn_lock.try_write() {
            remove_stale_files(socket);
        }
    }

    /// Returns the socket paths of this node's wardens for one family.
    #[must_use]
    pub(super) fn family_warden_sockets(&self, process: ProcessId) -> Vec<PathBuf> {
        let ProcessId { home, pid, start_ticks } = process;
        let (home_warden, guests) =
            (self.home_socket(pid, start_ticks), format!("guest-{home}-{pid}-{start_ticks}-"));
        let belongs_to_family = |socket: &PathBuf| {
            let name = socket.file_name().unwrap_or_default().to_string_lossy();
            name.starts_with(&guests) || home == self.node_id && *socket == home_warden
        };
        self.sockets().into_iter().filter(belongs_to_family).collect()
    }

    /// Returns the socket paths of all wardens.
    #[must_use]
    pub(super) fn sockets(&self) -> Vec<PathBuf> {
        self.files_with_extension("sock").to_vec()
    }

    /// Returns the files with this extension in the wardens' directory.
    pub(super) fn files_with_extension(&self, extension: &str) -> Arc<Vec<PathBuf>> {
        self.sockets_dir_listing.files(&self.sockets_dir, extension)
    }

    fn warden_command(&self, role: &str, socket: &Path) -> Result<Command, WardenError> {
        let log = File::create(log_file(socket)).map_err(WardenError::Spawn)?;
        let mut command = Command::new(&self.homing_exe);
        command.args(["warden", role, "--control"]).arg(socket);
        command.args(["--ip", &self.bind_ip().to_string(), "--ports", &self.udp_ports.to_string()]);
        command.args(["--node-name", &self.node_name, "--node-id", &self.node_id.to_hex()]);
        command.args(["--lease", &self.lease_s.to_string()]);
        command.args(["--family-memory", &self.family_memory_limit.to_string()]);
        if self.withheld_resources.memory_limit_bytes.is_some() {
            command.arg("--shared-memory-limit");
        }
        if self.allow_root {
            command.arg("--allow-root");
        }
        if !self.has_file_cache {
            command.env(file_cache::MODE_VARIABLE, file_cache::MODE_OFF);
        }
        match &self.recovery_dir {
            Some(dir) => command.env(machine::config::RECOVERY_DIR_VARIABLE, dir),
            None => command.env_remove(machine::config::RECOVERY_DIR_VARIABLE),
        };
        command.current_dir("/").stderr(log);
        Ok(command)
    }
}

/// Spawns a warden off the agent's thread: spawning waits for the child's `exec`, which takes a scheduling round on an
/// overloaded node.
async fn spawn_warden(mut command: Command) -> Result<Child, WardenError> {
    let spawned = tokio::task::spawn_blocking(move || command.spawn()).await;
    spawned.map_err(io::Error::other).and_then(|child| child).map_err(WardenError::Spawn)
}

/// Waits until a new home warden reports on its standard output that it listens, or for [`CONNECT_RETRY_DELAY`]. The
/// binary may have been replaced by a release that reports nothing.
async fn wait_before_connecting(warden: &mut Child) {
    let Some(stdout) = &mut warden.stdout else { return sleep(CONNECT_RETRY_DELAY).await };
    let has_reported = timeout(CONNECT_RETRY_DELAY, stdout.read_u8()).await.is_ok();
    if has_reported {
        // Read only once, because the pipe of a warden that has exited is always readable.
        warden.stdout = None;
    }
}

/// Removes the socket, log and other files of a warden, unless it is still listening.
fn remove_stale_files(socket: &Path) {
    if is_listening(socket) {
        return;
    }
    // The files may already be gone. Any that remain are removed with the next warden of this name.
    let _ = fs::remove_file(socket);
    let _ = fs::remove_file(log_file(socket));
    let _ = fs::remove_file(socket.with_extension(HOME_UNREACHABLE_EXTENSION));
}

/// Allocates a guest warden's CPU time file, so that its family is accounted for even if the file system fills up. The
/// single byte is no valid record.
fn reserve_cpu_time_file(socket: &Path) -> io::Result<()> {
    fs::write(socket.with_extension(CPU_TIME_EXTENSION), [0])
}

fn log_file(socket: &Path) -> PathBuf {
    socket.with_extension(LOG_EXTENSION)
}

fn exit_error(socket: &Path) -> WardenError {
    let log = fs::read_to_string(log_file(socket)).unwrap_or_default();
    let last = log.lines().rev().find(|line| !line.trim().is_empty()).unwrap_or("its log is empty");
    WardenError::Exited(last.trim().chars().take(LOG_LINE_CHARS_MAX).collect())
}

/// Reaps the warden when it exits, and releases its UDP ports. A warden can outlive its agent, but until then the agent
/// is its parent.
fn reap_on_exit(mut child: Child, ports: QuotaClaim) {
    tokio::spawn(async move {
        let _ = child.wait().await;
        drop(ports);
    });
}

/// Kills a warden that has not been given any work yet, and removes its files.
async fn kill_unused_warden(mut child: Child, socket: &Path) {
    // It may already have exited.
    let _ = child.kill().await;
    remove_stale_files(socket);
}

const LOG_EXTENSION: &str = "log";

/// Maximum number of guest wardens that can exist at once for one family and epoch.
const GUEST_WARDENS_PER_EPOCH_MAX: u32 = 16;

const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(5);

/// Maximum number of characters of a warden's last log line that are included in an error.
const LOG_LINE_CHARS_MAX: usize = 400;

#[cfg(test)]
mod tests;
