//! System calls 0 to 99. `table.rs` describes the columns; `vocabulary.rs`, `at_home.rs` and `timeouts.rs` define their
//! values.

use super::rows;

rows! {
      0 read             Home => OwnState, UnlessRegularFile(Eintr), Once, Reads, [Fd, Out(Arg(2)), Val],
            fds UsesFirst, sets [OpenFiles, Pipes, UnixSockets, TcpSockets, Terminals, EventDescriptors, Notifiers];
      1 write            Home => OwnState, UnlessRegularFile(Partial), Once, Writes, [Fd, In(Arg(2)), Val],
            fds UsesFirst,
            sets [OpenFiles, Pipes, UnixSockets, TcpSockets, Terminals, EventDescriptors, DeletedFiles, ProcSettings,
                  SecurityLabel];
      2 open             Home => File(InArg(1)), Never, Once, Whole, [Path, Val, Val], fds Opens,
            sets [OpenFiles, DeletedFiles, ProcFiles, OwnMemoryFile, Pipes, Terminals, Devices, OtherDescriptors];
      3 close            Home => OwnState, Never, Once, Whole, [Fd], fds Closes, sets [Descriptors, FileLocks];
      4 stat             Home => Inspect(Follow), Never, Repeatable, Whole, [Path, Out(Bytes(144))], sets [];
      5 fstat            Home => OwnState, Never, Repeatable, Whole, [Fd, Out(Bytes(144))], sets [];
      6 lstat            Home => Inspect(NoFollow), Never, Repeatable, Whole, [Path, Out(Bytes(144))], sets [];
      7 poll             Home => OwnState, Fails(Resumes), Repeatable, Whole, [InOut(Items(1, 8)), Val, TimeoutMs],
            resumes WchanContains("poll"), fds Unchanged, sets [];
      8 lseek            Home => OwnState, Never, Once, Whole, [Fd, Val, Val], fds UsesFirst, sets [OpenFiles];
      9 mmap             Special(Mmap), [Val, Val, Val, Val, Fd, Val],
            sets [PrivateMemory, MappedFiles, WritableMappings, SharedMemory, HugePagePool, DroppableMemory];
     10 mprotect         Local, sets [PrivateMemory, WritableMappings];
     11 munmap           Special(Munmap), sets [PrivateMemory, MappedFiles];
     12 brk              Local, sets [PrivateMemory];
     13 rt_sigaction     Special(SigAction), sets [SignalActions];
     14 rt_sigprocmask   Special(SigMask), sets [SignalMasks];
     15 rt_sigreturn     Special(SigReturn), sets [SignalMasks];
     16 ioctl            Special(Ioctl) => PerCommand, UnlessRegularFile(Untested), Once, Whole, [Fd, Val, ByCommand],
            sets [Terminals, Devices, Userfaultfd, OtherDescriptors];
     17 pread64          Home => OwnState, Never, Repeatable, ReadsAt(3), [Fd, Out(Arg(2)), Val, Val], fds UsesFirst,
            sets [];
     18 pwrite64         Home => OwnState, Never, Once, WritesAt(3), [Fd, In(Arg(2)), Val, Val], fds UsesFirst,
            sets [DeletedFiles];
     19 readv            Home => OwnState, UnlessRegularFile(Partial), Once, Reads, [Fd, IovOut(2), Val],
            sets [OpenFiles, Pipes, UnixSockets, TcpSockets, Terminals, EventDescriptors, Notifiers];
     20 writev           Home => OwnState, UnlessRegularFile(Partial), Once, Writes, [Fd, IovIn(2), Val],
            fds UsesFirst, sets [OpenFiles, Pipes, UnixSockets, TcpSockets, Terminals, EventDescriptors, DeletedFiles];
     21 access           Home => Inspect(Follow), Never, Repeatable, Whole, [Path, Val], sets [];
     22 pipe             Home => OwnState, Never, Once, Whole, [Out(Bytes(8))], sets [Pipes];
     23 select           Home => OwnState, Fails(Resumes), Repeatable, Whole,
            [Val, InOut(FdSetBits(0)), InOut(FdSetBits(0)), InOut(FdSetBits(0)), Timeout], fds Unchanged, sets [];
     24 sched_yield      Local, sets [];
     25 mremap           Special(Mremap), sets [PrivateMemory, MappedFiles];
     26 msync            Local, sets [];
     27 mincore          Local, sets [];
     28 madvise          Local, sets [MemoryAdvice, GuardPages];
     29 shmget           ComesHome(ENOSYS), sets [];
     30 shmat            ComesHome(ENOSYS), sets [Segments];
     31 shmctl           ComesHome(ENOSYS), sets [RemovedSegments];
     32 dup              Home => OwnState, Never, Once, Whole, [Fd], fds Duplicates, sets [Descriptors];
     33 dup2             Home => OwnState, Never, Once, Whole, [Fd, Val], fds Replaces, sets [Descriptors];
     34 pause            Special(SigSuspend) => OwnState, Fails(Resumes), Repeatable, Whole, [], fds Unchanged, sets [];
     35 nanosleep        Home => OwnState, Fails(Resumes), Repeatable, Whole,
            [In(Bytes(16)), TimeLeft], resumes OtherWchan, fds Unchanged, sets [];
     36 getitimer        Home => OwnState, Never, Repeatable, Whole, [Val, Out(Bytes(32))], sets [];
     37 alarm            Home => OwnState, Never, Once, Whole, [Val], sets [Timers];
     38 setitimer        Home => OwnState, Never, Once, Whole, [Val, In(Bytes(32)), Out(Bytes(32))],
            sets [Timers, CpuTimers];
     39 getpid           Local, sets [];
     40 sendfile         Home => OwnState, Never, Once, Whole, [Fd, Fd, InOutEvenOnError(Bytes(8)), Val],
            sets [OpenFiles, DeletedFiles, Pipes];
     41 socket           Home => Network, Never, Once, Whole, [Val, Val, Val],
            sets [UnixSockets, TcpSockets, OtherSockets];
     42 connect          Home => Anything, UnlessRegularFile(Partial), Once, Whole, [Fd, In(Items(2, 1)), Val],
            sets [OutsideChannels, UnixSockets, TcpSockets, OtherSockets];
     43 accept           Home => OwnState, UnlessRegularFile(Eintr), Once, Whole,
            [Fd, Out(PointedToBy(2)), InOut(Bytes(4))], sets [OutsideChannels, UnixSockets, TcpSockets, OtherSockets];
     44 sendto           Home => SocketPeer(4), UnlessRegularFile(Partial), Once, Sends,
            [Fd, In(Arg(2)), Val, Val, In(Items(5, 1)), Val], fds UsesFirst,
            sets [UnixSockets, TcpSockets, OtherSockets];
     45 recvfrom         Home => OwnState, UnlessRegularFile(Partial), Once, Receives,
            [Fd, Out(Arg(2)), Val, Val, Out(PointedToBy(5)), InOut(Bytes(4))], fds UsesFirst,
            sets [UnixSockets, TcpSockets, OtherSockets];
     46 sendmsg          Home => SocketPeer(1), UnlessRegularFile(Partial), Once, Sends, [Fd, MsgIn, Val],
            sets [UnixSockets, TcpSockets, OtherSockets, PassedDescriptors];
     47 recvmsg          Home => OwnState, UnlessRegularFile(Partial), Once, Whole, [Fd, MsgOut, Val],
            sets [OutsideChannels, UnixSockets, TcpSockets, OtherSockets];
     48 shutdown         Home => OwnState, Never, Once, Whole, [Fd, Val], sets [UnixSockets, TcpSockets, OtherSockets];
     49 bind             Home => Anything, Never, Once, Whole, [Fd, In(Items(2, 1)), Val],
            sets [UnixSockets, TcpSockets, OtherSockets];
     50 listen           Home => Anything, Never, Once, Whole, [Fd, Val], sets [UnixSockets, TcpSockets, OtherSockets];
     51 getsockname      Home => OwnState, Never, Repeatable, Whole, [Fd, Out(PointedToBy(2)), InOut(Bytes(4))],
            sets [];
     52 getpeername      Home => OwnState, Never, Repeatable, Whole, [Fd, Out(PointedToBy(2)), InOut(Bytes(4))],
            sets [];
     53 socketpair       Home => OwnState, Never, Once, Whole, [Val, Val, Val, InOutEvenOnError(Bytes(8))],
            sets [UnixSockets];
     54 setsockopt       Home => PerOption, Never, Once, Whole, [Fd, Val, Val, In(AtMostArg(4)), Val],
            sets [UnixSockets, TcpSockets, OtherSockets];
     55 getsockopt       Home => PerOption, Never, Once, Whole, [Fd, Val, Val, InOut(PointedToBy(4)), InOut(Bytes(4))],
            sets [];
     56 clone            Special(Clone(InFirstArg)),
            sets [Threads, Children, SharedAddressSpace, UnsharedThreads, Namespaces, ChildNamespaces, Notifiers];
     57 fork             Special(Clone(Fixed(0))), sets [Children];
     58 vfork            Special(Clone(Fixed(CLONE_VM | CLONE_VFORK))), sets [Children, SharedAddressSpace];
     59 execve           Special(Exec) => Anything, Never, Once, Whole, [Path, Strings, Strings],
            sets [Executable, PrivateMemory, MemoryFields, MixedIds, SecurityLabel];
     60 exit             Special(Exit) => OwnState, Never, Once, Whole, [Val], sets [Threads];
     61 wait4            Home => OwnState, Restarts(Resumes), Once, Whole,
            [Val, InOut(Bytes(4)), Val, InOut(Bytes(144))], fds Unchanged, sets [Children];
     62 kill             Home => Signal(0), Never, Once, Whole, [Val, Val], sets [PendingSignals];
     63 uname            Home => OwnState, Never, Repeatable, Whole, [Out(Bytes(390))], fds Unchanged, sets [];
     64 semget           Home => Anything, Never, Once, Whole, [Val, Val, Val], sets [];
     65 semop            Home => Anything, Fails(Partial), Once, Whole, [Val, In(Items(2, 6)), Val],
            sets [SemaphoreUndo];
     66 semctl           Special(Semctl) => PerCommand, Never, Once, Whole, [Val, Val, Val, ByCommand], sets [];
     67 shmdt            ComesHome(ENOSYS), sets [Segments];
     68 msgget           Home => Anything, Never, Once, Whole, [Val, Val], sets [];
     69 msgsnd           Home => Anything, Fails(Untested), Once, Whole, [Val, In(MsgBuf(2)), Val, Val], sets [];
     70 msgrcv           Home => Anything, Fails(Untested), Once, Whole, [Val, Out(MsgBuf(2)), Val, Val, Val], sets [];
     71 msgctl           Special(Msgctl) => PerCommand, Never, Once, Whole, [Val, Val, ByCommand], sets [];
     72 fcntl            Special(Fcntl) => PerCommand, Restarts(Untested), Once, Whole, [Fd, Val, ByCommand], sets [];
     73 flock            Home => OwnState, Restarts(Resumes), Once, Whole, [Fd, Val], sets [FileLocks];
     74 fsync            Home => OwnState, Never, Once, Whole, [Fd], fds UsesFirst, sets [];
     75 fdatasync        Home => OwnState, Never, Once, Whole, [Fd], fds UsesFirst, sets [];
     76 truncate         Home => Change(Follow), Never, Once, Whole, [Path, Val], sets [];
     77 ftruncate        Home => OwnState, Never, Once, Whole, [Fd, Val], fds UsesFirst, sets [DeletedFiles];
     78 getdents         Home => OwnState, Never, Once, Whole, [Fd, Out(Items(2, 1)), Val], sets [OpenFiles];
     79 getcwd           Home => OwnState, Never, Repeatable, Whole, [Out(Arg(1)), Val], sets [];
     80 chdir            Home => Inspect(Follow), Never, Once, Whole, [Path], sets [WorkingDirectory];
     81 fchdir           Home => OwnState, Never, Once, Whole, [Fd], sets [WorkingDirectory];
     82 rename           Home => Rename, Never, Once, Whole, [Path, Path], fds Unchanged, sets [DeletedFiles];
     83 mkdir            Home => Change(NoFollow), Never, Once, Whole, [Path, Val], fds Unchanged, sets [];
     84 rmdir            Home => Change(NoFollow), Never, Once, Whole, [Path], fds Unchanged, sets [];
     85 creat            Home => File(Creat), Never, Once, Whole, [Path, Val], sets [OpenFiles];
     86 link             Home => Anything, Never, Once, Whole, [Path, Path], sets [];
     87 unlink           Home => Change(NoFollow), Never, Once, Whole, [Path], fds Unchanged, sets [DeletedFiles];
     88 symlink          Home => Anything, Never, Once, Whole, [Path, Path], sets [];
     89 readlink         Home => Inspect(NoFollow), Never, Repeatable, Whole, [Path, Out(Items(2, 1)), Val], sets [];
     90 chmod            Home => Anything, Never, Once, Whole, [Path, Val], fds Unchanged, sets [];
     91 fchmod           Home => Anything, Never, Once, Whole, [Fd, Val], sets [DeletedFiles];
     92 chown            Home => Anything, Never, Once, Whole, [Path, Val, Val], sets [];
     93 fchown           Home => Anything, Never, Once, Whole, [Fd, Val, Val], sets [];
     94 lchown           Home => Anything, Never, Once, Whole, [Path, Val, Val], sets [];
     95 umask            Home => OwnState, Never, Once, Whole, [Val], sets [WorkingDirectory];
     96 gettimeofday     Local, sets [];
     97 getrlimit        Home => OwnState, Never, Repeatable, Whole, [Val, Out(Bytes(16))], sets [];
     98 getrusage        Special(Rusage) => OwnState, Never, Repeatable, Whole, [Val, Out(Bytes(144))], sets [];
     99 sysinfo          Home => OwnState, Never, Repeatable, Whole, [Out(Bytes(112))], fds Unchanged, sets [];
}
