//! The table of `prctl` options. The errno for options that are not listed is `EINVAL`, as on a kernel that lacks them.

use super::commands;

commands! { COMMANDS:
    1          PR_SET_PDEATHSIG         Home => Open, Val;
    2          PR_GET_PDEATHSIG         Home => Open, Out(Bytes(4));
    3          PR_GET_DUMPABLE          Home => Open, Val;
    4          PR_SET_DUMPABLE          Home => World, Val;
    7          PR_GET_KEEPCAPS          Home => World, Val;
    8          PR_SET_KEEPCAPS          Home => World, Val;
    13         PR_GET_TIMING            Home => World, Val;
    14         PR_SET_TIMING            Home => World, Val;
    15         PR_SET_NAME              Special(Mirror) => Open, Truncated(16);
    16         PR_GET_NAME              Home => Open, Out(Bytes(16));
    21         PR_GET_SECCOMP           Home => Open, Val;
    22         PR_SET_SECCOMP           ComesHome(EINVAL), Val;
    23         PR_CAPBSET_READ          Home => Open, Val;
    24         PR_CAPBSET_DROP          Home => World, Val;
    25         PR_GET_TSC               Local, Val;
    27         PR_GET_SECUREBITS        Home => World, Val;
    28         PR_SET_SECUREBITS        Home => World, Val;
    29         PR_SET_TIMERSLACK        Special(Mirror) => Open, Val;
    30         PR_GET_TIMERSLACK        Home => Open, Val;
    33         PR_MCE_KILL              Home => World, Val;
    34         PR_MCE_KILL_GET          Home => World, Val;
    35         PR_SET_MM                ComesHome(EPERM), Val;
    36         PR_SET_CHILD_SUBREAPER   Home => World, Val;
    37         PR_GET_CHILD_SUBREAPER   Home => World, Out(Bytes(4));
    38         PR_SET_NO_NEW_PRIVS      Home => World, Val;
    39         PR_GET_NO_NEW_PRIVS      Home => Open, Val;
    40         PR_GET_TID_ADDRESS       Local, Val;
    41         PR_SET_THP_DISABLE       Special(Mirror) => Open, Val;
    42         PR_GET_THP_DISABLE       Home => Open, Val;
    47         PR_CAP_AMBIENT           Home => World, Val;
    52         PR_GET_SPECULATION_CTRL  Home => World, Val;
    53         PR_SET_SPECULATION_CTRL  Special(Mirror) => World, Val;
    57         PR_SET_IO_FLUSHER        Home => World, Val;
    58         PR_GET_IO_FLUSHER        Home => World, Val;
    59         PR_SET_SYSCALL_USER_DISPATCH ComesHome(EINVAL), Val;
    65         PR_SET_MDWE              ComesHome(EINVAL), Val;
    0x41555856 PR_GET_AUXV              Local, Val;
    0x53564d41 PR_SET_VMA               Local, Val;
    0x59616d61 PR_SET_PTRACER           Home => World, Val;
}
