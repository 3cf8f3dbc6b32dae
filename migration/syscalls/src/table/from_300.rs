//! System calls from 300. `table.rs` describes the columns; `vocabulary.rs`, `at_home.rs` and `timeouts.rs` define
//! their values.

use super::rows;

rows! {
    300 fanotify_init    Home => Anything, Never, Once, Whole, [Val, Val];
    301 fanotify_mark    Home => Anything, Never, Once, Whole, [Fd, Val, Val, Fd, Path];
    302 prlimit64        Home => Process(0), Never, Once, Whole, [Val, Val, In(Bytes(16)), Out(Bytes(16))],
            fds Unchanged;
    303 name_to_handle_at Home => Anything, Never, Once, Whole,
            [Fd, Path, InOutEvenOnError(FileHandle), InOutEvenOnError(MountId(4)), Val];
    304 open_by_handle_at Home => Anything, Never, Once, Whole, [Fd, In(FileHandle), Val];
    305 clock_adjtime    Home => Anything, Never, Once, Whole, [Val, InOut(Bytes(208))];
    306 syncfs           Home => OwnState, Never, Once, Whole, [Fd];
    307 sendmmsg         Home => SocketPeer(1), UnlessRegularFile(Partial), Once, Whole, [Fd, MsgsIn(2), Val, Val];
    308 setns            ComesHome(EPERM);
    309 getcpu           Local;
    310 process_vm_readv Special(ProcessVm);
    311 process_vm_writev Special(ProcessVm);
    312 kcmp             Home => Anything, Never, Repeatable, Whole, [Val, Val, Val, Val, Val];
    313 finit_module     Home => Anything, Never, Once, Whole, [Fd, Text, Val];
    314 sched_setattr    Home => Process(0), Never, Once, Whole, [Val, In(SchedAttr), Val];
    315 sched_getattr    Home => Process(0), Never, Repeatable, Whole, [Val, InOut(Items(2, 1)), Val, Val];
    316 renameat2        Home => Rename, Never, Once, Whole, [Fd, Path, Fd, Path, Val];
    317 seccomp          ComesHome(ENOSYS);
    318 getrandom        Local;
    319 memfd_create     Home => OwnState, Never, Once, Whole, [Text, Val];
    320 kexec_file_load  ComesHome(EPERM);
    321 bpf              ComesHome(ENOSYS);
    322 execveat         Special(Exec) => Anything, Never, Once, Whole, [Fd, Path, Strings, Strings, Val];
    323 userfaultfd      ComesHome(ENOSYS);
    324 membarrier       Local;
    325 mlock2           Special(MemLock);
    326 copy_file_range  Home => OwnState, Never, Once, Whole, [Fd, InOut(Bytes(8)), Fd, InOut(Bytes(8)), Val, Val];
    327 preadv2          Home => OwnState, UnlessRegularFile(Partial), Once, ReadsAt(3),
            [Fd, IovOut(2), Val, Val, Val, Val];
    328 pwritev2         Home => OwnState, UnlessRegularFile(Partial), Once, WritesAt(3),
            [Fd, IovIn(2), Val, Val, Val, Val];
    329 pkey_mprotect    ComesHome(ENOSYS);
    330 pkey_alloc       Refuse(ENOSPC);
    331 pkey_free        ComesHome(ENOSYS);
    332 statx            Home => Inspect(ByFlag(2)), Never, Repeatable, Whole, [Fd, Path, Val, Val, Out(Bytes(256))],
            fds Unchanged;
    333 io_pgetevents    ComesHome(ENOSYS);
    334 rseq             Local;
    335 uretprobe        Refuse(ENOSYS);
    336 uprobe           Refuse(ENOSYS);
    424 pidfd_send_signal Home => Anything, Never, Once, Whole, [Fd, Val, In(Bytes(128)), Val];
    425 io_uring_setup   ComesHome(ENOSYS);
    426 io_uring_enter   ComesHome(ENOSYS);
    427 io_uring_register ComesHome(ENOSYS);
    428 open_tree        Home => Anything, Never, Once, Whole, [Fd, Path, Val];
    429 move_mount       Home => Anything, Never, Once, Whole, [Fd, Path, Fd, Path, Val];
    430 fsopen           Home => Anything, Never, Once, Whole, [Text, Val];
    431 fsconfig         ComesHome(ENOSYS);
    432 fsmount          Home => Anything, Never, Once, Whole, [Fd, Val, Val];
    433 fspick           Home => Anything, Never, Once, Whole, [Fd, Path, Val];
    434 pidfd_open       Home => Anything, Never, Once, Whole, [Val, Val];
    435 clone3           Special(Clone(InCloneArgs));
    436 close_range      Home => OwnState, Never, Once, Whole, [Val, Val, Val], fds ClosesRange;
    437 openat2          Home => Anything, Never, Once, Whole, [Fd, Path, In(Arg(3)), Val];
    438 pidfd_getfd      Home => Anything, Never, Once, Whole, [Fd, Val, Val];
    439 faccessat2       Home => Inspect(ByFlag(3)), Never, Repeatable, Whole, [Fd, Path, Val, Val];
    440 process_madvise  ComesHome(ENOSYS);
    441 epoll_pwait2     Home => OwnState, Fails(Eintr), Once, Whole,
            [Fd, Out(Items(2, 12)), Val, In(Bytes(16)), SignalMask, Val];
    442 mount_setattr    Home => Anything, Never, Once, Whole, [Fd, Path, Val, In(Arg(4)), Val];
    443 quotactl_fd      ComesHome(ENOSYS);
    444 landlock_create_ruleset Home => Anything, Never, Once, Whole, [In(Arg(1)), Val, Val];
    445 landlock_add_rule ComesHome(ENOSYS);
    446 landlock_restrict_self ComesHome(ENOSYS);
    447 memfd_secret     ComesHome(ENOSYS);
    448 process_mrelease ComesHome(ENOSYS);
    449 futex_waitv      Local;
    450 set_mempolicy_home_node ComesHome(ENOSYS);
    451 cachestat        Home => OwnState, Never, Once, Whole, [Fd, In(Bytes(16)), Out(Bytes(40)), Val];
    452 fchmodat2        Home => Anything, Never, Once, Whole, [Fd, Path, Val, Val];
    453 map_shadow_stack ComesHome(ENOSYS);
    454 futex_wake       Local;
    455 futex_wait       Local;
    456 futex_requeue    Local;
    457 statmount        ComesHome(ENOSYS);
    458 listmount        ComesHome(ENOSYS);
    459 lsm_get_self_attr ComesHome(ENOSYS);
    460 lsm_set_self_attr ComesHome(ENOSYS);
    461 lsm_list_modules ComesHome(ENOSYS);
    462 mseal            ComesHome(ENOSYS);
    463 setxattrat       ComesHome(ENOSYS);
    464 getxattrat       ComesHome(ENOSYS);
    465 listxattrat      Home => Anything, Never, Once, Whole, [Fd, Path, Val, Out(Arg(4)), Val];
    466 removexattrat    Home => Anything, Never, Once, Whole, [Fd, Path, Val, Text];
    467 open_tree_attr   Home => Anything, Never, Once, Whole, [Fd, Path, Val, In(Arg(4)), Val];
    468 file_getattr     Home => Anything, Never, Repeatable, Whole, [Fd, Path, Out(Arg(3)), Val, Val];
    469 file_setattr     Home => Anything, Never, Once, Whole, [Fd, Path, In(Arg(3)), Val, Val];
}
