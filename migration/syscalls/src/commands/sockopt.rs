//! The table of `setsockopt` and `getsockopt` options, keyed by level and option.
//!
//! The rows of the two system calls describe the value: for every option it is a buffer of the length that the program
//! passes.

use crate::abi::low_u32;
use crate::at_home::Scope;

/// A row of the socket option table: an option, and the resources at home that it can affect.
#[derive(Debug)]
struct SocketOption {
    level: u32,
    optname: u32,
    scope: Scope,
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

/// Defines the socket option table from rows `level option name => reach;`. `reach` names the resources at home that
/// the option can affect.
macro_rules! options {
    ($($level:literal $code:literal $name:ident => $reach:ident;)*) => {
        const OPTIONS: &[SocketOption] =
            &[$(SocketOption { level: $level, optname: $code, scope: Scope::$reach }),*];
        $(const _: () = assert!(libc::$name == $code, "a socket option's number differs from its libc constant");)*
    };
}

// Options whose value contains pointers that the kernel follows are `Anything`, because they affect more than the
// socket.
options! {
    0  1   IP_TOS                 => OwnState;
    0  2   IP_TTL                 => OwnState;
    0  8   IP_PKTINFO             => OwnState;
    0  10  IP_MTU_DISCOVER        => OwnState;
    0  11  IP_RECVERR             => OwnState;
    0  12  IP_RECVTTL             => OwnState;
    0  13  IP_RECVTOS             => OwnState;
    0  14  IP_MTU                 => OwnState;
    0  24  IP_BIND_ADDRESS_NO_PORT => OwnState;
    0  33  IP_MULTICAST_TTL       => OwnState;
    0  34  IP_MULTICAST_LOOP      => OwnState;
    1  2   SO_REUSEADDR           => OwnState;
    1  3   SO_TYPE                => OwnState;
    1  4   SO_ERROR               => OwnState;
    1  5   SO_DONTROUTE           => OwnState;
    1  6   SO_BROADCAST           => OwnState;
    1  7   SO_SNDBUF              => OwnState;
    1  8   SO_RCVBUF              => OwnState;
    1  9   SO_KEEPALIVE           => OwnState;
    1  10  SO_OOBINLINE           => OwnState;
    1  12  SO_PRIORITY            => OwnState;
    1  13  SO_LINGER              => OwnState;
    1  15  SO_REUSEPORT           => OwnState;
    1  16  SO_PASSCRED            => OwnState;
    1  17  SO_PEERCRED            => OwnState;
    1  18  SO_RCVLOWAT            => OwnState;
    1  20  SO_RCVTIMEO            => OwnState;
    1  21  SO_SNDTIMEO            => OwnState;
    1  26  SO_ATTACH_FILTER       => Anything;
    1  27  SO_DETACH_FILTER       => OwnState;
    1  29  SO_TIMESTAMP           => OwnState;
    1  30  SO_ACCEPTCONN          => OwnState;
    1  31  SO_PEERSEC             => OwnState;
    1  35  SO_TIMESTAMPNS         => OwnState;
    1  38  SO_PROTOCOL            => OwnState;
    1  39  SO_DOMAIN              => OwnState;
    1  40  SO_RXQ_OVFL            => OwnState;
    1  49  SO_INCOMING_CPU        => OwnState;
    1  51  SO_ATTACH_REUSEPORT_CBPF => Anything;
    6  1   TCP_NODELAY            => OwnState;
    6  2   TCP_MAXSEG             => OwnState;
    6  3   TCP_CORK               => OwnState;
    6  4   TCP_KEEPIDLE           => OwnState;
    6  5   TCP_KEEPINTVL          => OwnState;
    6  6   TCP_KEEPCNT            => OwnState;
    6  7   TCP_SYNCNT             => OwnState;
    6  8   TCP_LINGER2            => OwnState;
    6  9   TCP_DEFER_ACCEPT       => OwnState;
    6  10  TCP_WINDOW_CLAMP       => OwnState;
    6  11  TCP_INFO               => OwnState;
    6  12  TCP_QUICKACK           => OwnState;
    6  13  TCP_CONGESTION         => OwnState;
    6  18  TCP_USER_TIMEOUT       => OwnState;
    6  23  TCP_FASTOPEN           => OwnState;
    6  25  TCP_NOTSENT_LOWAT      => OwnState;
    6  30  TCP_FASTOPEN_CONNECT   => OwnState;
    6  35  TCP_ZEROCOPY_RECEIVE   => Anything;
    6  36  TCP_INQ                => OwnState;
    17 1   UDP_CORK               => OwnState;
    17 103 UDP_SEGMENT            => OwnState;
    17 104 UDP_GRO                => OwnState;
    41 16  IPV6_UNICAST_HOPS      => OwnState;
    41 18  IPV6_MULTICAST_HOPS    => OwnState;
    41 19  IPV6_MULTICAST_LOOP    => OwnState;
    41 23  IPV6_MTU_DISCOVER      => OwnState;
    41 24  IPV6_MTU               => OwnState;
    41 25  IPV6_RECVERR           => OwnState;
    41 26  IPV6_V6ONLY            => OwnState;
    41 49  IPV6_RECVPKTINFO       => OwnState;
    41 51  IPV6_RECVHOPLIMIT      => OwnState;
    41 66  IPV6_RECVTCLASS        => OwnState;
    41 67  IPV6_TCLASS            => OwnState;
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
