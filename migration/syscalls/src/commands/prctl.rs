//! The table of `prctl` options. The errno for options that are not listed is `EINVAL`, as on a kernel that lacks them.

use super::commands;

commands! { COMMANDS:
    1          PR_SET_PDEATHSIG         Home => OwnState, Val;
    2          PR_GET_PDEATHSIG         Home => OwnState, Out(Bytes(4));
    3          PR_GET_DUMPABLE          Home => OwnState, Val;
    4          PR_SET_DUMPABLE          Home => Anything, Val;
    7          PR_GET_KEEPCAPS          Home => Anything, Val;
    8          PR_SET_KEEPCAPS          Home => Anything, Val;
    13         PR_GET_TIMING            Home => Anything, Val;
    14         PR_SET_TIMING            Home => Anything, Val;
    15         PR_SET_NAME              Special(OnGuestAndHome) => OwnState, TruncatedText(16);
    16         PR_GET_NAME              Home => OwnState, Out(Bytes(16));
    21         PR_GET_SECCOMP           Home => OwnState, Val;
    22         PR_SET_SECCOMP           ComesHome(EINVAL), Val;
    23         PR_CAPBSET_READ          Home => OwnState, Val;
    24         PR_CAPBSET_DROP          Home => Anything, Val;
    25         PR_GET_TSC               Local, Val;
    27         PR_GET_SECUREBITS        Home => Anything, Val;
    28         PR_SET_SECUREBITS        Home => Anything, Val;
    29         PR_SET_TIMERSLACK        Special(OnGuestAndHome) => OwnState, Val;
    30         PR_GET_TIMERSLACK        Home => OwnState, Val;
    33         PR_MCE_KILL              Home => Anything, Val;
    34         PR_MCE_KILL_GET          Home => Anything, Val;
    35         PR_SET_MM                ComesHome(EPERM), Val;
    36         PR_SET_CHILD_SUBREAPER   Home => Anything, Val;
    37         PR_GET_CHILD_SUBREAPER   Home => Anything, Out(Bytes(4));
    38         PR_SET_NO_NEW_PRIVS      Home => Anything, Val;
    39         PR_GET_NO_NEW_PRIVS      Home => OwnState, Val;
    40         PR_GET_TID_ADDRESS       Local, Val;
    41         PR_SET_THP_DISABLE       Special(OnGuestAndHome) => OwnState, Val;
    42         PR_GET_THP_DISABLE       Home => OwnState, Val;
    47         PR_CAP_AMBIENT           Home => Anything, Val;
    52         PR_GET_SPECULATION_CTRL  Home => Anything, Val;
    53         PR_SET_SPECULATION_CTRL  Special(OnGuestAndHome) => Anything, Val;
    57         PR_SET_IO_FLUSHER        Home => Anything, Val;
    58         PR_GET_IO_FLUSHER        Home => Anything, Val;
    59         PR_SET_SYSCALL_USER_DISPATCH ComesHome(EINVAL), Val;
    65         PR_SET_MDWE              ComesHome(EINVAL), Val;
    66         PR_GET_MDWE              Home => OwnState, Val;
    0x41555856 PR_GET_AUXV              Local, Val;
    0x53564d41 PR_SET_VMA               Local, Val;
    0x59616d61 PR_SET_PTRACER           Home => Anything, Val;
}
