//! The table of `prctl` options. The errno for options that are not listed is `EINVAL`, as on a kernel that lacks them.

use super::commands;

commands! { COMMANDS:
    1          PR_SET_PDEATHSIG         Home => OwnState, Val, sets [Reaping];
    2          PR_GET_PDEATHSIG         Home => OwnState, Out(Bytes(4)), sets [];
    3          PR_GET_DUMPABLE          Home => OwnState, Val, sets [];
    4          PR_SET_DUMPABLE          Home => Anything, Val, sets [Dumpable];
    7          PR_GET_KEEPCAPS          Home => Anything, Val, sets [];
    8          PR_SET_KEEPCAPS          Home => Anything, Val, sets [PrivilegeFlags];
    13         PR_GET_TIMING            Home => Anything, Val, sets [];
    14         PR_SET_TIMING            Home => Anything, Val, sets [];
    15         PR_SET_NAME              Special(OnGuestAndHome) => OwnState, TruncatedText(16), sets [Names];
    16         PR_GET_NAME              Home => OwnState, Out(Bytes(16)), sets [];
    21         PR_GET_SECCOMP           Home => OwnState, Val, sets [];
    22         PR_SET_SECCOMP           ComesHome(EINVAL), Val, sets [Seccomp];
    23         PR_CAPBSET_READ          Home => OwnState, Val, sets [];
    24         PR_CAPBSET_DROP          Home => Anything, Val, sets [Capabilities];
    25         PR_GET_TSC               Local, Val, sets [];
    26         PR_SET_TSC               ComesHome(EINVAL), Val, sets [InstructionTraps];
    27         PR_GET_SECUREBITS        Home => Anything, Val, sets [];
    28         PR_SET_SECUREBITS        Home => Anything, Val, sets [PrivilegeFlags];
    29         PR_SET_TIMERSLACK        Special(OnGuestAndHome) => OwnState, Val, sets [Scheduling];
    30         PR_GET_TIMERSLACK        Home => OwnState, Val, sets [];
    33         PR_MCE_KILL              Home => Anything, Val, sets [ThreadControls];
    34         PR_MCE_KILL_GET          Home => Anything, Val, sets [];
    35         PR_SET_MM                ComesHome(EPERM), Val, sets [MemoryFields, Executable];
    36         PR_SET_CHILD_SUBREAPER   Home => Anything, Val, sets [Reaping];
    37         PR_GET_CHILD_SUBREAPER   Home => Anything, Out(Bytes(4)), sets [];
    38         PR_SET_NO_NEW_PRIVS      Home => Anything, Val, sets [PrivilegeFlags];
    39         PR_GET_NO_NEW_PRIVS      Home => OwnState, Val, sets [];
    40         PR_GET_TID_ADDRESS       Local, Val, sets [];
    41         PR_SET_THP_DISABLE       Special(OnGuestAndHome) => OwnState, Val, sets [HugePageSetting];
    42         PR_GET_THP_DISABLE       Home => OwnState, Val, sets [];
    47         PR_CAP_AMBIENT           Home => Anything, Val, sets [PassedCapabilities];
    52         PR_GET_SPECULATION_CTRL  Home => Anything, Val, sets [];
    53         PR_SET_SPECULATION_CTRL  Special(OnGuestAndHome) => Anything, Val, sets [ThreadControls];
    57         PR_SET_IO_FLUSHER        Home => Anything, Val, sets [ThreadControls];
    58         PR_GET_IO_FLUSHER        Home => Anything, Val, sets [];
    59         PR_SET_SYSCALL_USER_DISPATCH ComesHome(EINVAL), Val, sets [SyscallDispatch];
    62         PR_SCHED_CORE            ComesHome(EINVAL), Val, sets [CoreScheduling];
    65         PR_SET_MDWE              ComesHome(EINVAL), Val, sets [WriteExecuteDenial];
    66         PR_GET_MDWE              Home => OwnState, Val, sets [];
    67         PR_SET_MEMORY_MERGE      ComesHome(EINVAL), Val, sets [MemoryMerge];
    77         PR_TIMER_CREATE_RESTORE_IDS ComesHome(EINVAL), Val, sets [TimerIds];
    78         PR_FUTEX_HASH            ComesHome(EINVAL), Val, sets [FutexHash];
    79         PR_RSEQ_SLICE_EXTENSION  ComesHome(EINVAL), Val, sets [SliceExtension];
    0x41555856 PR_GET_AUXV              Local, Val, sets [];
    0x53564d41 PR_SET_VMA               Local, Val, sets [MappingNames];
    0x59616d61 PR_SET_PTRACER           Home => Anything, Val, sets [AnyPtracer, NamedPtracer];
}
