//! The tables of `semctl` and `msgctl` commands.

use super::commands;

// GETALL and SETALL copy an array whose length only the kernel knows; a wrong guess would overwrite the program's
// memory.
commands! { SEMCTL:
    0  IPC_RMID     Home => Anything, Val;
    1  IPC_SET      Home => Anything, In(Bytes(104));
    2  IPC_STAT     Home => Anything, Out(Bytes(104));
    3  IPC_INFO     Home => Anything, Out(Bytes(40));
    11 GETPID       Home => Anything, Val;
    12 GETVAL       Home => Anything, Val;
    13 GETALL       ComesHome(ENOSYS), Val;
    14 GETNCNT      Home => Anything, Val;
    15 GETZCNT      Home => Anything, Val;
    16 SETVAL       Home => Anything, Val;
    17 SETALL       ComesHome(ENOSYS), Val;
    18 SEM_STAT     Home => Anything, Out(Bytes(104));
    19 SEM_INFO     Home => Anything, Out(Bytes(40));
    20 SEM_STAT_ANY Home => Anything, Out(Bytes(104));
}

commands! { MSGCTL:
    0  IPC_RMID     Home => Anything, Val;
    1  IPC_SET      Home => Anything, In(Bytes(120));
    2  IPC_STAT     Home => Anything, Out(Bytes(120));
    3  IPC_INFO     Home => Anything, InOut(Bytes(32));
    11 MSG_STAT     Home => Anything, Out(Bytes(120));
    12 MSG_INFO     Home => Anything, InOut(Bytes(32));
    13 MSG_STAT_ANY Home => Anything, Out(Bytes(120));
}
