//! What service managers such as systemd expect of an agent. What they must not end with it is [out of their reach](machine::group).

use std::env;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::thread;

use migration::arrive::groups;

/// Tells the manager that the agent serves, as sd_notify(3) does: one of `Type=notify` waits for it.
///
/// # Errors
/// When the manager has named a socket and cannot be told.
pub(crate) fn tell_ready() -> io::Result<()> {
    let Some(socket) = env::var_os("NOTIFY_SOCKET") else { return Ok(()) };
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(&socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(b"READY=1", &address).map(drop)
}

/// Runs the main process of the unit for guests. It never ends, because systemd removes the group of a unit without processes.
///
/// # Errors
/// When the unit's groups cannot be prepared.
pub(crate) fn hold_guest_cgroup() -> io::Result<()> {
    groups::accept_delegation()?;
    tell_ready()?;
    loop {
        thread::park();
    }
}
