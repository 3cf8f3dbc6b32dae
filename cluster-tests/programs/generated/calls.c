/* The system calls that a generated program makes with random arguments. Calls that could affect anything outside the program
 * are excluded.
 *
 * Each letter stands for one argument; arguments.c defines the letters.
 */
#include "play.h"

#include <sys/syscall.h>

#ifndef SYS_cachestat
#define SYS_cachestat 451
#endif
#ifndef SYS_fchmodat2
#define SYS_fchmodat2 452
#endif

#define C(call, ...) {.name = #call, .nr = SYS_##call, .waits = 0, .arguments = __VA_ARGS__},
/* The call may block forever. */
#define W(call, ...) {.name = #call, .nr = SYS_##call, .waits = 1, .arguments = __VA_ARGS__},

const struct call_kind call_kinds[] = {
    W(read, "r>l") W(write, "r<l") W(open, "pOm") C(close, "f") C(stat, "p>", STAT, 1) C(fstat, "r>", STAT, 1)
    C(lstat, "p>", STAT, 1) W(poll, "Pnj") C(lseek, "roi") C(rt_sigprocmask, "iS>z") W(ioctl, "fIx")
    C(pread64, "r>lo") C(pwrite64, "r<lo") W(readv, "rvc") W(writev, "rwc") C(access, "pi") C(pipe, ">")
    W(select, "nFFFt", SPAN, 4) C(sched_yield, "") C(dup, "f") C(dup2, "fi") W(nanosleep, "t>", SPAN, 1)
    C(getitimer, "i>") W(sendfile, "rrql") C(socket, "Yyi") W(connect, "saL") W(accept, "sAR") W(sendto, "s<lbaL")
    W(recvfrom, "s>lbAR") W(sendmsg, "sMb") W(recvmsg, "sNb") C(shutdown, "si") C(bind, "saL") C(listen, "si")
    C(getsockname, "sAR") C(getpeername, "sAR") C(socketpair, "Yyi>") C(setsockopt, "sVUxL") C(getsockopt, "sVU>R")
    W(wait4, "k>b>") C(uname, ">") W(fcntl, "fCx") W(flock, "6i") C(fsync, "r") C(fdatasync, "r") C(truncate, "po")
    C(ftruncate, "ro") C(getdents, "2>l", DENTS, 1) C(getcwd, ">l") C(chdir, "p") C(fchdir, "2") C(rename, "pp")
    C(mkdir, "pm") C(rmdir, "p") W(creat, "pm") C(link, "pp") C(unlink, "p") C(symlink, "pp") C(readlink, "p>l")
    C(chmod, "pm") C(fchmod, "rm") C(chown, "puu") C(fchown, "ruu") C(lchown, "puu") C(umask, "m") C(getrlimit, "i>")
    C(sysinfo, ">", SYSINFO, 0) C(getuid, "") C(getgid, "") C(geteuid, "") C(getegid, "") C(getppid, "", PROCESS,
    0) C(getpid, "", PROCESS, 0)
    C(gettid, "", PROCESS, 0) C(getpgrp, "", PROCESS, 0) C(setpgid, "kk") C(setsid, "", PROCESS, 0) C(setuid,
    "u") C(setgid, "u") C(setreuid, "uu")
    C(setregid, "uu") C(getgroups, "i>") C(setgroups, "i<") C(setresuid, "uuu") C(getresuid, ">>>") C(setresgid, "uuu")
    C(getresgid, ">>>") C(getpgid, "k", PROCESS, 0) C(setfsuid, "u") C(setfsgid, "u") C(getsid, "k", PROCESS,
    0) C(capget, "H>")
    C(rt_sigpending, ">z") W(rt_sigtimedwait, "S>tz") C(rt_sigqueueinfo, "kgQ") C(utime, "p<") C(mknod, "pmi")
    C(personality, "e") C(statfs, "p>", STATFS, 1) C(fstatfs, "r>", STATFS, 1) C(getpriority, "ik")
    C(sched_get_priority_max, "i") C(sched_get_priority_min, "i") C(sched_getparam, "k>") C(sched_getscheduler, "k")
    C(sched_rr_get_interval, "k>", SPAN, 1) C(prctl, "Dxiii") C(readahead, "rol") C(setxattr, "pX<lb") C(lsetxattr,
    "pX<lb")
    C(fsetxattr, "rX<lb") C(getxattr, "pX>l") C(lgetxattr, "pX>l") C(fgetxattr, "rX>l") C(listxattr, "p>l")
    C(llistxattr, "p>l") C(flistxattr, "r>l") C(removexattr, "pX") C(lremovexattr, "pX") C(fremovexattr, "rX")
    C(tkill, "Kg") W(futex, "#hit#i") C(epoll_create, "i") C(getdents64, "2>l", DENTS64, 1) C(fadvise64, "roli")
    C(timer_create, "iG>") C(timer_settime, "iiT>", SPANS, 3) C(timer_gettime, "i>", SPANS, 1)
    C(timer_getoverrun, "i") C(timer_delete, "i") C(clock_gettime, "i>", SPAN, 1) C(clock_getres, "i>")
    W(clock_nanosleep, "iit>", SPAN, 3) W(epoll_wait, "1>nj") C(epoll_ctl, "1ifE") C(tgkill, "kKg") C(utimes, "pt")
    W(mq_open, "XOmx") C(mq_unlink, "X") W(mq_timedsend, "f<lit") W(mq_timedreceive, "f>l>t") C(mq_getsetattr, "fx>")
    W(waitid, "ik>b>") C(ioprio_get, "ik") C(inotify_init, "") C(inotify_add_watch, "4pb") C(inotify_rm_watch, "4i")
    W(openat, "dpOm") C(mkdirat, "dpm") C(mknodat, "dpmi") C(fchownat, "dpuub") C(futimesat, "dpt")
    C(newfstatat, "dp>B", STAT, 2) C(unlinkat, "dpB") C(renameat, "dpdp") C(linkat, "dpdpB") C(symlinkat, "pdp")
    C(readlinkat, "dp>l") C(fchmodat, "dpm") C(faccessat, "dpi") W(pselect6, "nFFFtZ", SPAN, 4) W(ppoll, "PntSz", SPAN,
    2)
    W(splice, "rqrqlb") W(tee, "rrlb") C(sync_file_range, "roob") C(utimensat, "dptB") W(epoll_pwait, "1>njSz")
    C(signalfd, "fSz") C(timerfd_create, "ib") C(eventfd, "i") C(fallocate, "rboo") C(timerfd_settime, "3iT>", SPANS, 3)
    C(timerfd_gettime, "3>", SPANS, 1) W(accept4, "sARb") C(signalfd4, "fSzb") C(eventfd2, "ib") C(epoll_create1, "b")
    C(dup3, "fib") C(pipe2, ">b") C(inotify_init1, "b") C(preadv, "rvcoi") C(pwritev, "rwcoi")
    C(rt_tgsigqueueinfo, "kKgQ") W(recvmmsg, "sNnbt", SPAN, 4) W(sendmmsg, "sMnb") C(prlimit64, "ki0>") C(kcmp,
    "kkiff", ORDER, 0)
    C(sched_getattr, "k>li") C(renameat2, "dpdpb") C(getrandom, ">lb", WHOLE, 0) C(memfd_create, "Xb")
    C(copy_file_range, "rqrqli") C(membarrier, "ii") W(preadv2, "rvcoib") W(pwritev2, "rwcoib")
    C(statx, "dpBi>", STATX, 4) C(pidfd_send_signal, "5g0i") C(pidfd_open, "kb") W(openat2, "dpWl") C(faccessat2,
    "dpiB")
    C(pidfd_getfd, "5fi") W(epoll_pwait2, "1>ntSz") C(cachestat, "rq>i") C(fchmodat2, "dpmB")
    C(msgctl, "ii>") C(sched_setaffinity, "kl<") C(mlock, "<l") C(munlock, "<l")
    C(getrusage, "i>", WHOLE, 1) C(sigaltstack, "0>") C(syslog, "i>l") C(ioprio_set, "iki") C(alarm, "0")
};
const unsigned call_kinds_count = sizeof call_kinds / sizeof *call_kinds;
