//! Cleans up wardens and agents that have outlived the daemon. They are found through their sockets.
//!
//! The kernel reports which process listens on a socket, so no PID files, which could be stale, are needed.

use std::fs;
use std::io;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Child;
use std::thread;
use std::time::{Duration, Instant};

use itertools::Itertools;
use machine::config::files_with_extension;
use machine::user_process::PinnedProcess;
use machine::{cgroup, procfs};
use migration::arrive::cgroups;
use rustix::net::sockopt::socket_peercred;
use rustix::process::Signal;

use super::paths::{DevPaths, FIRST_NODE};

/// Removes what a killed daemon of `homing dev` left: cgroups, the first node's agent and wardens, and all files.
///
/// The other nodes and their processes exited with the daemon, when its pipes closed.
pub(super) fn remove_leftovers(paths: &DevPaths) -> io::Result<()> {
    let root = paths.cluster_dir();
    if !root.exists() {
        return Ok(());
    }
    cgroups::remove_stale_cgroups();
    let first = paths.node_dirs(FIRST_NODE);
    terminate_wardens(&first.wardens_dir(), Duration::ZERO);
    let agent = listener_pid(&paths.first_agent_socket);
    if let Some(agent) = agent.filter(|&pid| cmdline_contains(pid, &first.state_dir)) {
        terminate(agent);
    }
    remove_relay_and_files(paths)
}

/// Terminates the wardens that still listen in a node's directory, after giving them `grace` to exit on their own.
pub(super) fn terminate_wardens(directory: &Path, grace: Duration) {
    let listening =
        || warden_sockets(directory).iter().filter_map(|socket| listener_pid(socket)).collect_vec();
    wait_until(grace, || listening().is_empty());
    listening().into_iter().for_each(terminate);
}

/// Terminates the first node's relay and removes all files, including the run directory if it is then empty.
pub(super) fn remove_relay_and_files(paths: &DevPaths) -> io::Result<()> {
    let ignore_not_found = |result: io::Result<()>| match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    };
    let first_ports = paths.node_dirs(FIRST_NODE).ports_root();
    listener_pid(&ports::control::socket_path(&first_ports)).into_iter().for_each(terminate);
    // The mounts of the other nodes disappear with their namespaces.
    ports::publisher::unmount_all(&first_ports);
    if paths.ports_symlink().is_symlink() {
        fs::remove_file(paths.ports_symlink())?;
    }
    let nodes = fs::read_dir(paths.cluster_dir()).into_iter().flatten().flatten();
    nodes.for_each(|node| {
        cgroup::remove_empty_cgroups(&paths.node_dirs(&node.file_name().to_string_lossy()).wardens_dir())
    });
    ignore_not_found(fs::remove_dir_all(paths.cluster_dir()))?;
    if listener_pid(&paths.first_agent_socket).is_none() {
        ignore_not_found(fs::remove_file(&paths.first_agent_socket))?;
    }
    // This fails harmlessly if other programs keep files there.
    let _ = fs::remove_dir(&paths.run_dir);
    Ok(())
}

/// Returns the PID of the process that listens on a socket.
fn listener_pid(socket: &Path) -> Option<u32> {
    let stream = UnixStream::connect(socket).ok()?;
    u32::try_from(socket_peercred(&stream).ok()?.pid.as_raw_nonzero().get()).ok()
}

pub(super) fn warden_sockets(directory: &Path) -> Vec<PathBuf> {
    files_with_extension(directory, "sock").collect()
}

/// Returns whether a process was started with this path as an argument.
fn cmdline_contains(pid: u32, path: &Path) -> bool {
    procfs::arguments(pid).iter().any(|argument| argument == path.as_os_str().as_encoded_bytes())
}

/// Terminates a process with SIGTERM, followed by SIGKILL if necessary.
fn terminate(pid: u32) {
    let Ok(process) = PinnedProcess::open(pid) else { return };
    let Ok(original) = process.snapshot() else { return };
    for signal in [Signal::TERM, Signal::KILL] {
        // The process may have exited already.
        let _ = process.signal(signal.as_raw());
        if wait_until(TERMINATE_TIMEOUT, || !procfs::is_alive(pid, original.start_ticks)) {
            return;
        }
    }
}

/// Reaps a child process that was asked to exit, and kills it if it is still running after `grace`.
pub(super) fn reap_or_kill(child: &mut Child, grace: Duration) {
    if !wait_until(grace, || !matches!(child.try_wait(), Ok(None))) {
        // An error means that the child has just exited.
        let _ = child.kill();
        let _ = child.wait();
    }
}

/// Polls `condition` until it holds. Returns false if `timeout` expires first.
fn wait_until(timeout: Duration, mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + timeout;
    while !condition() {
        if Instant::now() >= deadline {
            return false;
        }
        thread::sleep(EXIT_POLL_INTERVAL);
    }
    true
}

const TERMINATE_TIMEOUT: Duration = Duration::from_secs(2);
const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(5);
