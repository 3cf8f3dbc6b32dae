//! The table of `setsockopt` and `getsockopt` options, keyed by level and option.
//!
//! The rows of the two system calls describe the value: for every option it is a buffer of the length that the program
//! passes.

use crate::at_home::Reach;

/// A row of the socket option table: an option, and the resources at home that it can affect.
#[derive(Debug)]
struct SocketOption {
    level: u32,
    code: u32,
    reach: Reach,
}

/// Returns the resources at home that the socket option in `args` can affect. An option that is not in the table is
/// assumed to affect anything.
#[must_use]
pub fn reach(args: &[u64; 6]) -> Reach {
    let wanted = (super::low_32_bits(args[1]), super::low_32_bits(args[2]));
    let found = OPTIONS.binary_search_by_key(&wanted, |option| (option.level, option.code));
    found.map_or(Reach::World, |at| OPTIONS[at].reach)
}

/// Returns whether this is a listed option whose value contains pointers that the kernel follows.
#[must_use]
pub fn has_pointers(args: &[u64; 6]) -> bool {
    let wanted = (super::low_32_bits(args[1]), super::low_32_bits(args[2]));
    OPTIONS.iter().any(|option| (option.level, option.code) == wanted && option.reach == Reach::World)
}

/// Defines the socket option table from rows `level option name => reach;`. `reach` names the resources at home that
/// the option can affect.
macro_rules! options {
    ($($level:literal $code:literal $name:ident => $reach:ident;)*) => {
        const OPTIONS: &[SocketOption] =
            &[$(SocketOption { level: $level, code: $code, reach: Reach::$reach }),*];
        $(const _: () = assert!(libc::$name == $code, "a socket option's number differs from its libc constant");)*
    };
}

// Options whose value contains pointers that the kernel follows are `World`, because they affect more than the socket.
options! {
    0  1   IP_TOS                 => Open;
    0  2   IP_TTL                 => Open;
    0  8   IP_PKTINFO             => Open;
    0  10  IP_MTU_DISCOVER        => Open;
    0  11  IP_RECVERR             => Open;
    0  12  IP_RECVTTL             => Open;
    0  13  IP_RECVTOS             => Open;
    0  14  IP_MTU                 => Open;
    0  24  IP_BIND_ADDRESS_NO_PORT => Open;
    0  33  IP_MULTICAST_TTL       => Open;
    0  34  IP_MULTICAST_LOOP      => Open;
    1  2   SO_REUSEADDR           => Open;
    1  3   SO_TYPE                => Open;
    1  4   SO_ERROR               => Open;
    1  5   SO_DONTROUTE           => Open;
    1  6   SO_BROADCAST           => Open;
    1  7   SO_SNDBUF              => Open;
    1  8   SO_RCVBUF              => Open;
    1  9   SO_KEEPALIVE           => Open;
    1  10  SO_OOBINLINE           => Open;
    1  12  SO_PRIORITY            => Open;
    1  13  SO_LINGER              => Open;
    1  15  SO_REUSEPORT           => Open;
    1  16  SO_PASSCRED            => Open;
    1  17  SO_PEERCRED            => Open;
    1  18  SO_RCVLOWAT            => Open;
    1  20  SO_RCVTIMEO            => Open;
    1  21  SO_SNDTIMEO            => Open;
    1  26  SO_ATTACH_FILTER       => World;
    1  27  SO_DETACH_FILTER       => Open;
    1  29  SO_TIMESTAMP           => Open;
    1  30  SO_ACCEPTCONN          => Open;
    1  31  SO_PEERSEC             => Open;
    1  35  SO_TIMESTAMPNS         => Open;
    1  38  SO_PROTOCOL            => Open;
    1  39  SO_DOMAIN              => Open;
    1  40  SO_RXQ_OVFL            => Open;
    1  49  SO_INCOMING_CPU        => Open;
    1  51  SO_ATTACH_REUSEPORT_CBPF => World;
    6  1   TCP_NODELAY            => Open;
    6  2   TCP_MAXSEG             => Open;
    6  3   TCP_CORK               => Open;
    6  4   TCP_KEEPIDLE           => Open;
    6  5   TCP_KEEPINTVL          => Open;
    6  6   TCP_KEEPCNT            => Open;
    6  7   TCP_SYNCNT             => Open;
    6  8   TCP_LINGER2            => Open;
    6  9   TCP_DEFER_ACCEPT       => Open;
    6  10  TCP_WINDOW_CLAMP       => Open;
    6  11  TCP_INFO               => Open;
    6  12  TCP_QUICKACK           => Open;
    6  13  TCP_CONGESTION         => Open;
    6  18  TCP_USER_TIMEOUT       => Open;
    6  23  TCP_FASTOPEN           => Open;
    6  25  TCP_NOTSENT_LOWAT      => Open;
    6  30  TCP_FASTOPEN_CONNECT   => Open;
    6  35  TCP_ZEROCOPY_RECEIVE   => World;
    6  36  TCP_INQ                => Open;
    17 1   UDP_CORK               => Open;
    17 103 UDP_SEGMENT            => Open;
    17 104 UDP_GRO                => Open;
    41 16  IPV6_UNICAST_HOPS      => Open;
    41 18  IPV6_MULTICAST_HOPS    => Open;
    41 19  IPV6_MULTICAST_LOOP    => Open;
    41 23  IPV6_MTU_DISCOVER      => Open;
    41 24  IPV6_MTU               => Open;
    41 25  IPV6_RECVERR           => Open;
    41 26  IPV6_V6ONLY            => Open;
    41 49  IPV6_RECVPKTINFO       => Open;
    41 51  IPV6_RECVHOPLIMIT      => Open;
    41 66  IPV6_RECVTCLASS        => Open;
    41 67  IPV6_TCLASS            => Open;
}

const _: () = {
    let mut at = 1;
    while at < OPTIONS.len() {
        let (before, after) = (&OPTIONS[at - 1], &OPTIONS[at]);
        assert!(
            before.level < after.level || before.level == after.level && before.code < after.code,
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
        let reach_for = |level, code| reach(&[0, level, code, 0, 0, 0]);
        let [linger, zero_copy, nonsense] = [reach_for(1, 13), reach_for(6, 35), reach_for(4242, 4242)];
        assert_eq!((linger, zero_copy, nonsense), (Reach::Open, Reach::World, Reach::World));
    }
}
