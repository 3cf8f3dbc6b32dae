//! The table of `fcntl` commands.

use super::commands;

commands! { COMMANDS:
    0    F_DUPFD            Home => OwnState, Val;
    1    F_GETFD            Home => OwnState, Val;
    2    F_SETFD            Home => OwnState, Val;
    3    F_GETFL            Home => OwnState, Val;
    4    F_SETFL            Home => OwnState, Val;
    5    F_GETLK            Home => OwnState, InOut(Bytes(32));
    6    F_SETLK            Home => OwnState, In(Bytes(32));
    7    F_SETLKW           Home => OwnState, In(Bytes(32));
    8    F_SETOWN           Home => Anything, Val;
    9    F_GETOWN           Home => Anything, Val;
    10   F_SETSIG           Home => Anything, Val;
    11   F_GETSIG           Home => Anything, Val;
    15   F_SETOWN_EX        Home => Anything, In(Bytes(8));
    16   F_GETOWN_EX        Home => Anything, Out(Bytes(8));
    17   F_GETOWNER_UIDS    Home => Anything, Out(Bytes(8));
    36   F_OFD_GETLK        Home => OwnState, InOut(Bytes(32));
    37   F_OFD_SETLK        Home => OwnState, In(Bytes(32));
    38   F_OFD_SETLKW       Home => OwnState, In(Bytes(32));
    1024 F_SETLEASE         Home => Anything, Val;
    1025 F_GETLEASE         Home => Anything, Val;
    1026 F_NOTIFY           Home => Anything, Val;
    1027 F_DUPFD_QUERY      Home => Anything, Val;
    1028 F_CREATED_QUERY    Home => Anything, Val;
    1029 F_CANCELLK         Home => Anything, In(Bytes(32));
    1030 F_DUPFD_CLOEXEC    Home => OwnState, Val;
    1031 F_SETPIPE_SZ       Home => OwnState, Val;
    1032 F_GETPIPE_SZ       Home => OwnState, Val;
    1033 F_ADD_SEALS        Home => OwnState, Val;
    1034 F_GET_SEALS        Home => OwnState, Val;
    1035 F_GET_RW_HINT      Home => Anything, Out(Bytes(8));
    1036 F_SET_RW_HINT      Home => Anything, In(Bytes(8));
    1037 F_GET_FILE_RW_HINT Home => Anything, Out(Bytes(8));
    1038 F_SET_FILE_RW_HINT Home => Anything, In(Bytes(8));
}
