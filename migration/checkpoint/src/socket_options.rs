//! Reads and sets the options of Unix and TCP sockets.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use machine::sys::sockopt;
use rustix::net::{self, AddressFamily, RecvFlags, SocketFlags, SocketType};

use crate::description::SocketOption;
use crate::probe;

/// The level and the number of an option.
type Key = (i32, i32);

pub(crate) fn new_socket(kind: SocketType) -> io::Result<OwnedFd> {
    Ok(net::socket_with(AddressFamily::UNIX, kind, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK, None)?)
}

/// Returns the options of a Unix socket that differ from those of a new one. Fails if this user could not set them again.
pub(crate) fn read(socket: impl AsFd) -> io::Result<Vec<SocketOption>> {
    let model = new_socket(net::sockopt::socket_type(&socket)?)?;
    let keys = OPTIONS.iter().map(|(number, _)| (libc::SOL_SOCKET, *number));
    differences(socket.as_fd(), model.as_fd(), keys, |_| false)
}

/// Like [`read`] for a TCP socket, and gives the options to `model`, which is connected if `socket` is.
pub(crate) fn read_tcp(socket: &OwnedFd, model: &OwnedFd) -> io::Result<Vec<SocketOption>> {
    let is_set = |key| get_at(socket, key).is_some_and(|value| value.iter().any(|byte| *byte != 0));
    if let Some((_, name)) = UNSAVED_OF_TCP.iter().find(|(key, _)| is_set(*key)) {
        return Err(io::Error::other(format!("it uses {name}")));
    }
    let is_size = |(level, number): Key| {
        level == libc::SOL_SOCKET && [libc::SO_SNDBUF, libc::SO_RCVBUF].contains(&number)
    };
    let listens = net::sockopt::socket_acceptconn(socket)?;
    // `IP_TOS` changes `SO_PRIORITY`, so it comes first.
    let keys = PROTOCOL_OPTIONS.iter().map(|(key, _)| *key);
    let keys = keys.chain(OPTIONS.iter().map(|(number, _)| (libc::SOL_SOCKET, *number))).filter(|key| {
        // The kernel tunes a size that the program has not set.
        if is_size(*key) { has_fixed_size(socket, key.1) } else { listens || !OF_LISTENERS.contains(key) }
    });
    let options = differences(socket.as_fd(), model.as_fd(), keys, is_size)?;
    // A user cannot read such options, but the kernel charges them to the socket.
    if option_memory(socket) > option_memory(model) {
        return Err(io::Error::other(
            "it has an option that cannot be read, such as a key of TCP_MD5SIG or TCP-AO",
        ));
    }
    Ok(options)
}

fn option_memory(socket: &OwnedFd) -> Option<u32> {
    Some(u32::from_ne_bytes(*get(socket, SO_MEMINFO)?.as_chunks().0.get(SK_MEMINFO_OPTMEM)?))
}

/// Returns the options that a connection can get only before its handshake, in which it has announced `segment_bytes`.
pub(crate) fn read_early(socket: &OwnedFd, segment_bytes: u32) -> Vec<SocketOption> {
    let is_v6_only = net::sockopt::ipv6_v6only(socket).ok();
    // A larger size can only be that of the device.
    let is_limited = (1..=SEGMENT_LIMIT_MAX).contains(&segment_bytes);
    let options = [
        is_v6_only.map(|is_set| (libc::SOL_IPV6, libc::IPV6_V6ONLY, is_set.into())),
        is_limited.then_some((libc::SOL_TCP, libc::TCP_MAXSEG, segment_bytes)),
    ];
    let option = |(level, number, value): (i32, i32, u32)| SocketOption {
        protocol: Some(level),
        number,
        value: value.to_ne_bytes().into(),
    };
    options.into_iter().flatten().map(option).collect()
}

fn differences(
    socket: BorrowedFd<'_>,
    model: BorrowedFd<'_>,
    keys: impl Iterator<Item = Key>,
    is_always_saved: impl Fn(Key) -> bool,
) -> io::Result<Vec<SocketOption>> {
    if sockopt::get(socket, libc::SO_GET_FILTER, &mut []) != Ok(0) {
        return Err(io::Error::other("it has a socket filter"));
    }
    let mut options = Vec::new();
    // Setting one option can change a later one, so each is compared after the earlier ones are set.
    for key @ (level, number) in keys {
        let differs = |value: &Vec<u8>| is_always_saved(key) || Some(value) != get_at(model, key).as_ref();
        if let Some(value) = get_at(socket, key).filter(differs) {
            let option =
                SocketOption { protocol: (level != libc::SOL_SOCKET).then_some(level), number, value };
            option.set(model)?;
            options.push(option);
        }
    }
    Ok(options)
}

pub(crate) fn apply(socket: impl AsFd, options: &[SocketOption]) -> io::Result<()> {
    options.iter().try_for_each(|option| option.set(&socket))
}

/// Returns the value of a `SOL_SOCKET` option, unless this kernel or this type of socket lacks it.
pub(crate) fn get(socket: impl AsFd, number: i32) -> Option<Vec<u8>> {
    get_at(socket, (libc::SOL_SOCKET, number))
}

fn get_at(socket: impl AsFd, key: Key) -> Option<Vec<u8>> {
    let mut value = vec![0; VALUE_BYTES_MAX];
    let length = sockopt::get_at(socket.as_fd(), key, &mut value).ok()?;
    value.truncate(length as usize);
    if [(libc::SOL_IP, libc::IP_TOS), (libc::SOL_IPV6, libc::IPV6_TCLASS)].contains(&key) {
        // TCP itself sets these bits.
        *value.first_mut()? &= !libc::IPTOS_ECN_MASK;
    }
    Some(value)
}

/// Returns whether the program has set `SO_SNDBUF` or `SO_RCVBUF`.
pub(crate) fn has_fixed_size(socket: impl AsFd, number: i32) -> bool {
    let bit = if number == libc::SO_SNDBUF { 1 } else { 2 };
    get(socket, SO_BUF_LOCK).is_some_and(|locks| locks.first().is_some_and(|locks| locks & bit != 0))
}

/// Copies a socket's unread bytes from the first one on, and leaves its `SO_PEEK_OFF` as it was.
pub(crate) fn peek(socket: &OwnedFd, buffer: &mut [u8]) -> io::Result<usize> {
    let unset = (-1_i32).to_ne_bytes();
    let receive = |buffer: &mut [u8]| Ok(net::recv(socket, buffer, RecvFlags::PEEK | RecvFlags::DONTWAIT)?.0);
    let Some(offset) = get(socket, libc::SO_PEEK_OFF).filter(|offset| *offset != unset) else {
        return receive(buffer);
    };
    let set_offset = |value: &[u8]| sockopt::set(socket.as_fd(), libc::SO_PEEK_OFF, value);
    let bytes = probe::read(|| {
        set_offset(&unset)?;
        let peeked: io::Result<usize> = receive(buffer);
        set_offset(&offset)?;
        Ok(buffer[..peeked?].to_vec())
    })?;
    buffer[..bytes.len()].copy_from_slice(&bytes);
    Ok(bytes.len())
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

    pub(crate) fn clears_v6_only(&self) -> bool {
        (self.protocol, self.number) == (Some(libc::SOL_IPV6), libc::IPV6_V6ONLY) && self.value == [0; 4]
    }

    fn set(&self, socket: impl AsFd) -> io::Result<()> {
        let key @ (level, _) = (self.protocol.unwrap_or(libc::SOL_SOCKET), self.number);
        let set = |number, value: &[u8]| sockopt::set_at(socket.as_fd(), (level, number), value);
        let forcing = match self.number {
            _ if self.protocol.is_some() => None,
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
        if get_at(&socket, key).is_some_and(|found| self.is_met_by(&found)) {
            return Ok(());
        }
        let general = OPTIONS.iter().map(|(number, name)| ((libc::SOL_SOCKET, *number), *name));
        let name = general.chain(PROTOCOL_OPTIONS).find(|it| it.0 == key).map_or("an option", |it| it.1);
        let advice = if forcing.is_some() { "; see the sysctls net.core.rmem_max and wmem_max" } else { "" };
        Err(io::Error::other(format!("its user cannot give {name} the same value again{advice}")))
    }

    fn is_met_by(&self, found: &[u8]) -> bool {
        // Each kernel rounds a timeout up to its own ticks.
        let is_set = |timeout: &[u8]| timeout.iter().any(|byte| *byte != 0);
        let is_timeout =
            self.protocol.is_none() && [libc::SO_RCVTIMEO, libc::SO_SNDTIMEO].contains(&self.number);
        // The kernel's own tuning can go below the smallest clamp that it accepts.
        let is_clamp = (self.protocol, self.number) == (Some(libc::SOL_TCP), libc::TCP_WINDOW_CLAMP);
        found == self.value || (is_timeout || is_clamp) && is_set(found) && is_set(&self.value)
    }
}

/// All `SOL_SOCKET` options that a program can set and read. The numbers that libc lacks are from asm-generic/socket.h.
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

/// The further options of a TCP socket. The numbers that libc lacks are from linux/tcp.h.
const PROTOCOL_OPTIONS: [(Key, &str); 47] = [
    ((libc::SOL_IP, libc::IP_TOS), "IP_TOS"),
    ((libc::SOL_IP, libc::IP_TTL), "IP_TTL"),
    ((libc::SOL_IP, libc::IP_OPTIONS), "IP_OPTIONS"),
    ((libc::SOL_IP, libc::IP_PKTINFO), "IP_PKTINFO"),
    ((libc::SOL_IP, libc::IP_MTU_DISCOVER), "IP_MTU_DISCOVER"),
    ((libc::SOL_IP, libc::IP_RECVERR), "IP_RECVERR"),
    ((libc::SOL_IP, libc::IP_RECVTTL), "IP_RECVTTL"),
    ((libc::SOL_IP, libc::IP_RECVTOS), "IP_RECVTOS"),
    ((libc::SOL_IP, libc::IP_FREEBIND), "IP_FREEBIND"),
    ((libc::SOL_IP, libc::IP_TRANSPARENT), "IP_TRANSPARENT"),
    ((libc::SOL_IP, libc::IP_MINTTL), "IP_MINTTL"),
    ((libc::SOL_IP, libc::IP_BIND_ADDRESS_NO_PORT), "IP_BIND_ADDRESS_NO_PORT"),
    ((libc::SOL_IP, IP_LOCAL_PORT_RANGE), "IP_LOCAL_PORT_RANGE"),
    ((libc::SOL_IPV6, libc::IPV6_V6ONLY), "IPV6_V6ONLY"),
    ((libc::SOL_IPV6, libc::IPV6_TCLASS), "IPV6_TCLASS"),
    ((libc::SOL_IPV6, libc::IPV6_UNICAST_HOPS), "IPV6_UNICAST_HOPS"),
    ((libc::SOL_IPV6, libc::IPV6_MTU_DISCOVER), "IPV6_MTU_DISCOVER"),
    ((libc::SOL_IPV6, libc::IPV6_RECVERR), "IPV6_RECVERR"),
    ((libc::SOL_IPV6, libc::IPV6_RECVPKTINFO), "IPV6_RECVPKTINFO"),
    ((libc::SOL_IPV6, libc::IPV6_RECVHOPLIMIT), "IPV6_RECVHOPLIMIT"),
    ((libc::SOL_IPV6, libc::IPV6_RECVTCLASS), "IPV6_RECVTCLASS"),
    ((libc::SOL_IPV6, libc::IPV6_FLOWINFO_SEND), "IPV6_FLOWINFO_SEND"),
    ((libc::SOL_IPV6, libc::IPV6_AUTOFLOWLABEL), "IPV6_AUTOFLOWLABEL"),
    ((libc::SOL_IPV6, libc::IPV6_ADDR_PREFERENCES), "IPV6_ADDR_PREFERENCES"),
    ((libc::SOL_IPV6, libc::IPV6_MINHOPCOUNT), "IPV6_MINHOPCOUNT"),
    ((libc::SOL_TCP, libc::TCP_NODELAY), "TCP_NODELAY"),
    ((libc::SOL_TCP, libc::TCP_MAXSEG), "TCP_MAXSEG"),
    ((libc::SOL_TCP, libc::TCP_CORK), "TCP_CORK"),
    ((libc::SOL_TCP, libc::TCP_KEEPIDLE), "TCP_KEEPIDLE"),
    ((libc::SOL_TCP, libc::TCP_KEEPINTVL), "TCP_KEEPINTVL"),
    ((libc::SOL_TCP, libc::TCP_KEEPCNT), "TCP_KEEPCNT"),
    ((libc::SOL_TCP, libc::TCP_SYNCNT), "TCP_SYNCNT"),
    ((libc::SOL_TCP, libc::TCP_LINGER2), "TCP_LINGER2"),
    ((libc::SOL_TCP, libc::TCP_DEFER_ACCEPT), "TCP_DEFER_ACCEPT"),
    ((libc::SOL_TCP, libc::TCP_WINDOW_CLAMP), "TCP_WINDOW_CLAMP"),
    ((libc::SOL_TCP, libc::TCP_CONGESTION), "TCP_CONGESTION"),
    ((libc::SOL_TCP, libc::TCP_THIN_LINEAR_TIMEOUTS), "TCP_THIN_LINEAR_TIMEOUTS"),
    ((libc::SOL_TCP, libc::TCP_USER_TIMEOUT), "TCP_USER_TIMEOUT"),
    ((libc::SOL_TCP, libc::TCP_FASTOPEN), "TCP_FASTOPEN"),
    ((libc::SOL_TCP, libc::TCP_NOTSENT_LOWAT), "TCP_NOTSENT_LOWAT"),
    ((libc::SOL_TCP, libc::TCP_SAVE_SYN), "TCP_SAVE_SYN"),
    ((libc::SOL_TCP, libc::TCP_FASTOPEN_NO_COOKIE), "TCP_FASTOPEN_NO_COOKIE"),
    ((libc::SOL_TCP, libc::TCP_INQ), "TCP_INQ"),
    ((libc::SOL_TCP, 37), "TCP_TX_DELAY"),
    ((libc::SOL_TCP, 44), "TCP_RTO_MAX_MS"),
    ((libc::SOL_TCP, 45), "TCP_RTO_MIN_US"),
    ((libc::SOL_TCP, 46), "TCP_DELACK_MAX_US"),
];

/// The options that a connection reports as its own state, or that only matter for its handshake.
const OF_LISTENERS: [Key; 6] = [
    (libc::SOL_SOCKET, libc::SO_INCOMING_CPU),
    (libc::SOL_IPV6, libc::IPV6_V6ONLY),
    (libc::SOL_TCP, libc::TCP_MAXSEG),
    (libc::SOL_TCP, libc::TCP_DEFER_ACCEPT),
    (libc::SOL_TCP, libc::TCP_FASTOPEN),
    (libc::SOL_TCP, libc::TCP_FASTOPEN_NO_COOKIE),
];

/// The options that stand for more state than their values.
const UNSAVED_OF_TCP: [(Key, &str); 3] = [
    ((libc::SOL_SOCKET, 60), "SO_ZEROCOPY"),
    ((libc::SOL_TCP, libc::TCP_REPAIR), "TCP_REPAIR"),
    ((libc::SOL_TCP, libc::TCP_ULP), "TLS in the kernel, or another TCP_ULP"),
];

/// The ports among which `connect` chooses, from linux/in.h.
pub(crate) const IP_LOCAL_PORT_RANGE: i32 = 51;

/// The option that shows which buffer sizes have been set.
pub(crate) const SO_BUF_LOCK: i32 = 72;

const SO_PASSPIDFD: i32 = 76;
const SO_MEMINFO: i32 = 55;
const SK_MEMINFO_OPTMEM: usize = 6;

/// The highest value of `TCP_MAXSEG`.
const SEGMENT_LIMIT_MAX: u32 = 32_767;

/// The size of the longest `IP_OPTIONS`.
const VALUE_BYTES_MAX: usize = 40;
