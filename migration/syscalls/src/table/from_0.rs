//! System calls 0 to 99. `table.rs` describes the columns; `vocabulary.rs`, `at_home.rs` and `timeouts.rs` define their
//! values.

use super::rows;

rows! {
      0 read             Home => OwnState, UnlessRegularFile(Eintr), Once, Reads, [Fd, Out(Arg(2)), Val],
            fds UsesFirst;
      1 write            Home => OwnState, UnlessRegularFile(Partial), Once, Writes, [Fd, In(Arg(2)), Val],
            fds UsesFirst;
      2 open             Home => File(InArg(1)), Never, Once, Whole, [Path, Val, Val], fds Opens;
      3 close            Home => OwnState, Never, Once, Whole, [Fd], fds Closes;
      4 stat             Home => Inspect(Follow), Never, Repeatable, Whole, [Path, Out(Bytes(144))];
      5 fstat            Home => OwnState, Never, Repeatable, Whole, [Fd, Out(Bytes(144))];
      6 lstat            Home => Inspect(NoFollow), Never, Repeatable, Whole, [Path, Out(Bytes(144))];
      7 poll             Home => OwnState, Fails(Resumes), Repeatable, Whole, [InOut(Items(1, 8)), Val, TimeoutMs],
            resumes WchanContains("poll"), fds Unchanged;
      8 lseek            Home => OwnState, Never, Once, Whole, [Fd, Val, Val], fds UsesFirst;
      9 mmap             Special(Mmap), [Val, Val, Val, Val, Fd, Val];
     10 mprotect         Local;
     11 munmap           Special(Munmap);
     12 brk              Local;
     13 rt_sigaction     Special(SigAction);
     14 rt_sigprocmask   Special(SigMask);
     15 rt_sigreturn     Special(SigReturn);
     16 ioctl            Special(Ioctl) => PerCommand, UnlessRegularFile(Untested), Once, Whole, [Fd, Val, ByCommand];
     17 pread64          Home => OwnState, Never, Repeatable, ReadsAt(3), [Fd, Out(Arg(2)), Val, Val], fds UsesFirst;
     18 pwrite64         Home => OwnState, Never, Once, WritesAt(3), [Fd, In(Arg(2)), Val, Val], fds UsesFirst;
     19 readv            Home => OwnState, UnlessRegularFile(Partial), Once, Reads, [Fd, IovOut(2), Val];
     20 writev           Home => OwnState, UnlessRegularFile(Partial), Once, Writes, [Fd, IovIn(2), Val],
            fds UsesFirst;
     21 access           Home => Inspect(Follow), Never, Repeatable, Whole, [Path, Val];
     22 pipe             Home => OwnState, Never, Once, Whole, [Out(Bytes(8))];
     23 select           Home => OwnState, Fails(Resumes), Repeatable, Whole,
            [Val, InOut(FdSetBits(0)), InOut(FdSetBits(0)), InOut(FdSetBits(0)), Timeout], fds Unchanged;
     24 sched_yield      Local;
     25 mremap           Special(Mremap);
     26 msync            Local;
     27 mincore          Local;
     28 madvise          Local;
     29 shmget           ComesHome(ENOSYS);
     30 shmat            ComesHome(ENOSYS);
     31 shmctl           ComesHome(ENOSYS);
     32 dup              Home => OwnState, Never, Once, Whole, [Fd], fds Duplicates;
     33 dup2             Home => OwnState, Never, Once, Whole, [Fd, Val], fds Replaces;
     34 pause            Special(SigSuspend) => OwnState, Fails(Resumes), Repeatable, Whole, [], fds Unchanged;
     35 nanosleep        Home => OwnState, Fails(Resumes), Repeatable, Whole,
            [In(Bytes(16)), TimeLeft], resumes OtherWchan, fds Unchanged;
     36 getitimer        Home => OwnState, Never, Repeatable, Whole, [Val, Out(Bytes(32))];
     37 alarm            Home => OwnState, Never, Once, Whole, [Val];
     38 setitimer        Home => OwnState, Never, Once, Whole, [Val, In(Bytes(32)), Out(Bytes(32))];
     39 getpid           Local;
     40 sendfile         Home => OwnState, Never, Once, Whole, [Fd, Fd, InOutEvenOnError(Bytes(8)), Val];
     41 socket           Home => Network, Never, Once, Whole, [Val, Val, Val];
     42 connect          Home => Anything, UnlessRegularFile(Partial), Once, Whole, [Fd, In(Items(2, 1)), Val];
     43 accept           Home => OwnState, UnlessRegularFile(Eintr), Once, Whole,
            [Fd, Out(PointedToBy(2)), InOut(Bytes(4))];
     44 sendto           Home => SocketPeer(4), UnlessRegularFile(Partial), Once, Sends,
            [Fd, In(Arg(2)), Val, Val, In(Items(5, 1)), Val], fds UsesFirst;
     45 recvfrom         Home => OwnState, UnlessRegularFile(Partial), Once, Receives,
            [Fd, Out(Arg(2)), Val, Val, Out(PointedToBy(5)), InOut(Bytes(4))], fds UsesFirst;
     46 sendmsg          Home => SocketPeer(1), UnlessRegularFile(Partial), Once, Sends, [Fd, MsgIn, Val];
     47 recvmsg          Home => OwnState, UnlessRegularFile(Partial), Once, Whole, [Fd, MsgOut, Val];
     48 shutdown         Home => OwnState, Never, Once, Whole, [Fd, Val];
     49 bind             Home => Anything, Never, Once, Whole, [Fd, In(Items(2, 1)), Val];
     50 listen           Home => Anything, Never, Once, Whole, [Fd, Val];
     51 getsockname      Home => OwnState, Never, Repeatable, Whole, [Fd, Out(PointedToBy(2)), InOut(Bytes(4))];
     52 getpeername      Home => OwnState, Never, Repeatable, Whole, [Fd, Out(PointedToBy(2)), InOut(Bytes(4))];
     53 socketpair       Home => OwnState, Never, Once, Whole, [Val, Val, Val, InOutEvenOnError(Bytes(8))];
     54 setsockopt       Home => PerOption, Never, Once, Whole, [Fd, Val, Val, In(AtMostArg(4)), Val];
     55 getsockopt       Home => PerOption, Never, Once, Whole, [Fd, Val, Val, InOut(PointedToBy(4)), InOut(Bytes(4))];
     56 clone            Special(Clone(InFirstArg));
     57 fork             Special(Clone(Fixed(0)));
     58 vfork            Special(Clone(Fixed(CLONE_VM | CLONE_VFORK)));
     59 execve           Special(Exec) => Anything, Never, Once, Whole, [Path, Strings, Strings];
     60 exit             Special(Exit) => OwnState, Never, Once, Whole, [Val];
     61 wait4            Home => OwnState, Restarts(Resumes), Once, Whole,
            [Val, InOut(Bytes(4)), Val, InOut(Bytes(144))], fds Unchanged;
     62 kill             Home => Signal(0), Never, Once, Whole, [Val, Val];
     63 uname            Home => OwnState, Never, Repeatable, Whole, [Out(Bytes(390))], fds Unchanged;
     64 semget           Home => Anything, Never, Once, Whole, [Val, Val, Val];
     65 semop            Home => Anything, Fails(Partial), Once, Whole, [Val, In(Items(2, 6)), Val];
     66 semctl           Special(Semctl) => PerCommand, Never, Once, Whole, [Val, Val, Val, ByCommand];
     67 shmdt            ComesHome(ENOSYS);
     68 msgget           Home => Anything, Never, Once, Whole, [Val, Val];
     69 msgsnd           Home => Anything, Fails(Untested), Once, Whole, [Val, In(MsgBuf(2)), Val, Val];
     70 msgrcv           Home => Anything, Fails(Untested), Once, Whole, [Val, Out(MsgBuf(2)), Val, Val, Val];
     71 msgctl           Special(Msgctl) => PerCommand, Never, Once, Whole, [Val, Val, ByCommand];
     72 fcntl            Special(Fcntl) => PerCommand, Restarts(Untested), Once, Whole, [Fd, Val, ByCommand];
     73 flock            Home => OwnState, Restarts(Resumes), Once, Whole, [Fd, Val];
     74 fsync            Home => OwnState, Never, Once, Whole, [Fd], fds UsesFirst;
     75 fdatasync        Home => OwnState, Never, Once, Whole, [Fd], fds UsesFirst;
     76 truncate         Home => Change(Follow), Never, Once, Whole, [Path, Val];
     77 ftruncate        Home => OwnState, Never, Once, Whole, [Fd, Val], fds UsesFirst;
     78 getdents         Home => OwnState, Never, Once, Whole, [Fd, Out(Items(2, 1)), Val];
     79 getcwd           Home => OwnState, Never, Repeatable, Whole, [Out(Arg(1)), Val];
     80 chdir            Home => Inspect(Follow), Never, Once, Whole, [Path];
     81 fchdir           Home => OwnState, Never, Once, Whole, [Fd];
     82 rename           Home => Rename, Never, Once, Whole, [Path, Path], fds Unchanged;
     83 mkdir            Home => Change(NoFollow), Never, Once, Whole, [Path, Val], fds Unchanged;
     84 rmdir            Home => Change(NoFollow), Never, Once, Whole, [Path], fds Unchanged;
     85 creat            Home => File(Creat), Never, Once, Whole, [Path, Val];
     86 link             Home => Anything, Never, Once, Whole, [Path, Path];
     87 unlink           Home => Change(NoFollow), Never, Once, Whole, [Path], fds Unchanged;
     88 symlink          Home => Anything, Never, Once, Whole, [Path, Path];
     89 readlink         Home => Inspect(NoFollow), Never, Repeatable, Whole, [Path, Out(Items(2, 1)), Val];
     90 chmod            Home => Anything, Never, Once, Whole, [Path, Val], fds Unchanged;
     91 fchmod           Home => Anything, Never, Once, Whole, [Fd, Val];
     92 chown            Home => Anything, Never, Once, Whole, [Path, Val, Val];
     93 fchown           Home => Anything, Never, Once, Whole, [Fd, Val, Val];
     94 lchown           Home => Anything, Never, Once, Whole, [Path, Val, Val];
     95 umask            Home => OwnState, Never, Once, Whole, [Val];
     96 gettimeofday     Local;
     97 getrlimit        Home => OwnState, Never, Repeatable, Whole, [Val, Out(Bytes(16))];
     98 getrusage        Special(Rusage) => OwnState, Never, Repeatable, Whole, [Val, Out(Bytes(144))];
     99 sysinfo          Home => OwnState, Never, Repeatable, Whole, [Out(Bytes(112))], fds Unchanged;
}
