//! System calls 200 to 299. `table.rs` describes the columns; `vocabulary.rs`, `at_home.rs` and `timeouts.rs` define
//! their values.

use super::rows;

rows! {
    200 tkill            Home => Signal(0), Never, Once, Whole, [Val, Val], sets [PendingSignals];
    201 time             Local, sets [];
    202 futex            Local, resumes MayReturnEarly("futex", 1, 0x7f), sets [];
    203 sched_setaffinity Home => Process(0), Never, Once, Whole, [Val, Val, In(CpuSet(1))], sets [Scheduling];
    204 sched_getaffinity Home => Process(0), Never, Repeatable, Whole, [Val, Val, Out(Arg(1))], sets [];
    205 set_thread_area  Refuse(ENOSYS), sets [];
    206 io_setup         ComesHome(ENOSYS), sets [AsynchronousIo];
    207 io_destroy       ComesHome(ENOSYS), sets [AsynchronousIo];
    208 io_getevents     ComesHome(ENOSYS), sets [AsynchronousIo];
    209 io_submit        ComesHome(ENOSYS), sets [AsynchronousIo];
    210 io_cancel        ComesHome(ENOSYS), sets [AsynchronousIo];
    211 get_thread_area  Refuse(ENOSYS), sets [];
    212 lookup_dcookie   ComesHome(ENOSYS), sets [];
    213 epoll_create     Home => OwnState, Never, Once, Whole, [Val], sets [Epoll];
    214 epoll_ctl_old    Refuse(ENOSYS), sets [];
    215 epoll_wait_old   Refuse(ENOSYS), sets [];
    216 remap_file_pages ComesHome(ENOSYS), sets [WritableMappings];
    217 getdents64       Home => OwnState, Never, Once, Whole, [Fd, Out(Items(2, 1)), Val], fds UsesFirst,
            sets [OpenFiles];
    218 set_tid_address  Local, sets [ThreadAreas];
    219 restart_syscall  Local, sets [];
    220 semtimedop       Home => Anything, Fails(Partial), Once, Whole, [Val, In(Items(2, 6)), Val, In(Bytes(16))],
            sets [SemaphoreUndo];
    221 fadvise64        Home => OwnState, Never, Once, Whole, [Fd, Val, Val, Val], fds Unchanged, sets [];
    222 timer_create     Home => OwnState, Never, Once, Whole, [Val, In(Bytes(64)), InOutEvenOnError(Bytes(4))],
            sets [Timers, CpuTimers];
    223 timer_settime    Home => OwnState, Never, Once, Whole, [Val, Val, In(Bytes(32)), Out(Bytes(32))],
            sets [Timers, CpuTimers];
    224 timer_gettime    Home => OwnState, Never, Repeatable, Whole, [Val, Out(Bytes(32))], sets [];
    225 timer_getoverrun Home => OwnState, Never, Repeatable, Whole, [Val], sets [];
    226 timer_delete     Home => OwnState, Never, Once, Whole, [Val], sets [Timers];
    227 clock_settime    Home => Anything, Never, Once, Whole, [Val, In(Bytes(16))], sets [];
    228 clock_gettime    Special(Clock), sets [];
    229 clock_getres     Local, sets [];
    230 clock_nanosleep  Special(Sleep) => OwnState, Fails(Resumes), Repeatable, Whole,
            [Val, Val, In(Bytes(16)), TimeLeft], resumes OtherWchan, fds Unchanged, sets [];
    231 exit_group       Special(ExitGroup) => OwnState, Never, Once, Whole, [Val], sets [Children];
    232 epoll_wait       Home => OwnState, Fails(Eintr), Once, Whole, [Fd, Out(Items(2, 12)), Val, TimeoutMs],
            fds Unchanged, sets [Epoll];
    233 epoll_ctl        Home => OwnState, Never, Once, Whole, [Fd, Val, Fd, In(BytesUnlessArgIs(12, 1, 2))],
            sets [Epoll];
    234 tgkill           Home => Signal(0), Never, Once, Whole, [Val, Val, Val], sets [PendingSignals];
    235 utimes           Home => Anything, Never, Once, Whole, [Path, In(Bytes(32))], sets [];
    236 vserver          Refuse(ENOSYS), sets [];
    237 mbind            Special(MemPolicy), sets [RangePolicies];
    238 set_mempolicy    Home => OwnState, Never, Once, Whole, [Val, In(FdSetBits(2)), Val], sets [MemoryPolicy];
    239 get_mempolicy    Home => OwnState, Never, Repeatable, Whole, [Out(Bytes(4)), Out(FdSetBits(2)), Val, Val, Val],
            sets [];
    240 mq_open          Home => Anything, Never, Once, Whole, [Text, Val, Val, In(Bytes(64))], sets [MessageQueues];
    241 mq_unlink        Home => Anything, Never, Once, Whole, [Text], sets [];
    242 mq_timedsend     Home => OwnState, UnlessRegularFile(Untested), Once, Whole,
            [Fd, In(Arg(2)), Val, Val, In(Bytes(16))], sets [];
    243 mq_timedreceive  Home => OwnState, UnlessRegularFile(Untested), Once, Whole,
            [Fd, Out(Arg(2)), Val, Out(Bytes(4)), In(Bytes(16))], sets [];
    244 mq_notify        Home => OwnState, Never, Once, Whole, [Fd, In(Bytes(64))], sets [MessageQueues];
    245 mq_getsetattr    Home => OwnState, Never, Once, Whole, [Fd, In(Bytes(64)), Out(Bytes(64))],
            sets [MessageQueues];
    246 kexec_load       ComesHome(EPERM), sets [];
    247 waitid           Home => OwnState, Restarts(Resumes), Once, Whole,
            [Val, Val, InOutEvenOnError(Bytes(28)), Val, InOut(Bytes(144))], fds Unchanged, sets [Children];
    248 add_key          Home => Anything, Never, Once, Whole, [Text, Text, In(Arg(3)), Val, Val], sets [Keys];
    249 request_key      Home => Anything, Never, Once, Whole, [Text, Text, Text, Val], sets [Keys];
    250 keyctl           ComesHome(ENOSYS), sets [Keys, DefaultKeyring];
    251 ioprio_set       Home => Anything, Never, Once, Whole, [Val, Val, Val], sets [Scheduling];
    252 ioprio_get       Home => OwnState, Never, Repeatable, Whole, [Val, Val], sets [];
    253 inotify_init     Home => OwnState, Never, Once, Whole, [], sets [Notifiers];
    254 inotify_add_watch Home => Anything, Never, Once, Whole, [Fd, Path, Val], sets [Notifiers, DirectoryWatches];
    255 inotify_rm_watch Home => OwnState, Never, Once, Whole, [Fd, Val], sets [Notifiers];
    256 migrate_pages    ComesHome(ENOSYS), sets [];
    257 openat           Home => File(InArg(2)), Never, Once, Whole, [Fd, Path, Val, Val], fds Opens,
            sets [OpenFiles, DeletedFiles, ProcFiles, OwnMemoryFile, Pipes, Terminals, Devices, OtherDescriptors];
    258 mkdirat          Home => Change(NoFollow), Never, Once, Whole, [Fd, Path, Val], sets [];
    259 mknodat          Home => Anything, Never, Once, Whole, [Fd, Path, Val, Val], sets [];
    260 fchownat         Home => Anything, Never, Once, Whole, [Fd, Path, Val, Val, Val], sets [];
    261 futimesat        Home => Anything, Never, Once, Whole, [Fd, Path, In(Bytes(32))], sets [];
    262 newfstatat       Home => Inspect(ByFlag(3)), Never, Repeatable, Whole, [Fd, Path, Out(Bytes(144)), Val],
            sets [];
    263 unlinkat         Home => Change(NoFollow), Never, Once, Whole, [Fd, Path, Val], fds Unchanged,
            sets [DeletedFiles];
    264 renameat         Home => Rename, Never, Once, Whole, [Fd, Path, Fd, Path], sets [DeletedFiles];
    265 linkat           Home => Anything, Never, Once, Whole, [Fd, Path, Fd, Path, Val], sets [];
    266 symlinkat        Home => Anything, Never, Once, Whole, [Path, Fd, Path], sets [];
    267 readlinkat       Home => Inspect(NoFollow), Never, Repeatable, Whole, [Fd, Path, Out(Items(3, 1)), Val],
            sets [];
    268 fchmodat         Home => Anything, Never, Once, Whole, [Fd, Path, Val], sets [];
    269 faccessat        Home => Inspect(Follow), Never, Repeatable, Whole, [Fd, Path, Val], sets [];
    270 pselect6         Home => OwnState, Fails(Resumes), Repeatable, Whole,
            [Val, InOut(FdSetBits(0)), InOut(FdSetBits(0)), InOut(FdSetBits(0)), Timeout, SigsetPair], fds Unchanged,
            sets [];
    271 ppoll            Home => OwnState, Fails(Resumes), Repeatable, Whole,
            [InOut(Items(1, 8)), Val, Timeout, SignalMask, Val], fds Unchanged, sets [];
    272 unshare          ComesHome(EPERM), sets [UnsharedThreads, Namespaces, ChildNamespaces];
    273 set_robust_list  Local, sets [ThreadAreas];
    274 get_robust_list  Local, sets [];
    275 splice           Home => OwnState, UnlessRegularFile(Untested), Once, Whole,
            [Fd, InOut(Bytes(8)), Fd, InOut(Bytes(8)), Val, Val], sets [OpenFiles, DeletedFiles, Pipes];
    276 tee              Home => OwnState, UnlessRegularFile(Untested), Once, Whole, [Fd, Fd, Val, Val], sets [Pipes];
    277 sync_file_range  Home => OwnState, Never, Once, Whole, [Fd, Val, Val, Val], sets [];
    278 vmsplice         ComesHome(ENOSYS), sets [Pipes];
    279 move_pages       ComesHome(ENOSYS), sets [];
    280 utimensat        Home => Anything, Never, Once, Whole, [Fd, Path, In(Bytes(32)), Val], sets [DeletedFiles];
    281 epoll_pwait      Home => OwnState, Fails(Eintr), Once, Whole,
            [Fd, Out(Items(2, 12)), Val, TimeoutMs, SignalMask, Val], fds Unchanged, sets [Epoll];
    282 signalfd         Home => OwnState, Never, Once, Whole, [Fd, In(Bytes(8)), Val], sets [EventDescriptors];
    283 timerfd_create   Home => OwnState, Never, Once, Whole, [Val, Val], sets [Notifiers];
    284 eventfd          Home => OwnState, Never, Once, Whole, [Val], sets [EventDescriptors];
    285 fallocate        Home => OwnState, Never, Once, Whole, [Fd, Val, Val, Val], sets [DeletedFiles];
    286 timerfd_settime  Home => OwnState, Never, Once, Whole, [Fd, Val, In(Bytes(32)), Out(Bytes(32))],
            sets [Notifiers];
    287 timerfd_gettime  Home => OwnState, Never, Repeatable, Whole, [Fd, Out(Bytes(32))], sets [];
    288 accept4          Home => OwnState, UnlessRegularFile(Eintr), Once, Whole,
            [Fd, Out(PointedToBy(2)), InOut(Bytes(4)), Val],
            sets [OutsideChannels, UnixSockets, TcpSockets, OtherSockets];
    289 signalfd4        Home => OwnState, Never, Once, Whole, [Fd, In(Bytes(8)), Val, Val], sets [EventDescriptors];
    290 eventfd2         Home => OwnState, Never, Once, Whole, [Val, Val], sets [EventDescriptors];
    291 epoll_create1    Home => OwnState, Never, Once, Whole, [Val], sets [Epoll];
    292 dup3             Home => OwnState, Never, Once, Whole, [Fd, Val, Val], fds Replaces, sets [Descriptors];
    293 pipe2            Home => OwnState, Never, Once, Whole, [Out(Bytes(8)), Val], sets [Pipes];
    294 inotify_init1    Home => OwnState, Never, Once, Whole, [Val], sets [Notifiers];
    295 preadv           Home => OwnState, Never, Repeatable, ReadsAt(3), [Fd, IovOut(2), Val, Val, Val], sets [];
    296 pwritev          Home => OwnState, Never, Once, WritesAt(3), [Fd, IovIn(2), Val, Val, Val], sets [DeletedFiles];
    297 rt_tgsigqueueinfo Home => Signal(0), Never, Once, Whole, [Val, Val, Val, In(Bytes(128))], sets [PendingSignals];
    298 perf_event_open  ComesHome(ENOSYS), sets [OtherDescriptors];
    299 recvmmsg         Home => OwnState, UnlessRegularFile(Partial), Once, Whole,
            [Fd, MsgsOut(2), Val, Val, InOut(Bytes(16))], sets [OutsideChannels, UnixSockets, TcpSockets, OtherSockets];
}
