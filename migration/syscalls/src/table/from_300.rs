//! System calls from 300. `table.rs` describes the columns; `vocabulary.rs`, `at_home.rs` and `timeouts.rs` define
//! their values.

use super::rows;

rows! {
    300 fanotify_init    Home => Anything, Never, Once, Whole, [Val, Val], sets [DirectoryWatches];
    301 fanotify_mark    Home => Anything, Never, Once, Whole, [Fd, Val, Val, Fd, Path], sets [DirectoryWatches];
    302 prlimit64        Home => Process(0), Never, Once, Whole, [Val, Val, In(Bytes(16)), Out(Bytes(16))],
            fds Unchanged, sets [Limits, CpuLimit];
    303 name_to_handle_at Home => Anything, Never, Once, Whole,
            [Fd, Path, InOutEvenOnError(FileHandle), InOutEvenOnError(MountId(4)), Val], sets [];
    304 open_by_handle_at Home => Anything, Never, Once, Whole, [Fd, In(FileHandle), Val], sets [OpenFiles];
    305 clock_adjtime    Home => Anything, Never, Once, Whole, [Val, InOut(Bytes(208))], sets [];
    306 syncfs           Home => OwnState, Never, Once, Whole, [Fd], sets [];
    307 sendmmsg         Home => SocketPeer(1), UnlessRegularFile(Partial), Once, Whole, [Fd, MsgsIn(2), Val, Val],
            sets [UnixSockets, TcpSockets, OtherSockets, PassedDescriptors];
    308 setns            ComesHome(EPERM), sets [Namespaces, ChildNamespaces];
    309 getcpu           Local, sets [];
    310 process_vm_readv Special(ProcessVm), sets [];
    311 process_vm_writev Special(ProcessVm), sets [PrivateMemory];
    312 kcmp             Home => Anything, Never, Repeatable, Whole, [Val, Val, Val, Val, Val], sets [];
    313 finit_module     Home => Anything, Never, Once, Whole, [Fd, Text, Val], sets [];
    314 sched_setattr    Home => Process(0), Never, Once, Whole, [Val, In(SchedAttr), Val], sets [Scheduling];
    315 sched_getattr    Home => Process(0), Never, Repeatable, Whole, [Val, InOut(Items(2, 1)), Val, Val], sets [];
    316 renameat2        Home => Rename, Never, Once, Whole, [Fd, Path, Fd, Path, Val], sets [DeletedFiles];
    317 seccomp          ComesHome(ENOSYS), sets [Seccomp];
    318 getrandom        Local, sets [];
    319 memfd_create     Home => OwnState, Never, Once, Whole, [Text, Val], sets [DeletedFiles];
    320 kexec_file_load  ComesHome(EPERM), sets [];
    321 bpf              ComesHome(ENOSYS), sets [OtherDescriptors];
    322 execveat         Special(Exec) => Anything, Never, Once, Whole, [Fd, Path, Strings, Strings, Val],
            sets [Executable, PrivateMemory, MemoryFields, MixedIds, SecurityLabel];
    323 userfaultfd      ComesHome(ENOSYS), sets [Userfaultfd];
    324 membarrier       Local, sets [Membarriers];
    325 mlock2           Special(MemLock), sets [MemoryLocks, FileMappingLocks];
    326 copy_file_range  Home => OwnState, Never, Once, Whole, [Fd, InOut(Bytes(8)), Fd, InOut(Bytes(8)), Val, Val],
            sets [OpenFiles, DeletedFiles];
    327 preadv2          Home => OwnState, UnlessRegularFile(Partial), Once, ReadsAt(3),
            [Fd, IovOut(2), Val, Val, Val, Val],
            sets [OpenFiles, Pipes, UnixSockets, TcpSockets, Terminals, EventDescriptors, Notifiers];
    328 pwritev2         Home => OwnState, UnlessRegularFile(Partial), Once, WritesAt(3),
            [Fd, IovIn(2), Val, Val, Val, Val],
            sets [OpenFiles, Pipes, UnixSockets, TcpSockets, Terminals, EventDescriptors, DeletedFiles];
    329 pkey_mprotect    ComesHome(ENOSYS), sets [PrivateMemory, KeyedCode, KeyedData];
    330 pkey_alloc       Refuse(ENOSPC), sets [ProtectionKeys];
    331 pkey_free        ComesHome(ENOSYS), sets [ProtectionKeys];
    332 statx            Home => Inspect(ByFlag(2)), Never, Repeatable, Whole, [Fd, Path, Val, Val, Out(Bytes(256))],
            fds Unchanged, sets [];
    333 io_pgetevents    ComesHome(ENOSYS), sets [AsynchronousIo];
    334 rseq             Local, sets [ThreadAreas];
    335 uretprobe        Refuse(ENOSYS), sets [];
    336 uprobe           Refuse(ENOSYS), sets [];
    424 pidfd_send_signal Home => Anything, Never, Once, Whole, [Fd, Val, In(Bytes(128)), Val], sets [PendingSignals];
    425 io_uring_setup   ComesHome(ENOSYS), sets [AsynchronousIo];
    426 io_uring_enter   ComesHome(ENOSYS), sets [AsynchronousIo];
    427 io_uring_register ComesHome(ENOSYS), sets [AsynchronousIo];
    428 open_tree        Home => Anything, Never, Once, Whole, [Fd, Path, Val], sets [OtherDescriptors];
    429 move_mount       Home => Anything, Never, Once, Whole, [Fd, Path, Fd, Path, Val], sets [];
    430 fsopen           Home => Anything, Never, Once, Whole, [Text, Val], sets [OtherDescriptors];
    431 fsconfig         ComesHome(ENOSYS), sets [OtherDescriptors];
    432 fsmount          Home => Anything, Never, Once, Whole, [Fd, Val, Val], sets [OtherDescriptors];
    433 fspick           Home => Anything, Never, Once, Whole, [Fd, Path, Val], sets [OtherDescriptors];
    434 pidfd_open       Home => Anything, Never, Once, Whole, [Val, Val], sets [Notifiers];
    435 clone3           Special(Clone(InCloneArgs)),
            sets [Threads, Children, SharedAddressSpace, UnsharedThreads, Namespaces, ChildNamespaces, Notifiers];
    436 close_range      Home => OwnState, Never, Once, Whole, [Val, Val, Val], fds ClosesRange,
            sets [Descriptors, UnsharedThreads];
    437 openat2          Home => Anything, Never, Once, Whole, [Fd, Path, In(Arg(3)), Val],
            sets [OpenFiles, DeletedFiles, ProcFiles, OwnMemoryFile, Pipes, Terminals, Devices, OtherDescriptors];
    438 pidfd_getfd      Home => Anything, Never, Once, Whole, [Fd, Val, Val], sets [Descriptors, OutsideChannels];
    439 faccessat2       Home => Inspect(ByFlag(3)), Never, Repeatable, Whole, [Fd, Path, Val, Val], sets [];
    440 process_madvise  ComesHome(ENOSYS), sets [MemoryAdvice, GuardPages];
    441 epoll_pwait2     Home => OwnState, Fails(Eintr), Once, Whole,
            [Fd, Out(Items(2, 12)), Val, In(Bytes(16)), SignalMask, Val], sets [Epoll];
    442 mount_setattr    Home => Anything, Never, Once, Whole, [Fd, Path, Val, In(Arg(4)), Val], sets [];
    443 quotactl_fd      ComesHome(ENOSYS), sets [];
    444 landlock_create_ruleset Home => Anything, Never, Once, Whole, [In(Arg(1)), Val, Val], sets [OtherDescriptors];
    445 landlock_add_rule ComesHome(ENOSYS), sets [OtherDescriptors];
    446 landlock_restrict_self ComesHome(ENOSYS), sets [Landlock];
    447 memfd_secret     ComesHome(ENOSYS), sets [SecretMemory];
    448 process_mrelease ComesHome(ENOSYS), sets [];
    449 futex_waitv      Local, sets [];
    450 set_mempolicy_home_node ComesHome(ENOSYS), sets [RangePolicies];
    451 cachestat        Home => OwnState, Never, Once, Whole, [Fd, In(Bytes(16)), Out(Bytes(40)), Val], sets [];
    452 fchmodat2        Home => Anything, Never, Once, Whole, [Fd, Path, Val, Val], sets [];
    453 map_shadow_stack ComesHome(ENOSYS), sets [ShadowStack];
    454 futex_wake       Local, sets [];
    455 futex_wait       Local, sets [];
    456 futex_requeue    Local, sets [];
    457 statmount        ComesHome(ENOSYS), sets [];
    458 listmount        ComesHome(ENOSYS), sets [];
    459 lsm_get_self_attr ComesHome(ENOSYS), sets [];
    460 lsm_set_self_attr ComesHome(ENOSYS), sets [SecurityLabel];
    461 lsm_list_modules ComesHome(ENOSYS), sets [];
    462 mseal            ComesHome(ENOSYS), sets [SealedMemory];
    463 setxattrat       ComesHome(ENOSYS), sets [];
    464 getxattrat       ComesHome(ENOSYS), sets [];
    465 listxattrat      Home => Anything, Never, Once, Whole, [Fd, Path, Val, Out(Arg(4)), Val], sets [];
    466 removexattrat    Home => Anything, Never, Once, Whole, [Fd, Path, Val, Text], sets [];
    467 open_tree_attr   Home => Anything, Never, Once, Whole, [Fd, Path, Val, In(Arg(4)), Val],
            sets [OtherDescriptors];
    468 file_getattr     Home => Anything, Never, Repeatable, Whole, [Fd, Path, Out(Arg(3)), Val, Val], sets [];
    469 file_setattr     Home => Anything, Never, Once, Whole, [Fd, Path, In(Arg(3)), Val, Val], sets [];
}
