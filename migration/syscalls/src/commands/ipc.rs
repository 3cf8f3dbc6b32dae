//! The tables of `semctl` and `msgctl` commands.

use super::commands;

// GETALL and SETALL copy an array whose length only the kernel knows; a wrong guess would overwrite the program's
// memory.
commands! { SEMCTL:
    0  IPC_RMID     Home => Anything, Val, sets [];
    1  IPC_SET      Home => Anything, In(Bytes(104)), sets [];
    2  IPC_STAT     Home => Anything, Out(Bytes(104)), sets [];
    3  IPC_INFO     Home => Anything, Out(Bytes(40)), sets [];
    11 GETPID       Home => Anything, Val, sets [];
    12 GETVAL       Home => Anything, Val, sets [];
    13 GETALL       ComesHome(ENOSYS), Val, sets [];
    14 GETNCNT      Home => Anything, Val, sets [];
    15 GETZCNT      Home => Anything, Val, sets [];
    16 SETVAL       Home => Anything, Val, sets [SemaphoreUndo];
    17 SETALL       ComesHome(ENOSYS), Val, sets [SemaphoreUndo];
    18 SEM_STAT     Home => Anything, Out(Bytes(104)), sets [];
    19 SEM_INFO     Home => Anything, Out(Bytes(40)), sets [];
    20 SEM_STAT_ANY Home => Anything, Out(Bytes(104)), sets [];
}

commands! { MSGCTL:
    0  IPC_RMID     Home => Anything, Val, sets [];
    1  IPC_SET      Home => Anything, In(Bytes(120)), sets [];
    2  IPC_STAT     Home => Anything, Out(Bytes(120)), sets [];
    3  IPC_INFO     Home => Anything, InOut(Bytes(32)), sets [];
    11 MSG_STAT     Home => Anything, Out(Bytes(120)), sets [];
    12 MSG_INFO     Home => Anything, InOut(Bytes(32)), sets [];
    13 MSG_STAT_ANY Home => Anything, Out(Bytes(120)), sets [];
}
