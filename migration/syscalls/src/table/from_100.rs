//! System calls 100 to 199. `table.rs` describes the columns; `vocabulary.rs`, `at_home.rs` and `timeouts.rs` define
//! their values.

use super::rows;

rows! {
    100 times            Home => OwnState, Never, Repeatable, Whole, [Out(Bytes(32))], sets [];
    101 ptrace           ComesHome(ENOSYS), sets [Tracer];
    102 getuid           Home => OwnState, Never, Repeatable, Whole, [], sets [];
    103 syslog           Home => Anything, Never, Once, Whole, [Val, Out(Items(2, 1)), Val], sets [];
    104 getgid           Home => OwnState, Never, Repeatable, Whole, [], sets [];
    105 setuid           Home => Anything, Never, Once, Whole, [Val], sets [MixedIds];
    106 setgid           Home => Anything, Never, Once, Whole, [Val], sets [MixedIds, Groups];
    107 geteuid          Home => OwnState, Never, Repeatable, Whole, [], sets [];
    108 getegid          Home => OwnState, Never, Repeatable, Whole, [], sets [];
    109 setpgid          Home => Anything, Never, Once, Whole, [Val, Val], sets [Sessions];
    110 getppid          Home => OwnState, Never, Repeatable, Whole, [], fds Unchanged, sets [];
    111 getpgrp          Home => OwnState, Never, Repeatable, Whole, [], sets [];
    112 setsid           Home => Anything, Never, Once, Whole, [], sets [Sessions];
    113 setreuid         Home => Anything, Never, Once, Whole, [Val, Val], sets [MixedIds];
    114 setregid         Home => Anything, Never, Once, Whole, [Val, Val], sets [MixedIds, Groups];
    115 getgroups        Home => OwnState, Never, Repeatable, Whole, [Val, Out(Items(0, 4))], sets [];
    116 setgroups        Home => Anything, Never, Once, Whole, [Val, In(Items(0, 4))], sets [Groups];
    117 setresuid        Home => Anything, Never, Once, Whole, [Val, Val, Val], sets [MixedIds];
    118 getresuid        Home => OwnState, Never, Repeatable, Whole,
            [InOutEvenOnError(Bytes(4)), InOutEvenOnError(Bytes(4)), InOutEvenOnError(Bytes(4))], sets [];
    119 setresgid        Home => Anything, Never, Once, Whole, [Val, Val, Val], sets [MixedIds, Groups];
    120 getresgid        Home => OwnState, Never, Repeatable, Whole,
            [InOutEvenOnError(Bytes(4)), InOutEvenOnError(Bytes(4)), InOutEvenOnError(Bytes(4))], sets [];
    121 getpgid          Home => OwnState, Never, Repeatable, Whole, [Val], sets [];
    122 setfsuid         Home => Anything, Never, Once, Whole, [Val], sets [MixedIds];
    123 setfsgid         Home => Anything, Never, Once, Whole, [Val], sets [MixedIds];
    124 getsid           Home => OwnState, Never, Repeatable, Whole, [Val], sets [];
    125 capget           Home => OwnState, Never, Repeatable, Whole, [InOutEvenOnError(Bytes(8)), InOut(Bytes(24))],
            sets [];
    126 capset           Home => Anything, Never, Once, Whole, [InOut(Bytes(8)), In(Bytes(24))],
            sets [Capabilities, PassedCapabilities];
    127 rt_sigpending    Home => OwnState, Never, Repeatable, Whole, [Out(Bytes(8)), Val], sets [];
    128 rt_sigtimedwait  Home => OwnState, Fails(Partial), Once, Whole,
            [In(Bytes(8)), Out(Bytes(128)), In(Bytes(16)), Val], fds Unchanged, sets [PendingSignals];
    129 rt_sigqueueinfo  Home => Signal(0), Never, Once, Whole, [Val, Val, In(Bytes(128))], sets [PendingSignals];
    130 rt_sigsuspend    Special(SigSuspend) => OwnState, Fails(Untested), Repeatable, Whole, [SignalMask, Val],
            sets [];
    131 sigaltstack      Local, sets [SignalMasks];
    132 utime            Home => Anything, Never, Once, Whole, [Path, In(Bytes(16))], sets [];
    133 mknod            Home => Anything, Never, Once, Whole, [Path, Val, Val], sets [];
    134 uselib           ComesHome(ENOSYS), sets [MappedFiles];
    135 personality      Home => Anything, Never, Once, Whole, [Val], sets [ThreadControls];
    136 ustat            Home => Anything, Never, Repeatable, Whole, [Val, Out(Bytes(32))], sets [];
    137 statfs           Home => Inspect(Follow), Never, Repeatable, Whole, [Path, Out(Bytes(120))], fds Unchanged,
            sets [];
    138 fstatfs          Home => OwnState, Never, Repeatable, Whole, [Fd, Out(Bytes(120))], fds Unchanged, sets [];
    139 sysfs            ComesHome(ENOSYS), sets [];
    140 getpriority      Home => OwnState, Never, Repeatable, Whole, [Val, Val], sets [];
    141 setpriority      Home => Anything, Never, Once, Whole, [Val, Val, Val], sets [Scheduling];
    142 sched_setparam   Home => Process(0), Never, Once, Whole, [Val, In(Bytes(4))], sets [Scheduling];
    143 sched_getparam   Home => Process(0), Never, Repeatable, Whole, [Val, Out(Bytes(4))], sets [];
    144 sched_setscheduler Home => Process(0), Never, Once, Whole, [Val, Val, In(Bytes(4))], sets [Scheduling];
    145 sched_getscheduler Home => Process(0), Never, Repeatable, Whole, [Val], sets [];
    146 sched_get_priority_max Home => OwnState, Never, Repeatable, Whole, [Val], sets [];
    147 sched_get_priority_min Home => OwnState, Never, Repeatable, Whole, [Val], sets [];
    148 sched_rr_get_interval Home => Process(0), Never, Repeatable, Whole, [Val, Out(Bytes(16))], sets [];
    149 mlock            Special(MemLock), sets [MemoryLocks, FileMappingLocks];
    150 munlock          Local, sets [MemoryLocks, FileMappingLocks];
    151 mlockall         Special(MemLock), sets [MemoryLocks, FileMappingLocks, FutureLocks];
    152 munlockall       Local, sets [MemoryLocks, FileMappingLocks, FutureLocks];
    153 vhangup          Home => Anything, Never, Once, Whole, [], sets [Terminals];
    154 modify_ldt       ComesHome(ENOSYS), sets [SegmentTable];
    155 pivot_root       Home => Anything, Never, Once, Whole, [Path, Path], sets [RootDirectory];
    156 _sysctl          Refuse(ENOSYS), sets [];
    157 prctl            Special(Prctl) => PerCommand, Never, Once, Whole, [Val, ByCommand, Val, Val, Val],
            sets [];
    158 arch_prctl       Special(ArchPrctl),
            sets [Threads, TileRegisters, ShadowStack, InstructionTraps, TaggedAddresses];
    159 adjtimex         Home => Anything, Never, Once, Whole, [InOut(Bytes(208))], sets [];
    160 setrlimit        Home => OwnState, Never, Once, Whole, [Val, In(Bytes(16))], sets [Limits, CpuLimit];
    161 chroot           Home => Anything, Never, Once, Whole, [Path], sets [RootDirectory];
    162 sync             Home => Anything, Never, Repeatable, Whole, [], sets [];
    163 acct             Home => Anything, Never, Once, Whole, [Path], sets [];
    164 settimeofday     Home => Anything, Never, Once, Whole, [In(Bytes(16)), In(Bytes(8))], sets [];
    165 mount            Home => Anything, Never, Once, Whole, [Path, Path, Text, Val, Text], sets [];
    166 umount2          Home => Anything, Never, Once, Whole, [Path, Val], sets [];
    167 swapon           Home => Anything, Never, Once, Whole, [Path, Val], sets [];
    168 swapoff          Home => Anything, Never, Once, Whole, [Path], sets [];
    169 reboot           ComesHome(EPERM), sets [];
    170 sethostname      Home => Anything, Never, Once, Whole, [In(Items(1, 1)), Val], sets [];
    171 setdomainname    Home => Anything, Never, Once, Whole, [In(Items(1, 1)), Val], sets [];
    172 iopl             ComesHome(EPERM), sets [IoPorts];
    173 ioperm           ComesHome(EPERM), sets [IoPorts];
    174 create_module    Refuse(ENOSYS), sets [];
    175 init_module      Home => Anything, Never, Once, Whole, [In(Arg(1)), Val, Text], sets [];
    176 delete_module    Home => Anything, Never, Once, Whole, [Text, Val], sets [];
    177 get_kernel_syms  Refuse(ENOSYS), sets [];
    178 query_module     Refuse(ENOSYS), sets [];
    179 quotactl         ComesHome(ENOSYS), sets [];
    180 nfsservctl       Refuse(ENOSYS), sets [];
    181 getpmsg          Refuse(ENOSYS), sets [];
    182 putpmsg          Refuse(ENOSYS), sets [];
    183 afs_syscall      Refuse(ENOSYS), sets [];
    184 tuxcall          Refuse(ENOSYS), sets [];
    185 security         Refuse(ENOSYS), sets [];
    186 gettid           Local, sets [];
    187 readahead        Home => OwnState, Never, Repeatable, Whole, [Fd, Val, Val], sets [];
    188 setxattr         Home => Anything, Never, Once, Whole, [Path, Text, In(Arg(3)), Val, Val], sets [];
    189 lsetxattr        Home => Anything, Never, Once, Whole, [Path, Text, In(Arg(3)), Val, Val], sets [];
    190 fsetxattr        Home => Anything, Never, Once, Whole, [Fd, Text, In(Arg(3)), Val, Val], sets [];
    191 getxattr         Home => Inspect(Follow), Never, Repeatable, Whole, [Path, Text, Out(Arg(3)), Val], sets [];
    192 lgetxattr        Home => Inspect(NoFollow), Never, Repeatable, Whole, [Path, Text, Out(Arg(3)), Val], sets [];
    193 fgetxattr        Home => OwnState, Never, Repeatable, Whole, [Fd, Text, Out(Arg(3)), Val], sets [];
    194 listxattr        Home => Inspect(Follow), Never, Repeatable, Whole, [Path, Out(Arg(2)), Val], sets [];
    195 llistxattr       Home => Inspect(NoFollow), Never, Repeatable, Whole, [Path, Out(Arg(2)), Val], sets [];
    196 flistxattr       Home => OwnState, Never, Repeatable, Whole, [Fd, Out(Arg(2)), Val], sets [];
    197 removexattr      Home => Anything, Never, Once, Whole, [Path, Text], sets [];
    198 lremovexattr     Home => Anything, Never, Once, Whole, [Path, Text], sets [];
    199 fremovexattr     Home => Anything, Never, Once, Whole, [Fd, Text], sets [];
}
