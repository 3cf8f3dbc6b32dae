//! The table of `fcntl` commands.

use super::commands;

commands! { COMMANDS:
    0    F_DUPFD            Home => OwnState, Val, sets [Descriptors];
    1    F_GETFD            Home => OwnState, Val, sets [];
    2    F_SETFD            Home => OwnState, Val, sets [Descriptors];
    3    F_GETFL            Home => OwnState, Val, sets [];
    4    F_SETFL            Home => OwnState, Val, sets [Descriptors, SignalDrivenIo];
    5    F_GETLK            Home => OwnState, InOut(Bytes(32)), sets [];
    6    F_SETLK            Home => OwnState, In(Bytes(32)), sets [FileLocks];
    7    F_SETLKW           Home => OwnState, In(Bytes(32)), sets [FileLocks];
    8    F_SETOWN           Home => Anything, Val, sets [UnixSockets, SignalDrivenIo];
    9    F_GETOWN           Home => Anything, Val, sets [];
    10   F_SETSIG           Home => Anything, Val, sets [UnixSockets, SignalDrivenIo];
    11   F_GETSIG           Home => Anything, Val, sets [];
    15   F_SETOWN_EX        Home => Anything, In(Bytes(8)), sets [UnixSockets, SignalDrivenIo];
    16   F_GETOWN_EX        Home => Anything, Out(Bytes(8)), sets [];
    17   F_GETOWNER_UIDS    Home => Anything, Out(Bytes(8)), sets [];
    36   F_OFD_GETLK        Home => OwnState, InOut(Bytes(32)), sets [];
    37   F_OFD_SETLK        Home => OwnState, In(Bytes(32)), sets [FileLocks];
    38   F_OFD_SETLKW       Home => OwnState, In(Bytes(32)), sets [FileLocks];
    1024 F_SETLEASE         Home => Anything, Val, sets [Leases];
    1025 F_GETLEASE         Home => Anything, Val, sets [];
    1026 F_NOTIFY           Home => Anything, Val, sets [DirectoryWatches];
    1027 F_DUPFD_QUERY      Home => Anything, Val, sets [];
    1028 F_CREATED_QUERY    Home => Anything, Val, sets [];
    1029 F_CANCELLK         Home => Anything, In(Bytes(32)), sets [FileLocks];
    1030 F_DUPFD_CLOEXEC    Home => OwnState, Val, sets [Descriptors];
    1031 F_SETPIPE_SZ       Home => OwnState, Val, sets [Pipes];
    1032 F_GETPIPE_SZ       Home => OwnState, Val, sets [];
    1033 F_ADD_SEALS        Home => OwnState, Val, sets [DeletedFiles];
    1034 F_GET_SEALS        Home => OwnState, Val, sets [];
    1035 F_GET_RW_HINT      Home => Anything, Out(Bytes(8)), sets [];
    1036 F_SET_RW_HINT      Home => Anything, In(Bytes(8)), sets [];
    1037 F_GET_FILE_RW_HINT Home => Anything, Out(Bytes(8)), sets [];
    1038 F_SET_FILE_RW_HINT Home => Anything, In(Bytes(8)), sets [];
}
