//! System calls 200 to 299. `table.rs` describes the columns; `vocabulary.rs`, `at_home.rs` and `timeouts.rs` define
//! their values.

use super::rows;

rows! {
    200 tkill            Home => Signal(0), Never, Once, Whole, [Val, Val];
    201 time             Local;
    202 futex            Local, resumes MayReturnEarly("futex", 1, 0x7f);
    203 sched_setaffinity Home => Process(0), Never, Once, Whole, [Val, Val, In(CpuSet(1))];
    204 sched_getaffinity Home => Process(0), Never, Repeatable, Whole, [Val, Val, Out(Arg(1))];
    205 set_thread_area  Refuse(ENOSYS);
    206 io_setup         ComesHome(ENOSYS);
    207 io_destroy       ComesHome(ENOSYS);
    208 io_getevents     ComesHome(ENOSYS);
    209 io_submit        ComesHome(ENOSYS);
    210 io_cancel        ComesHome(ENOSYS);
    211 get_thread_area  Refuse(ENOSYS);
    212 lookup_dcookie   ComesHome(ENOSYS);
    213 epoll_create     Home => OwnState, Never, Once, Whole, [Val];
    214 epoll_ctl_old    Refuse(ENOSYS);
    215 epoll_wait_old   Refuse(ENOSYS);
    216 remap_file_pages ComesHome(ENOSYS);
    217 getdents64       Home => OwnState, Never, Once, Whole, [Fd, Out(Items(2, 1)), Val], fds UsesFirst;
    218 set_tid_address  Local;
    219 restart_syscall  Local;
    220 semtimedop       Home => Anything, Fails(Partial), Once, Whole, [Val, In(Items(2, 6)), Val, In(Bytes(16))];
    221 fadvise64        Home => OwnState, Never, Once, Whole, [Fd, Val, Val, Val], fds Unchanged;
    222 timer_create     Home => OwnState, Never, Once, Whole, [Val, In(Bytes(64)), InOutEvenOnError(Bytes(4))];
    223 timer_settime    Home => OwnState, Never, Once, Whole, [Val, Val, In(Bytes(32)), Out(Bytes(32))];
    224 timer_gettime    Home => OwnState, Never, Repeatable, Whole, [Val, Out(Bytes(32))];
    225 timer_getoverrun Home => OwnState, Never, Repeatable, Whole, [Val];
    226 timer_delete     Home => OwnState, Never, Once, Whole, [Val];
    227 clock_settime    Home => Anything, Never, Once, Whole, [Val, In(Bytes(16))];
    228 clock_gettime    Special(Clock);
    229 clock_getres     Local;
    230 clock_nanosleep  Special(Sleep) => OwnState, Fails(Resumes), Repeatable, Whole,
            [Val, Val, In(Bytes(16)), TimeLeft], resumes OtherWchan, fds Unchanged;
    231 exit_group       Special(ExitGroup) => OwnState, Never, Once, Whole, [Val];
    232 epoll_wait       Home => OwnState, Fails(Eintr), Once, Whole, [Fd, Out(Items(2, 12)), Val, TimeoutMs],
            fds Unchanged;
    233 epoll_ctl        Home => OwnState, Never, Once, Whole, [Fd, Val, Fd, In(BytesUnlessArgIs(12, 1, 2))];
    234 tgkill           Home => Signal(0), Never, Once, Whole, [Val, Val, Val];
    235 utimes           Home => Anything, Never, Once, Whole, [Path, In(Bytes(32))];
    236 vserver          Refuse(ENOSYS);
    237 mbind            Special(MemPolicy);
    238 set_mempolicy    Home => OwnState, Never, Once, Whole, [Val, In(FdSetBits(2)), Val];
    239 get_mempolicy    Home => OwnState, Never, Repeatable, Whole, [Out(Bytes(4)), Out(FdSetBits(2)), Val, Val, Val];
    240 mq_open          Home => Anything, Never, Once, Whole, [Text, Val, Val, In(Bytes(64))];
    241 mq_unlink        Home => Anything, Never, Once, Whole, [Text];
    242 mq_timedsend     Home => OwnState, UnlessRegularFile(Untested), Once, Whole,
            [Fd, In(Arg(2)), Val, Val, In(Bytes(16))];
    243 mq_timedreceive  Home => OwnState, UnlessRegularFile(Untested), Once, Whole,
            [Fd, Out(Arg(2)), Val, Out(Bytes(4)), In(Bytes(16))];
    244 mq_notify        Home => OwnState, Never, Once, Whole, [Fd, In(Bytes(64))];
    245 mq_getsetattr    Home => OwnState, Never, Once, Whole, [Fd, In(Bytes(64)), Out(Bytes(64))];
    246 kexec_load       ComesHome(EPERM);
    247 waitid           Home => OwnState, Restarts(Resumes), Once, Whole,
            [Val, Val, InOutEvenOnError(Bytes(28)), Val, InOut(Bytes(144))], fds Unchanged;
    248 add_key          Home => Anything, Never, Once, Whole, [Text, Text, In(Arg(3)), Val, Val];
    249 request_key      Home => Anything, Never, Once, Whole, [Text, Text, Text, Val];
    250 keyctl           ComesHome(ENOSYS);
    251 ioprio_set       Home => Anything, Never, Once, Whole, [Val, Val, Val];
    252 ioprio_get       Home => OwnState, Never, Repeatable, Whole, [Val, Val];
    253 inotify_init     Home => OwnState, Never, Once, Whole, [];
    254 inotify_add_watch Home => Anything, Never, Once, Whole, [Fd, Path, Val];
    255 inotify_rm_watch Home => OwnState, Never, Once, Whole, [Fd, Val];
    256 migrate_pages    ComesHome(ENOSYS);
    257 openat           Home => File(InArg(2)), Never, Once, Whole, [Fd, Path, Val, Val], fds Opens;
    258 mkdirat          Home => Change(NoFollow), Never, Once, Whole, [Fd, Path, Val];
    259 mknodat          Home => Anything, Never, Once, Whole, [Fd, Path, Val, Val];
    260 fchownat         Home => Anything, Never, Once, Whole, [Fd, Path, Val, Val, Val];
    261 futimesat        Home => Anything, Never, Once, Whole, [Fd, Path, In(Bytes(32))];
    262 newfstatat       Home => Inspect(ByFlag(3)), Never, Repeatable, Whole, [Fd, Path, Out(Bytes(144)), Val];
    263 unlinkat         Home => Change(NoFollow), Never, Once, Whole, [Fd, Path, Val], fds Unchanged;
    264 renameat         Home => Rename, Never, Once, Whole, [Fd, Path, Fd, Path];
    265 linkat           Home => Anything, Never, Once, Whole, [Fd, Path, Fd, Path, Val];
    266 symlinkat        Home => Anything, Never, Once, Whole, [Path, Fd, Path];
    267 readlinkat       Home => Inspect(NoFollow), Never, Repeatable, Whole, [Fd, Path, Out(Items(3, 1)), Val];
    268 fchmodat         Home => Anything, Never, Once, Whole, [Fd, Path, Val];
    269 faccessat        Home => Inspect(Follow), Never, Repeatable, Whole, [Fd, Path, Val];
    270 pselect6         Home => OwnState, Fails(Resumes), Repeatable, Whole,
            [Val, InOut(FdSetBits(0)), InOut(FdSetBits(0)), InOut(FdSetBits(0)), Timeout, SigsetPair], fds Unchanged;
    271 ppoll            Home => OwnState, Fails(Resumes), Repeatable, Whole,
            [InOut(Items(1, 8)), Val, Timeout, SignalMask, Val], fds Unchanged;
    272 unshare          ComesHome(EPERM);
    273 set_robust_list  Local;
    274 get_robust_list  Local;
    275 splice           Home => OwnState, UnlessRegularFile(Untested), Once, Whole,
            [Fd, InOut(Bytes(8)), Fd, InOut(Bytes(8)), Val, Val];
    276 tee              Home => OwnState, UnlessRegularFile(Untested), Once, Whole, [Fd, Fd, Val, Val];
    277 sync_file_range  Home => OwnState, Never, Once, Whole, [Fd, Val, Val, Val];
    278 vmsplice         ComesHome(ENOSYS);
    279 move_pages       ComesHome(ENOSYS);
    280 utimensat        Home => Anything, Never, Once, Whole, [Fd, Path, In(Bytes(32)), Val];
    281 epoll_pwait      Home => OwnState, Fails(Eintr), Once, Whole,
            [Fd, Out(Items(2, 12)), Val, TimeoutMs, SignalMask, Val], fds Unchanged;
    282 signalfd         Home => OwnState, Never, Once, Whole, [Fd, In(Bytes(8)), Val];
    283 timerfd_create   Home => OwnState, Never, Once, Whole, [Val, Val];
    284 eventfd          Home => OwnState, Never, Once, Whole, [Val];
    285 fallocate        Home => OwnState, Never, Once, Whole, [Fd, Val, Val, Val];
    286 timerfd_settime  Home => OwnState, Never, Once, Whole, [Fd, Val, In(Bytes(32)), Out(Bytes(32))];
    287 timerfd_gettime  Home => OwnState, Never, Repeatable, Whole, [Fd, Out(Bytes(32))];
    288 accept4          Home => OwnState, UnlessRegularFile(Eintr), Once, Whole,
            [Fd, Out(PointedToBy(2)), InOut(Bytes(4)), Val];
    289 signalfd4        Home => OwnState, Never, Once, Whole, [Fd, In(Bytes(8)), Val, Val];
    290 eventfd2         Home => OwnState, Never, Once, Whole, [Val, Val];
    291 epoll_create1    Home => OwnState, Never, Once, Whole, [Val];
    292 dup3             Home => OwnState, Never, Once, Whole, [Fd, Val, Val], fds Replaces;
    293 pipe2            Home => OwnState, Never, Once, Whole, [Out(Bytes(8)), Val];
    294 inotify_init1    Home => OwnState, Never, Once, Whole, [Val];
    295 preadv           Home => OwnState, Never, Repeatable, ReadsAt(3), [Fd, IovOut(2), Val, Val, Val];
    296 pwritev          Home => OwnState, Never, Once, WritesAt(3), [Fd, IovIn(2), Val, Val, Val];
    297 rt_tgsigqueueinfo Home => Signal(0), Never, Once, Whole, [Val, Val, Val, In(Bytes(128))];
    298 perf_event_open  ComesHome(ENOSYS);
    299 recvmmsg         Home => OwnState, UnlessRegularFile(Partial), Once, Whole,
            [Fd, MsgsOut(2), Val, Val, InOut(Bytes(16))];
}
