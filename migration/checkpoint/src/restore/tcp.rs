//! Creates the TCP sockets of a tree, with their old addresses and ports.
//!
//! The connections come first, because no socket can be bound to the port of one that listens.

use std::io;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use machine::sockets::closing_tcp;
use rustix::net::{self, sockopt};

use super::RestoreError;
use crate::description::{TcpConnection, TcpListener};
use crate::{socket_options, tcp};

/// Returns the two ends, still without content and options.
pub(super) fn connect(saved: &TcpConnection) -> Result<[OwnedFd; 2], RestoreError> {
    let addresses = saved.ends.each_ref().map(|end| end.address);
    when_free(&addresses.map(|address| address.port()), || tcp::connect(saved, addresses))
        .map_err(error_of(saved))
}

/// Gives a connection its unread bytes and its options, once all listeners listen.
pub(super) fn fill(saved: &TcpConnection, sockets: &[OwnedFd; 2]) -> Result<(), RestoreError> {
    let mut ends = saved.ends.iter().zip(sockets);
    tcp::fill(saved, sockets)
        .and_then(|()| ends.try_for_each(|(end, socket)| socket_options::apply(socket, &end.options)))
        .map_err(error_of(saved))
}

/// Returns a listening socket. `before` is called while the socket is still ready for `poll`.
pub(super) fn listen(
    saved: &TcpListener,
    before: impl FnOnce(&OwnedFd) -> io::Result<()>,
) -> Result<OwnedFd, RestoreError> {
    let create = || {
        let address = saved.address()?;
        let socket = tcp::new_socket(address)?;
        socket_options::apply(&socket, &saved.options)?;
        let reuses_address = sockopt::socket_reuseaddr(&socket)?;
        // The connections that it has accepted have its port already.
        sockopt::set_socket_reuseaddr(&socket, true)?;
        when_free(&[address.port()], || Ok(net::bind(&socket, &address)?))?;
        before(&socket)?;
        net::listen(&socket, saved.backlog.cast_signed())?;
        sockopt::set_socket_reuseaddr(&socket, reuses_address)?;
        Ok(socket)
    };
    create().map_err(|source| RestoreError::File {
        action: "listen on",
        path: saved.name.to_string(),
        source,
    })
}

/// Repeats `bind` while a closed connection, as in `TIME_WAIT`, has one of these ports.
fn when_free<T>(ports: &[u16], mut bind: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let deadline = Instant::now() + TIME_WAIT_MAX;
    let is_taken = |error: &io::Error| {
        matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::AddrNotAvailable)
    };
    loop {
        match bind() {
            Err(error) if is_taken(&error) && Instant::now() < deadline => {}
            bound => return bound,
        }
        if !closing_tcp().iter().any(|closing| ports.contains(&closing.port)) {
            // One may have ended since the attempt.
            return bind();
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

fn error_of(saved: &TcpConnection) -> impl FnOnce(io::Error) -> RestoreError {
    let [from, to] = saved.ends.each_ref().map(|end| end.address);
    move |source| RestoreError::File { action: "connect", path: format!("{from} to {to}"), source }
}

/// `TIME_WAIT` lasts 60 s, and its timer can be an eighth late.
const TIME_WAIT_MAX: Duration = Duration::from_secs(70);

const POLL_INTERVAL: Duration = Duration::from_millis(250);
