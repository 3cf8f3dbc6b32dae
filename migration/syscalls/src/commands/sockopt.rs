//! The table of `setsockopt` and `getsockopt` options, keyed by level and option.
//!
//! The rows of the two system calls describe the value: for every option it is a buffer of the length that the program
//! passes.

use crate::abi::low_u32;
use crate::at_home::Scope;
use crate::state::State;

/// A row of the socket option table: an option, the resources at home that it can affect, and the state that it sets.
#[derive(Debug)]
struct SocketOption {
    level: u32,
    optname: u32,
    name: &'static str,
    scope: Scope,
    sets: &'static [State],
}

/// Returns the resources at home that the socket option in `args` can affect. An option that is not in the table is
/// assumed to affect anything.
#[must_use]
pub fn scope(args: &[u64; 6]) -> Scope {
    let wanted = (low_u32(args[1]), low_u32(args[2]));
    let found = OPTIONS.binary_search_by_key(&wanted, |option| (option.level, option.optname));
    found.map_or(Scope::Anything, |at| OPTIONS[at].scope)
}

/// Returns whether this is a listed option whose value contains pointers that the kernel follows.
#[must_use]
pub fn value_has_pointers(args: &[u64; 6]) -> bool {
    let wanted = (low_u32(args[1]), low_u32(args[2]));
    OPTIONS.iter().any(|option| (option.level, option.optname) == wanted && option.scope == Scope::Anything)
}

/// Returns the name of each option, and the state that it sets.
pub(super) fn states() -> impl Iterator<Item = (&'static str, &'static [State])> {
    OPTIONS.iter().map(|option| (option.name, option.sets))
}

/// Defines the socket option table from rows `level option name => reach, sets [kinds];`. `reach` names the resources at
/// home that the option can affect.
macro_rules! options {
    ($($level:literal $code:literal $name:ident => $reach:ident, sets [$($state:ident),*];)*) => {
        const OPTIONS: &[SocketOption] = &[$(SocketOption {
            level: $level,
            optname: $code,
            name: stringify!($name),
            scope: Scope::$reach,
            sets: &[$(State::$state),*],
        }),*];
        $(const _: () = assert!(libc::$name == $code, "a socket option's number differs from its libc constant");)*
    };
}

// Options whose value contains pointers that the kernel follows are `Anything`, because they affect more than the
// socket.
options! {
    0  1   IP_TOS                 => OwnState, sets [TcpSockets, OtherSockets];
    0  2   IP_TTL                 => OwnState, sets [TcpSockets, OtherSockets];
    0  8   IP_PKTINFO             => OwnState, sets [TcpSockets, OtherSockets];
    0  10  IP_MTU_DISCOVER        => OwnState, sets [TcpSockets, OtherSockets];
    0  11  IP_RECVERR             => OwnState, sets [TcpSockets, OtherSockets];
    0  12  IP_RECVTTL             => OwnState, sets [TcpSockets, OtherSockets];
    0  13  IP_RECVTOS             => OwnState, sets [TcpSockets, OtherSockets];
    0  14  IP_MTU                 => OwnState, sets [];
    0  24  IP_BIND_ADDRESS_NO_PORT => OwnState, sets [TcpSockets, OtherSockets];
    0  33  IP_MULTICAST_TTL       => OwnState, sets [OtherSockets];
    0  34  IP_MULTICAST_LOOP      => OwnState, sets [OtherSockets];
    1  2   SO_REUSEADDR           => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  3   SO_TYPE                => OwnState, sets [];
    1  4   SO_ERROR               => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  5   SO_DONTROUTE           => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  6   SO_BROADCAST           => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  7   SO_SNDBUF              => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  8   SO_RCVBUF              => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  9   SO_KEEPALIVE           => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  10  SO_OOBINLINE           => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  12  SO_PRIORITY            => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  13  SO_LINGER              => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  15  SO_REUSEPORT           => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  16  SO_PASSCRED            => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  17  SO_PEERCRED            => OwnState, sets [];
    1  18  SO_RCVLOWAT            => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  20  SO_RCVTIMEO            => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  21  SO_SNDTIMEO            => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  26  SO_ATTACH_FILTER       => Anything, sets [SocketFilters];
    1  27  SO_DETACH_FILTER       => OwnState, sets [SocketFilters];
    1  29  SO_TIMESTAMP           => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  30  SO_ACCEPTCONN          => OwnState, sets [];
    1  31  SO_PEERSEC             => OwnState, sets [];
    1  35  SO_TIMESTAMPNS         => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  38  SO_PROTOCOL            => OwnState, sets [];
    1  39  SO_DOMAIN              => OwnState, sets [];
    1  40  SO_RXQ_OVFL            => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  49  SO_INCOMING_CPU        => OwnState, sets [UnixSockets, TcpSockets, OtherSockets];
    1  51  SO_ATTACH_REUSEPORT_CBPF => Anything, sets [SocketFilters];
    6  1   TCP_NODELAY            => OwnState, sets [TcpSockets];
    6  2   TCP_MAXSEG             => OwnState, sets [TcpSockets];
    6  3   TCP_CORK               => OwnState, sets [TcpSockets];
    6  4   TCP_KEEPIDLE           => OwnState, sets [TcpSockets];
    6  5   TCP_KEEPINTVL          => OwnState, sets [TcpSockets];
    6  6   TCP_KEEPCNT            => OwnState, sets [TcpSockets];
    6  7   TCP_SYNCNT             => OwnState, sets [TcpSockets];
    6  8   TCP_LINGER2            => OwnState, sets [TcpSockets];
    6  9   TCP_DEFER_ACCEPT       => OwnState, sets [TcpSockets];
    6  10  TCP_WINDOW_CLAMP       => OwnState, sets [TcpSockets];
    6  11  TCP_INFO               => OwnState, sets [];
    6  12  TCP_QUICKACK           => OwnState, sets [TcpSockets];
    6  13  TCP_CONGESTION         => OwnState, sets [TcpSockets];
    6  18  TCP_USER_TIMEOUT       => OwnState, sets [TcpSockets];
    6  23  TCP_FASTOPEN           => OwnState, sets [TcpSockets];
    6  25  TCP_NOTSENT_LOWAT      => OwnState, sets [TcpSockets];
    6  30  TCP_FASTOPEN_CONNECT   => OwnState, sets [TcpSockets];
    6  35  TCP_ZEROCOPY_RECEIVE   => Anything, sets [TcpSockets];
    6  36  TCP_INQ                => OwnState, sets [TcpSockets];
    17 1   UDP_CORK               => OwnState, sets [OtherSockets];
    17 103 UDP_SEGMENT            => OwnState, sets [OtherSockets];
    17 104 UDP_GRO                => OwnState, sets [OtherSockets];
    41 16  IPV6_UNICAST_HOPS      => OwnState, sets [TcpSockets, OtherSockets];
    41 18  IPV6_MULTICAST_HOPS    => OwnState, sets [OtherSockets];
    41 19  IPV6_MULTICAST_LOOP    => OwnState, sets [OtherSockets];
    41 23  IPV6_MTU_DISCOVER      => OwnState, sets [TcpSockets, OtherSockets];
    41 24  IPV6_MTU               => OwnState, sets [];
    41 25  IPV6_RECVERR           => OwnState, sets [TcpSockets, OtherSockets];
    41 26  IPV6_V6ONLY            => OwnState, sets [TcpSockets, OtherSockets];
    41 49  IPV6_RECVPKTINFO       => OwnState, sets [TcpSockets, OtherSockets];
    41 51  IPV6_RECVHOPLIMIT      => OwnState, sets [TcpSockets, OtherSockets];
    41 66  IPV6_RECVTCLASS        => OwnState, sets [TcpSockets, OtherSockets];
    41 67  IPV6_TCLASS            => OwnState, sets [TcpSockets, OtherSockets];
}

const _: () = {
    let mut at = 1;
    while at < OPTIONS.len() {
        let (before, after) = (&OPTIONS[at - 1], &OPTIONS[at]);
        assert!(
            before.level < after.level || before.level == after.level && before.optname < after.optname,
            "options are not sorted by level and number, or one is listed twice"
        );
        at += 1;
    }
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_options_limited_to_their_socket_have_reach_open() {
        let reach_for = |level, code| scope(&[0, level, code, 0, 0, 0]);
        let [linger, zero_copy, nonsense] = [reach_for(1, 13), reach_for(6, 35), reach_for(4242, 4242)];
        assert_eq!((linger, zero_copy, nonsense), (Scope::OwnState, Scope::Anything, Scope::Anything));
    }
}
