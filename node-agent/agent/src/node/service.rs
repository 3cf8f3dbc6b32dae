//! Integration with service managers such as systemd. Processes that must survive the agent are [moved out of its
//! cgroup](machine::cgroup).

use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;
use std::{env, io, thread};

use machine::cgroup::is_systemd_booted;
use migration::arrive::cgroups;
use tokio::process::Command;
use tokio::time::timeout;

/// Notifies the service manager that the agent is ready, as sd_notify(3) does. A `Type=notify` unit waits for this.
///
/// # Errors
/// If `NOTIFY_SOCKET` is set but the notification cannot be sent.
pub(crate) fn notify_ready() -> io::Result<()> {
    notify("READY=1")
}

/// Asks the service manager not to kill the agent within this time.
pub(crate) fn extend_timeout(time: Duration) -> io::Result<()> {
    notify(&format!("EXTEND_TIMEOUT_USEC={}", time.as_micros()))
}

fn notify(message: &str) -> io::Result<()> {
    let Some(socket) = env::var_os("NOTIFY_SOCKET") else { return Ok(()) };
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(&socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(message.as_bytes(), &address).map(drop)
}

/// Runs the main process of `homing-guests.service`, which owns the cgroup for guest processes. It never ends, because
/// systemd removes the cgroup of a unit without processes.
///
/// # Errors
/// When the unit's cgroups cannot be prepared.
pub fn hold_guest_cgroup() -> io::Result<()> {
    cgroups::accept_delegation()?;
    notify_ready()?;
    loop {
        thread::park();
    }
}

/// Returns whether systemd is stopping the whole machine, and not only a unit.
pub async fn is_machine_shutting_down() -> bool {
    if !is_systemd_booted() {
        return false;
    }
    let query = Command::new("systemctl").arg("is-system-running").kill_on_drop(true).output();
    matches!(timeout(SYSTEMCTL_TIMEOUT, query).await, Ok(Ok(output)) if output.stdout.trim_ascii() == b"stopping")
}

const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(10);
