//! The table of `fcntl` commands.

use super::commands;

commands! { COMMANDS:
    0    F_DUPFD            Home => Open, Val;
    1    F_GETFD            Home => Open, Val;
    2    F_SETFD            Home => Open, Val;
    3    F_GETFL            Home => Open, Val;
    4    F_SETFL            Home => Open, Val;
    5    F_GETLK            Home => Open, InOut(Bytes(32));
    6    F_SETLK            Home => Open, In(Bytes(32));
    7    F_SETLKW           Home => Open, In(Bytes(32));
    8    F_SETOWN           Home => World, Val;
    9    F_GETOWN           Home => World, Val;
    10   F_SETSIG           Home => World, Val;
    11   F_GETSIG           Home => World, Val;
    15   F_SETOWN_EX        Home => World, In(Bytes(8));
    16   F_GETOWN_EX        Home => World, Out(Bytes(8));
    17   F_GETOWNER_UIDS    Home => World, Out(Bytes(8));
    36   F_OFD_GETLK        Home => Open, InOut(Bytes(32));
    37   F_OFD_SETLK        Home => Open, In(Bytes(32));
    38   F_OFD_SETLKW       Home => Open, In(Bytes(32));
    1024 F_SETLEASE         Home => World, Val;
    1025 F_GETLEASE         Home => World, Val;
    1026 F_NOTIFY           Home => World, Val;
    1027 F_DUPFD_QUERY      Home => World, Val;
    1028 F_CREATED_QUERY    Home => World, Val;
    1029 F_CANCELLK         Home => World, In(Bytes(32));
    1030 F_DUPFD_CLOEXEC    Home => Open, Val;
    1031 F_SETPIPE_SZ       Home => Open, Val;
    1032 F_GETPIPE_SZ       Home => Open, Val;
    1033 F_ADD_SEALS        Home => Open, Val;
    1034 F_GET_SEALS        Home => Open, Val;
    1035 F_GET_RW_HINT      Home => World, Out(Bytes(8));
    1036 F_SET_RW_HINT      Home => World, In(Bytes(8));
    1037 F_GET_FILE_RW_HINT Home => World, Out(Bytes(8));
    1038 F_SET_FILE_RW_HINT Home => World, In(Bytes(8));
}
