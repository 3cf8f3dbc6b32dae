//! The table of `ioctl` commands.

use super::commands;
use crate::vocabulary::{Arg, Len};

/// Derives the operand of a command that is not in the table from the direction and size in its number (the `_IOC`
/// scheme).
///
/// Returns `None` for a command that encodes neither, and for ioctl families whose structures contain pointers, which
/// home's kernel would follow in the deputy's memory. Output buffers are copied in both directions, so bytes that the
/// kernel does not write are preserved.
pub(super) fn decode_operand(code: u32) -> Option<Arg> {
    let direction = code >> 30;
    let size = code >> 16 & 0x3fff;
    let family = (code >> 8 & 0xff) as u8;
    if size == 0 || TYPES_WITH_POINTERS.contains(&family) {
        return None;
    }
    match direction {
        IOC_NONE => None,
        IOC_WRITE => Some(Arg::In(Len::Bytes(size))),
        _ => Some(Arg::InOut(Len::Bytes(size))),
    }
}

/// Returns whether the command number is known to describe its operand fully. Other commands may encode a wrong size,
/// as `TUNSETIFF` does, or contain pointers.
pub(super) fn number_describes_operand(code: u32) -> bool {
    let [number, family, ..] = code.to_le_bytes();
    // Terminals, but not TUN; timestamps of sockets; BLKGETSIZE64; RNDGETENTCNT; FS_IOC_FSGETXATTR and
    // FS_IOC_FSSETXATTR.
    matches!(
        (family, number),
        (b'T', 0x2a..=0x43) | (0x89, 6 | 7) | (0x12, 114) | (b'R', 0) | (b'X', 31 | 32)
    )
}

const IOC_NONE: u32 = 0;
const IOC_WRITE: u32 = 1;

/// The `ioctl` type bytes of devices with pointers inside their structures: btrfs, autofs, DRM, V4L, sound, USB, KVM,
/// userfaultfd, NVMe, device mapper, SCSI, loop, watch queues, InfiniBand and vhost.
const TYPES_WITH_POINTERS: [u8; 15] =
    [0x94, 0x93, b'd', b'V', b'A', b'U', 0xae, 0xaa, b'N', 0xfd, 0x22, b'L', b'W', 0x1b, 0xaf];

// PROCMAP_QUERY is sent, but never executed in the deputy: home prepares the descriptor and recalls the family.
commands! { COMMANDS:
    0x125e     BLKROGET           Home => Anything, Out(Bytes(4)), sets [];
    0x1260     BLKGETSIZE         Home => Anything, Out(Bytes(8)), sets [];
    0x1261     BLKFLSBUF          Home => Anything, Val, sets [];
    0x1263     BLKRAGET           Home => Anything, Out(Bytes(8)), sets [];
    0x1268     BLKSSZGET          Home => Anything, Out(Bytes(4)), sets [];
    0x5401     TCGETS             Home => OwnState, Out(Bytes(36)), sets [];
    0x5402     TCSETS             Home => OwnState, In(Bytes(36)), sets [Terminals];
    0x5403     TCSETSW            Home => OwnState, In(Bytes(36)), sets [Terminals];
    0x5404     TCSETSF            Home => OwnState, In(Bytes(36)), sets [Terminals];
    0x5405     TCGETA             Home => Anything, InOut(Bytes(18)), sets [];
    0x5406     TCSETA             Home => Anything, In(Bytes(18)), sets [Terminals];
    0x5407     TCSETAW            Home => Anything, In(Bytes(18)), sets [Terminals];
    0x5408     TCSETAF            Home => Anything, In(Bytes(18)), sets [Terminals];
    0x5409     TCSBRK             Home => Anything, Val, sets [];
    0x540a     TCXONC             Home => Anything, Val, sets [Terminals];
    0x540b     TCFLSH             Home => Anything, Val, sets [Terminals];
    0x540c     TIOCEXCL           Home => Anything, Val, sets [Terminals];
    0x540d     TIOCNXCL           Home => Anything, Val, sets [Terminals];
    0x540e     TIOCSCTTY          Home => Anything, Val, sets [Terminals];
    0x540f     TIOCGPGRP          Home => OwnState, Out(Bytes(4)), sets [];
    0x5410     TIOCSPGRP          Home => Anything, In(Bytes(4)), sets [Terminals];
    0x5411     TIOCOUTQ           Home => OwnState, Out(Bytes(4)), sets [];
    0x5412     TIOCSTI            Home => Anything, In(Bytes(1)), sets [Terminals];
    0x5413     TIOCGWINSZ         Home => OwnState, Out(Bytes(8)), sets [];
    0x5414     TIOCSWINSZ         Home => Anything, In(Bytes(8)), sets [Terminals];
    0x5415     TIOCMGET           Home => Anything, Out(Bytes(4)), sets [];
    0x5416     TIOCMBIS           Home => Anything, In(Bytes(4)), sets [Devices];
    0x5417     TIOCMBIC           Home => Anything, In(Bytes(4)), sets [Devices];
    0x5418     TIOCMSET           Home => Anything, In(Bytes(4)), sets [Devices];
    0x5419     TIOCGSOFTCAR       Home => Anything, Out(Bytes(4)), sets [];
    0x541a     TIOCSSOFTCAR       Home => Anything, In(Bytes(4)), sets [Terminals];
    0x541b     FIONREAD           Home => OwnState, Out(Bytes(4)), sets [];
    0x541d     TIOCCONS           Home => Anything, Val, sets [];
    0x5420     TIOCPKT            Home => Anything, In(Bytes(4)), sets [Terminals];
    0x5421     FIONBIO            Home => OwnState, In(Bytes(4)), sets [Descriptors];
    0x5422     TIOCNOTTY          Home => Anything, Val, sets [Terminals];
    0x5423     TIOCSETD           Home => Anything, In(Bytes(4)), sets [Terminals];
    0x5424     TIOCGETD           Home => Anything, Out(Bytes(4)), sets [];
    0x5425     TCSBRKP            Home => Anything, Val, sets [];
    0x5427     TIOCSBRK           Home => Anything, Val, sets [Devices];
    0x5428     TIOCCBRK           Home => Anything, Val, sets [Devices];
    0x5429     TIOCGSID           Home => OwnState, Out(Bytes(4)), sets [];
    0x5437     TIOCVHANGUP        Home => Anything, Val, sets [Terminals];
    0x5441     TIOCGPTPEER        Home => Anything, Val, sets [Terminals];
    0x5450     FIONCLEX           Home => OwnState, Val, sets [Descriptors];
    0x5451     FIOCLEX            Home => OwnState, Val, sets [Descriptors];
    0x5452     FIOASYNC           Home => Anything, In(Bytes(4)), sets [SignalDrivenIo];
    0x5460     FIOQSIZE           Home => Anything, Out(Bytes(8)), sets [];
    0x8901     FIOSETOWN          Home => Anything, In(Bytes(4)), sets [UnixSockets, SignalDrivenIo];
    0x8902     SIOCSPGRP          Home => Anything, In(Bytes(4)), sets [UnixSockets, SignalDrivenIo];
    0x8903     FIOGETOWN          Home => Anything, Out(Bytes(4)), sets [];
    0x8904     SIOCGPGRP          Home => Anything, Out(Bytes(4)), sets [];
    0x8905     SIOCATMARK         Home => Anything, Out(Bytes(4)), sets [];
    0x8906     SIOCGSTAMP_OLD     Home => Anything, Out(Bytes(16)), sets [];
    0x8907     SIOCGSTAMPNS_OLD   Home => Anything, Out(Bytes(16)), sets [];
    0x8910     SIOCGIFNAME        Home => Anything, InOut(Bytes(40)), sets [];
    0x8912     SIOCGIFCONF        Home => Anything, Ifconf, sets [];
    0x8913     SIOCGIFFLAGS       Home => Anything, InOut(Bytes(40)), sets [];
    0x8914     SIOCSIFFLAGS       Home => Anything, In(Bytes(40)), sets [];
    0x8915     SIOCGIFADDR        Home => Anything, InOut(Bytes(40)), sets [];
    0x8916     SIOCSIFADDR        Home => Anything, In(Bytes(40)), sets [];
    0x8917     SIOCGIFDSTADDR     Home => Anything, InOut(Bytes(40)), sets [];
    0x8919     SIOCGIFBRDADDR     Home => Anything, InOut(Bytes(40)), sets [];
    0x891b     SIOCGIFNETMASK     Home => Anything, InOut(Bytes(40)), sets [];
    0x891c     SIOCSIFNETMASK     Home => Anything, In(Bytes(40)), sets [];
    0x891d     SIOCGIFMETRIC      Home => Anything, InOut(Bytes(40)), sets [];
    0x8921     SIOCGIFMTU         Home => Anything, InOut(Bytes(40)), sets [];
    0x8922     SIOCSIFMTU         Home => Anything, In(Bytes(40)), sets [];
    0x8927     SIOCGIFHWADDR      Home => Anything, InOut(Bytes(40)), sets [];
    0x8933     SIOCGIFINDEX       Home => Anything, InOut(Bytes(40)), sets [];
    0x8942     SIOCGIFTXQLEN      Home => Anything, InOut(Bytes(40)), sets [];
    0x8946     SIOCETHTOOL        Home => Anything, Ethtool, sets [];
    0x8954     SIOCGARP           Home => Anything, InOut(Bytes(68)), sets [];
    0x8970     SIOCGIFMAP         Home => Anything, InOut(Bytes(40)), sets [];
    0xb701     NS_GET_USERNS      Home => Anything, Val, sets [OtherDescriptors];
    0xb702     NS_GET_PARENT      Home => Anything, Val, sets [OtherDescriptors];
    0xb703     NS_GET_NSTYPE      Home => Anything, Val, sets [];
    0xb704     NS_GET_OWNER_UID   Home => Anything, Out(Bytes(4)), sets [];
    0x40049409 FICLONE            Home => Anything, Val, sets [DeletedFiles];
    0x40081271 BLKBSZSET          Home => Anything, In(Bytes(4)), sets [];
    0x40085203 RNDADDENTROPY      ComesHome(EPERM), Val, sets [];
    0x40086602 FS_IOC_SETFLAGS    Home => Anything, In(Bytes(4)), sets [];
    0x40087602 FS_IOC_SETVERSION  Home => Anything, In(Bytes(4)), sets [];
    0x4020940d FICLONERANGE       Home => Anything, In(Bytes(32)), sets [DeletedFiles];
    0x80081270 BLKBSZGET          Home => Anything, Out(Bytes(4)), sets [];
    0x80086601 FS_IOC_GETFLAGS    Home => Anything, Out(Bytes(4)), sets [];
    0x80087601 FS_IOC_GETVERSION  Home => Anything, Out(Bytes(4)), sets [];
    0xc0189436 FIDEDUPERANGE      ComesHome(EOPNOTSUPP), Val, sets [];
    0xc020660b FS_IOC_FIEMAP      ComesHome(EOPNOTSUPP), Val, sets [];
    0xc0686611 PROCMAP_QUERY      Home => Anything, Val, sets [];
}
