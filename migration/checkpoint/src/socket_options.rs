//! Reads and sets the options of Unix sockets.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use machine::sys::sockopt;
use rustix::net::{self, AddressFamily, SocketFlags, SocketType};

use crate::description::SocketOption;

pub(crate) fn new_socket(kind: SocketType) -> io::Result<OwnedFd> {
    Ok(net::socket_with(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?)
}

/// Returns the options that differ from those of a new socket. Fails if this user could not set them again.
pub(crate) fn read(socket: impl AsFd) -> io::Result<Vec<SocketOption>> {
    if sockopt::get(socket.as_fd(), libc::SO_GET_FILTER, &mut []) != Ok(0) {
        return Err(io::Error::other("it has a socket filter"));
    }
    let model = new_socket(net::sockopt::socket_type(&socket)?)?;
    let mut options = Vec::new();
    // Setting one option can change a later one, so each is compared after the earlier ones are set.
    for (number, _) in OPTIONS {
        if let Some(value) = get(&socket, number).filter(|value| Some(value) != get(&model, number).as_ref())
        {
            let option = SocketOption { number, value };
            option.set(&model)?;
            options.push(option);
        }
    }
    Ok(options)
}

pub(crate) fn apply(socket: impl AsFd, options: &[SocketOption]) -> io::Result<()> {
    options.iter().try_for_each(|option| option.set(&socket))
}

/// Returns the value of an option, unless this kernel or this type of socket lacks it.
pub(crate) fn get(socket: impl AsFd, number: i32) -> Option<Vec<u8>> {
    let mut value = vec![0; VALUE_BYTES_MAX];
    let length = sockopt::get(socket.as_fd(), number, &mut value).ok()?;
    value.truncate(length as usize);
    Some(value)
}

/// Returns the PID in `SO_PEERCRED`, which is 0 if this process cannot see the peer.
pub(crate) fn peer_pid(socket: impl AsFd) -> Option<u32> {
    Some(u32::from_ne_bytes(*get(socket, libc::SO_PEERCRED)?.first_chunk()?))
}

impl SocketOption {
    /// Returns whether the option makes the kernel record who has sent each byte.
    pub(crate) fn passes_credentials(&self) -> bool {
        [libc::SO_PASSCRED, libc::SO_PASSSEC, SO_PASSPIDFD].contains(&self.number)
    }

    fn set(&self, socket: impl AsFd) -> io::Result<()> {
        let set = |number, value: &[u8]| sockopt::set(socket.as_fd(), number, value);
        let forcing = match self.number {
            libc::SO_SNDBUF => Some(libc::SO_SNDBUFFORCE),
            libc::SO_RCVBUF => Some(libc::SO_RCVBUFFORCE),
            _ => None,
        };
        // The kernel also limits some values without an error, so only the value that it reports counts.
        let _ = match forcing.zip(self.value.first_chunk()) {
            Some((forcing, reported)) => {
                // The kernel reports twice the size that is set.
                let size = (u32::from_ne_bytes(*reported) / 2).to_ne_bytes();
                set(forcing, &size).or_else(|_| set(self.number, &size))
            }
            None => set(self.number, &self.value),
        };
        if get(&socket, self.number).is_some_and(|found| self.is_met_by(&found)) {
            return Ok(());
        }
        let name = OPTIONS.iter().find(|(number, _)| *number == self.number).map_or("an option", |it| it.1);
        let advice = if forcing.is_some() { "; see the sysctls net.core.rmem_max and wmem_max" } else { "" };
        Err(io::Error::other(format!("its user cannot give {name} the same value again{advice}")))
    }

    fn is_met_by(&self, found: &[u8]) -> bool {
        // Each kernel rounds a timeout up to its own ticks.
        let is_set = |timeout: &[u8]| timeout.iter().any(|byte| *byte != 0);
        let is_timeout = [libc::SO_RCVTIMEO, libc::SO_SNDTIMEO].contains(&self.number);
        found == self.value || is_timeout && is_set(found) && is_set(&self.value)
    }
}

/// All options that a program can set and read. The numbers that libc lacks are from asm-generic/socket.h.
const OPTIONS: [(i32, &str); 40] = [
    (libc::SO_DEBUG, "SO_DEBUG"),
    (libc::SO_REUSEADDR, "SO_REUSEADDR"),
    (libc::SO_DONTROUTE, "SO_DONTROUTE"),
    (libc::SO_BROADCAST, "SO_BROADCAST"),
    (libc::SO_SNDBUF, "SO_SNDBUF"),
    (libc::SO_RCVBUF, "SO_RCVBUF"),
    (libc::SO_KEEPALIVE, "SO_KEEPALIVE"),
    (libc::SO_OOBINLINE, "SO_OOBINLINE"),
    (libc::SO_NO_CHECK, "SO_NO_CHECK"),
    (libc::SO_PRIORITY, "SO_PRIORITY"),
    (libc::SO_LINGER, "SO_LINGER"),
    (libc::SO_REUSEPORT, "SO_REUSEPORT"),
    (libc::SO_PASSCRED, "SO_PASSCRED"),
    (libc::SO_RCVLOWAT, "SO_RCVLOWAT"),
    (libc::SO_RCVTIMEO, "SO_RCVTIMEO"),
    (libc::SO_SNDTIMEO, "SO_SNDTIMEO"),
    (libc::SO_TIMESTAMP, "SO_TIMESTAMP"),
    (libc::SO_PASSSEC, "SO_PASSSEC"),
    (libc::SO_TIMESTAMPNS, "SO_TIMESTAMPNS"),
    (libc::SO_MARK, "SO_MARK"),
    (libc::SO_TIMESTAMPING, "SO_TIMESTAMPING"),
    (40, "SO_RXQ_OVFL"),
    (41, "SO_WIFI_STATUS"),
    (libc::SO_PEEK_OFF, "SO_PEEK_OFF"),
    (43, "SO_NOFCS"),
    (44, "SO_LOCK_FILTER"),
    (45, "SO_SELECT_ERR_QUEUE"),
    (46, "SO_BUSY_POLL"),
    (47, "SO_MAX_PACING_RATE"),
    (49, "SO_INCOMING_CPU"),
    (61, "SO_TXTIME"),
    (62, "SO_BINDTOIFINDEX"),
    (63, "SO_TIMESTAMP_NEW"),
    (64, "SO_TIMESTAMPNS_NEW"),
    (69, "SO_PREFER_BUSY_POLL"),
    (SO_BUF_LOCK, "SO_BUF_LOCK"),
    (75, "SO_RCVMARK"),
    (SO_PASSPIDFD, "SO_PASSPIDFD"),
    (82, "SO_RCVPRIORITY"),
    (83, "SO_PASSRIGHTS"),
];

/// The option that shows which buffer sizes have been set.
pub(crate) const SO_BUF_LOCK: i32 = 72;

const SO_PASSPIDFD: i32 = 76;
const VALUE_BYTES_MAX: usize = 16;
