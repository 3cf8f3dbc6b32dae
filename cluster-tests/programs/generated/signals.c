/* Signals: the order of handlers, their arguments, and the effect on interrupted calls. */
#define _GNU_SOURCE
#include "scenes.h"

#include <fcntl.h>
#include <poll.h>
#include <setjmp.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/select.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { TICK_US = 3000, TICK_AGAIN_US = 30000, SEEN_MAX = 32 };

static struct { int signal, code, value, on_stack; uint64_t mask; } seen[SEEN_MAX];
static volatile int seen_count;
static char other_stack[64 * 1024];

static void see(int signal, siginfo_t *info, void *context)
{
    int at = seen_count++;
    sigset_t mask;
    char here;

    (void)context;
    sigprocmask(SIG_BLOCK, NULL, &mask);
    if (at < SEEN_MAX) {
        seen[at].signal = signal;
        seen[at].code = info->si_code;
        seen[at].value = info->si_code == SI_QUEUE ? info->si_value.sival_int : 0;
        seen[at].on_stack = &here >= other_stack && &here < other_stack + sizeof other_stack;
        memcpy(&seen[at].mask, &mask, 8);
    }
}

static void on(int signal, void (*handler)(int, siginfo_t *, void *), int flags)
{
    struct sigaction action = {.sa_sigaction = handler, .sa_flags = flags | SA_SIGINFO};

    if (chance(2))
        sigaddset(&action.sa_mask, SIGUSR2);
    sigaction(signal, &action, NULL);
}

/* Sends a signal to the calling process or thread. */
static void send_self(int signal, int to_thread)
{
    union sigval value = {.sival_int = (int)chance(1000)};

    if (to_thread)
        tgkill(getpid(), gettid(), signal);
    else if (chance(2))
        kill(getpid(), signal);
    else
        sigqueue(getpid(), signal, value);
}

static void note_seen(void)
{
    for (int i = 0; i < seen_count && i < SEEN_MAX; i++)
        note("handler of %d: code %d, value %d, mask %lx%s", seen[i].signal, seen[i].code, seen[i].value, seen[i].mask,
             seen[i].on_stack ? ", on its stack" : "");
    seen_count = 0;
}

static void deliver(int to_threads)
{
    static const int signals[] = {SIGUSR1, SIGUSR2, 36, 37, 38, SIGURG};
    stack_t stack = {.ss_sp = other_stack, .ss_size = sizeof other_stack}, none = {.ss_flags = SS_DISABLE};
    int flags[] = {0, SA_NODEFER, SA_ONSTACK, SA_RESTART, SA_RESETHAND, SA_ONSTACK | SA_NODEFER},
        blocks = (int)chance(2);
    sigset_t all, pending;
    uint64_t bits;

    seen_count = 0;
    sigaltstack(&stack, NULL);
    for (int i = 0; i < 6; i++)
        on(signals[i], see, flags[chance(6)] & (i < 2 ? ~0 : ~(int)SA_RESETHAND));
    sigfillset(&all);
    if (blocks)
        sigprocmask(SIG_BLOCK, &all, NULL);
    for (int count = (int)chance(6); count >= 0; count--)
        send_self(signals[2 + chance(4)], to_threads < 2 ? to_threads : (int)chance(2));
    sigpending(&pending);
    memcpy(&bits, &pending, 8);
    note("pending %lx", bits);
    sigprocmask(SIG_UNBLOCK, &all, NULL);
    note_seen();
    sigaltstack(&none, NULL);
}

void deliveries(void)
{
    deliver((int)chance(2));
}

/* The kernel delivers thread-directed signals first. */
void mixed_deliveries(void)
{
    deliver(2);
}

static void interrupt(int signal, siginfo_t *info, void *context)
{
    (void)signal, (void)info, (void)context;
}

static void tick(int on)
{
    struct itimerval timer = {.it_value.tv_usec = on * TICK_US, .it_interval.tv_usec = on * TICK_AGAIN_US};

    setitimer(ITIMER_REAL, &timer, NULL);
}

/* Calls that block until a signal interrupts them. */
void interruptions(void)
{
    int pipes[2], pair[2], kind = (int)chance(12), poller = epoll_create1(0);
    struct timespec long_time = {.tv_sec = 1000}, left = {0};
    struct timeval long_timeval = {.tv_sec = 1000};
    struct pollfd wait = {.events = POLLIN};
    struct epoll_event event;
    uint32_t cell = 0;
    fd_set set;
    char byte;
    long result = 0;

    if (pipe(pipes) || socketpair(AF_UNIX, SOCK_STREAM, 0, pair))
        return note("no pipes");
    wait.fd = pipes[0];
    FD_ZERO(&set);
    FD_SET(pipes[0], &set);
    on(SIGALRM, interrupt, kind < 9 ? (int)chance(2) * SA_RESTART : 0);
    tick(1);
    switch (kind) {
    case 0: result = ERR(poll(&wait, 1, -1)); break;
    case 1: result = ERR(epoll_wait(poller, &event, 1, -1)); break;
    case 2: result = ERR(select(pipes[0] + 1, &set, NULL, NULL, NULL)); break;
    case 3: result = ERR(nanosleep(&long_time, &left)); break;
    case 4: result = call(SYS_clock_nanosleep, CLOCK_MONOTONIC, 0, &long_time, &left); break;
    case 5: result = ERR(pause()); break;
    case 6: result = ERR(ppoll(&wait, 1, &long_time, NULL)); break;
    case 7: result = ERR(select(pipes[0] + 1, &set, NULL, NULL, &long_timeval)); break;
    case 8: setsockopt(pair[0], SOL_SOCKET, SO_RCVTIMEO, &long_timeval, sizeof long_timeval);
        result = ERR(recv(pair[0], &byte, 1, 0)); break;
    case 9: result = ERR(read(pipes[0], &byte, 1)); break;
    case 10: result = ERR(recv(pair[0], &byte, 1, MSG_WAITALL)); break;
    case 11: result = call(SYS_futex, &cell, 0, 0, NULL); break;
    }
    tick(0);
    note("interrupted %d = %ld %s, left %d", kind, result < 0 ? -1 : result, error_name(result), left.tv_sec > 900);
    for (int i = 0; i < 2; i++) {
        close(pipes[i]);
        close(pair[i]);
    }
    close(poller);
}

static int release, release_after;

static void release_in_time(int signal, siginfo_t *info, void *context)
{
    int before = errno;

    (void)signal, (void)info, (void)context;
    if (--release_after == 0 && write(release, "xyz", 3) != 3)
        _exit(97);
    errno = before;
}

/* Calls that the kernel restarts after each handler, until a handler lets them complete. */
void restarts(void)
{
    int pipes[2], pair[2], kind = (int)chance(4), status = 0;
    char bytes[8] = "";
    long result = 0;
    pid_t child;

    if (pipe(pipes) || socketpair(AF_UNIX, SOCK_STREAM, 0, pair))
        return note("no pipes");
    release = kind < 2 ? pipes[1] : pair[1];
    release_after = 1 + (int)chance(4);
    child = kind == 1 ? fork() : 0;
    if (child == 0 && kind == 1)
        _exit(read(pipes[0], bytes, 3) == 3 ? 5 : 6);
    on(SIGALRM, release_in_time, SA_RESTART);
    tick(1);
    switch (kind) {
    case 0: result = ERR(read(pipes[0], bytes, 8)); break;
    case 1: result = ERR(waitpid(child, &status, 0)) == child; break;
    case 2: result = ERR(recv(pair[0], bytes, 8, 0)); break;
    case 3: result = ERR(recv(pair[0], bytes, 3, MSG_WAITALL)); break;
    }
    tick(0);
    note("restarted %d = %ld %s, %.8s, %x", kind, result < 0 ? -1 : result, error_name(result), bytes, status);
    for (int i = 0; i < 2; i++) {
        close(pipes[i]);
        close(pair[i]);
    }
}

static sigjmp_buf back;
static volatile long fault_at;

static void leave_fault(int signal, siginfo_t *info, void *context)
{
    (void)context;
    fault_at = (long)((unsigned char *)info->si_addr - arena) * 1000 + signal * 10 + info->si_code;
    siglongjmp(back, 1);
}

void faults(void)
{
    volatile unsigned char *at = arena + ARENA_BYTES + chance(2 * PAGE);

    on(SIGSEGV, leave_fault, 0);
    if (sigsetjmp(back, 1) == 0) {
        *at = 1;
        note("no fault");
    }
    note("fault %ld", fault_at);
}

/* Signals that are consumed without a handler. */
void taken_signals(void)
{
    static const int signals[] = {SIGUSR1, 36, 37};
    struct timespec none = {0};
    struct signalfd_siginfo one;
    siginfo_t info;
    sigset_t set;
    int file;

    sigemptyset(&set);
    for (int i = 0; i < 3; i++)
        sigaddset(&set, signals[i]);
    sigprocmask(SIG_BLOCK, &set, NULL);
    file = signalfd(-1, &set, SFD_NONBLOCK);
    for (int count = (int)chance(5); count >= 0; count--)
        send_self(signals[chance(3)], (int)chance(2));
    for (;;) {
        if (chance(2)) {
            long result = ERR(sigtimedwait(&set, &info, &none));
            if (result < 0)
                break;
            note("sigtimedwait: %d, code %d, value %d, own %d", info.si_signo, info.si_code,
                 info.si_code == SI_QUEUE ? info.si_value.sival_int : 0, info.si_pid == getpid());
        } else {
            if (read(file, &one, sizeof one) != sizeof one)
                break;
            note("signalfd: %u, code %d, value %d, own %d", one.ssi_signo, one.ssi_code, one.ssi_int,
                one.ssi_pid == (uint32_t)getpid());
        }
    }
    close(file);
}
