//! The tables of `semctl` and `msgctl` commands.

use super::commands;

// GETALL and SETALL copy an array whose length only the kernel knows; a wrong guess would overwrite the program's
// memory.
commands! { SEMCTL:
    0  IPC_RMID     Home => World, Val;
    1  IPC_SET      Home => World, In(Bytes(104));
    2  IPC_STAT     Home => World, Out(Bytes(104));
    3  IPC_INFO     Home => World, Out(Bytes(40));
    11 GETPID       Home => World, Val;
    12 GETVAL       Home => World, Val;
    13 GETALL       ComesHome(ENOSYS), Val;
    14 GETNCNT      Home => World, Val;
    15 GETZCNT      Home => World, Val;
    16 SETVAL       Home => World, Val;
    17 SETALL       ComesHome(ENOSYS), Val;
    18 SEM_STAT     Home => World, Out(Bytes(104));
    19 SEM_INFO     Home => World, Out(Bytes(40));
    20 SEM_STAT_ANY Home => World, Out(Bytes(104));
}

commands! { MSGCTL:
    0  IPC_RMID     Home => World, Val;
    1  IPC_SET      Home => World, In(Bytes(120));
    2  IPC_STAT     Home => World, Out(Bytes(120));
    3  IPC_INFO     Home => World, InOut(Bytes(32));
    11 MSG_STAT     Home => World, Out(Bytes(120));
    12 MSG_INFO     Home => World, InOut(Bytes(32));
    13 MSG_STAT_ANY Home => World, Out(Bytes(120));
}
