/* Arguments that are numbers: descriptors, flags, lengths, commands. */
#define _GNU_SOURCE
#include "play.h"

#include <fcntl.h>
#include <linux/futex.h>
#include <netinet/in.h>
#include <netinet/tcp.h>
#include <signal.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

static __thread long option;

/* Returns a descriptor, usually a suitable one. world.c opens them in this order. */
long descriptor(char letter)
{
    if (chance(8) == 0)
        return (long)chance(45);
    switch (letter) {
    case 'r':
        return 3 + (long)chance(14);
    case 's':
        return 21 + (long)chance(10);
    case '1':
        return 15;
    case '2':
        return 7;
    case '3':
        return 17;
    case '4':
        return 19;
    case '5':
        return 20;
    case '6':
        return 3 + (long)chance(4);
    default:
        return 3 + (long)chance(30);
    }
}

static long socket_option(void)
{
    static const int options[][2] = {
        {SOL_SOCKET, SO_REUSEADDR}, {SOL_SOCKET, SO_TYPE}, {SOL_SOCKET, SO_ERROR}, {SOL_SOCKET, SO_SNDBUF},
        {SOL_SOCKET, SO_RCVBUF}, {SOL_SOCKET, SO_KEEPALIVE}, {SOL_SOCKET, SO_LINGER}, {SOL_SOCKET, SO_PASSCRED},
        {SOL_SOCKET, SO_RCVTIMEO}, {SOL_SOCKET, SO_SNDTIMEO}, {SOL_SOCKET, SO_RCVLOWAT}, {SOL_SOCKET, SO_DOMAIN},
        {SOL_SOCKET, SO_PROTOCOL}, {SOL_SOCKET, SO_ACCEPTCONN}, {SOL_SOCKET, SO_TIMESTAMP}, {SOL_SOCKET, SO_PEEK_OFF},
        {SOL_SOCKET, SO_BINDTODEVICE}, {SOL_SOCKET, SO_PEERGROUPS}, {IPPROTO_TCP, TCP_NODELAY}, {IPPROTO_TCP, TCP_CORK},
        {IPPROTO_TCP, TCP_KEEPIDLE}, {IPPROTO_TCP, TCP_CONGESTION}, {IPPROTO_TCP, TCP_MAXSEG}, {IPPROTO_TCP,
            TCP_USER_TIMEOUT},
        {IPPROTO_IP, IP_TTL}, {IPPROTO_IP, IP_TOS}, {IPPROTO_IP, IP_RECVTTL}, {IPPROTO_IP, IP_PKTINFO}, {IPPROTO_IP,
            IP_OPTIONS},
        {IPPROTO_IP, IP_MTU_DISCOVER}, {IPPROTO_IPV6, 26},
    };
    size_t which = chance(COUNT(options));

    option = options[which][1];
    return options[which][0];
}

long number(char letter)
{
    switch (letter) {
    case 'f': case 'r': case 's': case '1': case '2': case '3': case '4': case '5': case '6':
        return descriptor(letter);
    case 'd':
        return chance(3) ? AT_FDCWD : descriptor('2');
    case 'l':
        return (long)(chance(3) ? chance(200) : chance(4096));
    case 'o':
        return (long)(chance(3) ? chance(6000) : chance(200000));
    case 'n': case 'c':
        return (long)chance(4);
    case 'j':
        return chance(3) ? 0 : -1;
    case 'b':
        return chance(2) ? 0 : 1l << chance(20);
    case 'B':
        return ONE_OF(0, 0, AT_SYMLINK_NOFOLLOW, AT_EMPTY_PATH, AT_REMOVEDIR, AT_SYMLINK_FOLLOW, AT_EACCESS);
    case 'm':
        return ONE_OF(0600, 0644, 0700, 0777, 0, 04755, S_IFIFO | 0600, S_IFREG | 0600, S_IFSOCK | 0600,
            S_IFCHR | 0600);
    case 'O':
        return ONE_OF(O_RDONLY, O_WRONLY, O_RDWR, O_RDWR | O_CREAT, O_RDWR | O_CREAT | O_EXCL, O_WRONLY | O_TRUNC,
                      O_WRONLY | O_APPEND, O_DIRECTORY, O_PATH, O_NOFOLLOW,
                          O_TMPFILE | O_RDWR) | (chance(2) ? O_NONBLOCK : 0);
    case 'z':
        return 8;
    case 'L':
        return ONE_OF(4, 16, 110);
    case 'Y':
        return ONE_OF(AF_UNIX, AF_UNIX, AF_INET, AF_INET6, AF_NETLINK);
    case 'y':
        return ONE_OF(SOCK_STREAM, SOCK_DGRAM, SOCK_SEQPACKET, SOCK_RAW) | ONE_OF(0, SOCK_NONBLOCK, SOCK_CLOEXEC);
    case 'V':
        return socket_option();
    case 'U':
        return option;
    case 'C':
        return ONE_OF(F_DUPFD, F_GETFD, F_SETFD, F_GETFL, F_GETLK, F_SETLK, F_SETLKW, F_GETOWN, F_GETSIG, F_GETLEASE,
            F_SETPIPE_SZ,
                      F_GETPIPE_SZ, F_ADD_SEALS, F_GET_SEALS, F_OFD_GETLK, F_OFD_SETLK, F_DUPFD_CLOEXEC, F_GETOWN_EX,
                          F_GET_RW_HINT);
    case 'I':
        return ONE_OF(FIONREAD, FIONBIO, FIOCLEX, FIONCLEX, TIOCGWINSZ, TCGETS, TIOCGPGRP, FIOQSIZE, SIOCGIFINDEX,
            SIOCGIFMTU,
                      SIOCGIFNAME, 0x80086601, 0x5460);
    case 'k':
        return chance(2) ? getpid() : 0;
    case 'K':
        return gettid();
    case 'g':
        return ONE_OF(0, SIGUSR1, SIGUSR2, 35, 36, SIGCHLD);
    case 'u':
        return chance(2) ? -1 : (long)getuid();
    case 'D':
        return ONE_OF(PR_GET_PDEATHSIG, PR_GET_DUMPABLE, PR_GET_KEEPCAPS, PR_SET_KEEPCAPS, PR_GET_TIMING, PR_SET_NAME,
            PR_GET_NAME,
                      PR_GET_SECCOMP, PR_CAPBSET_READ, PR_GET_TSC, PR_GET_SECUREBITS, PR_SET_TIMERSLACK,
                          PR_GET_TIMERSLACK,
                      PR_MCE_KILL_GET, PR_SET_CHILD_SUBREAPER, PR_GET_CHILD_SUBREAPER, PR_GET_NO_NEW_PRIVS,
                          PR_GET_THP_DISABLE,
                      PR_CAP_AMBIENT, PR_GET_SPECULATION_CTRL, PR_GET_IO_FLUSHER, 12345);
    case 'e':
        return ONE_OF(0xffffffff, 0, 0x0040000);
    case 'h':
        return ONE_OF(FUTEX_WAIT, FUTEX_WAKE, FUTEX_REQUEUE, FUTEX_CMP_REQUEUE, FUTEX_WAKE_OP, FUTEX_WAIT_BITSET,
            FUTEX_UNLOCK_PI, 99)
               | (chance(2) ? FUTEX_PRIVATE_FLAG : 0);
    case '0':
        return 0;
    default: /* 'i' */
        return (long)chance(8);
    }
}
