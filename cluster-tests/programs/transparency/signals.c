/* Signals that are pending while a program migrates. */
#include "case.h"

#include <poll.h>
#include <sys/socket.h>
#include <sys/time.h>

static void show_signal(int number, siginfo_t *info, void *context)
{
    static int is_later;

    (void)context;
    printf("signal %d, code %d, value %d, own %d\n", number, info->si_code, info->si_int, info->si_pid == getpid());
    if (!is_later++)
        EVERYWHERE NEED(sigqueue(getpid(), number, (union sigval){.sival_int = 10 + stop}) == 0);
}

/* The signals stay pending while a handler runs: at the guest where they are sent, and through two migrations. */
CASE(pending_signals)
{
    struct sigaction action = {.sa_sigaction = show_signal, .sa_flags = SA_SIGINFO};

    NEED(sigaction(SIGRTMIN, &action, NULL) == 0);
    station();
    NEED(sigqueue(getpid(), SIGRTMIN, (union sigval){.sival_int = 1}) == 0);
}

static volatile int last_value;
static void (*in_first_handler)(void);

static void take_in_order(int number, siginfo_t *info, void *context)
{
    (void)number, (void)context;
    NEED(info->si_int == ++last_value);
    if (last_value == 1)
        in_first_handler();
}

static void to_process(int value)
{
    NEED(sigqueue(getpid(), SIGRTMIN, (union sigval){.sival_int = value}) == 0);
}

static void to_thread(int value)
{
    NEED(pthread_sigqueue(pthread_self(), SIGRTMIN, (union sigval){.sival_int = value}) == 0);
}

static void (*send_one)(int);

/* Runs a scene at the second guest, inside the handler of a signal with the value 1. */
static void handle_first(void (*send)(int), void (*scene)(void))
{
    struct sigaction action = {.sa_sigaction = take_in_order, .sa_flags = SA_SIGINFO};

    NEED(sigaction(SIGRTMIN, &action, NULL) == 0);
    station();
    station();
    send_one = send;
    in_first_handler = scene;
    send(1);
    SHOW(last_value);
}

/* Home does not know a handler's mask, so the second signal is pending at the guest. Home is notified of the mask set here,
 * and holds the third signal itself. */
static void wait_at_both_ends(void)
{
    sigset_t other;

    send_one(2);
    sigemptyset(&other);
    sigaddset(&other, SIGUSR1);
    NEED(sigprocmask(SIG_BLOCK, &other, NULL) == 0);
    send_one(3);
    station();
    send_one(4);
}

CASE(order_of_signals_for_the_process)
{
    handle_first(to_process, wait_at_both_ends);
}

CASE(order_of_signals_for_a_thread)
{
    handle_first(to_thread, wait_at_both_ends);
}

/* Queues more signals than an image can hold. They migrate home and away again, where the handler returns. */
static void pile_up(void)
{
    for (int value = 2; value <= 5000; value++)
        send_one(value);
    station();
    station();
}

CASE(thousands_of_signals_that_wait)
{
    handle_first(to_process, pile_up);
}

static void show_number(int number)
{
    SHOW(number);
}

/* The kernel discards a pending SIGCHLD, SIGURG or SIGWINCH when its action is reset to the default, and any pending signal
 * when it is set to be ignored. */
CASE(signals_that_an_action_would_drop)
{
    static const int numbers[] = {SIGCHLD, SIGURG, SIGWINCH, SIGUSR1};
    struct sigaction quiet = {.sa_handler = show_number, .sa_flags = SA_NOCLDSTOP};
    sigset_t all, waiting;

    sigfillset(&all);
    NEED(sigprocmask(SIG_BLOCK, &all, NULL) == 0);
    NEED(signal(SIGCHLD, show_number) != SIG_ERR && signal(SIGURG, show_number) != SIG_ERR);
    NEED(signal(SIGUSR1, SIG_IGN) != SIG_ERR);
    for (int i = 0; i < 4; i++)
        NEED(kill(getpid(), numbers[i]) == 0);
    EVERYWHERE {
        NEED(stop > 0 || sigaction(SIGCHLD, &quiet, NULL) == 0);
        NEED(sigpending(&waiting) == 0);
        for (int i = 0; i < 4; i++)
            SHOW(sigismember(&waiting, numbers[i]));
    }
    NEED(sigprocmask(SIG_UNBLOCK, &all, NULL) == 0);
    /* Without a handler, the signal is discarded at a guest too, and has no later effect. */
    NEED(sigprocmask(SIG_BLOCK, &all, NULL) == 0 && kill(getpid(), SIGURG) == 0);
    station();
    NEED(signal(SIGURG, SIG_DFL) != SIG_ERR && sigpending(&waiting) == 0);
    SHOW(sigismember(&waiting, SIGURG));
    NEED(sigprocmask(SIG_UNBLOCK, &all, NULL) == 0 && kill(getpid(), SIGURG) == 0);
}

static int is_blocked(int number)
{
    sigset_t mask;

    NEED(sigprocmask(SIG_BLOCK, NULL, &mask) == 0);
    return sigismember(&mask, number);
}

static void count(int number)
{
    (void)number;
    last_value++;
}

/* The signal is delivered after the call returns, under the program's own mask. */
CASE(signal_that_a_call_blocks)
{
    struct timespec none = {0}, moment = {.tv_nsec = 20000000};
    struct itimerval soon = {.it_value.tv_usec = 5000};
    sigset_t all;

    sigfillset(&all);
    NEED(signal(SIGALRM, count) != SIG_ERR);
    EVERYWHERE {
        NEED(setitimer(ITIMER_REAL, &soon, NULL) == 0);
        SHOW(ppoll(NULL, 0, &moment, &all));
        SHOW(last_value);
        SHOW(ppoll(NULL, 0, &none, NULL));
        SHOW(is_blocked(SIGALRM) + is_blocked(SIGTERM));
    }
}

static void *suspend_again_and_again(void *is_over)
{
    sigset_t user, none;

    sigemptyset(&none);
    sigemptyset(&user);
    sigaddset(&user, SIGUSR1);
    NEED(pthread_sigmask(SIG_BLOCK, &user, NULL) == 0);
    while (!*(_Atomic int *)is_over)
        NEED(raise(SIGUSR1) == 0 && sigsuspend(&none) < 0 && is_blocked(SIGUSR1));
    return NULL;
}

/* The migrations catch threads between such a call and its signal handler. */
CASE(masks_of_calls_end_with_them)
{
    _Atomic int is_over = 0;
    pthread_t threads[8];

    NEED(signal(SIGUSR1, count) != SIG_ERR);
    for (int i = 0; i < 8; i++)
        NEED(pthread_create(&threads[i], NULL, suspend_again_and_again, &is_over) == 0);
    for (int i = 0; i < 9; i++)
        station();
    is_over = 1;
    for (int i = 0; i < 8; i++)
        NEED(pthread_join(threads[i], NULL) == 0);
}

static void *wait_with_all_blocked(void *is_over)
{
    struct timespec moment = {.tv_nsec = 20000000};
    sigset_t all, none;

    sigfillset(&all);
    sigemptyset(&none);
    NEED(pthread_sigmask(SIG_SETMASK, &none, NULL) == 0);
    while (!*(_Atomic int *)is_over)
        NEED(ppoll(NULL, 0, &moment, &all) == 0);
    return NULL;
}

/* Some of the signals come while a migration has lifted the mask. */
CASE(mask_of_a_call_outlasts_a_move)
{
    struct itimerval often = {.it_value.tv_usec = 3000, .it_interval.tv_usec = 3000}, never = {0};
    _Atomic int is_over = 0;
    pthread_t thread;
    sigset_t alarm;

    sigemptyset(&alarm);
    sigaddset(&alarm, SIGALRM);
    NEED(signal(SIGALRM, count) != SIG_ERR && sigprocmask(SIG_BLOCK, &alarm, NULL) == 0);
    NEED(pthread_create(&thread, NULL, wait_with_all_blocked, &is_over) == 0);
    NEED(setitimer(ITIMER_REAL, &often, NULL) == 0);
    for (int i = 0; i < 6; i++)
        station();
    is_over = 1;
    NEED(pthread_join(thread, NULL) == 0 && setitimer(ITIMER_REAL, &never, NULL) == 0);
}

static void *receive_with_timeout(void *socket)
{
    char byte;

    NEED(recv(*(int *)socket, &byte, 1, 0) == 1);
    return NULL;
}

/* The SIGCHLD wakes the receiver's shadow thread while the leader's is stopped, and the leader's may take it first. */
CASE(ignored_signal_that_another_thread_takes)
{
    struct timeval timeout = {.tv_sec = 700};
    pthread_t thread;
    int ends[2];

    NEED(socketpair(AF_UNIX, SOCK_STREAM, 0, ends) == 0);
    NEED(setsockopt(ends[0], SOL_SOCKET, SO_RCVTIMEO, &timeout, sizeof timeout) == 0);
    NEED(pthread_create(&thread, NULL, receive_with_timeout, &ends[0]) == 0);
    station();
    for (int i = 0; i < 200; i++) {
        pid_t child = fork();

        if (child == 0)
            _exit(0);
        while (waitpid(child, NULL, WNOHANG) == 0) {
        }
    }
    NEED(write(ends[1], "", 1) == 1 && pthread_join(thread, NULL) == 0);
}

/* Only a signal's short count is continued: not that of a message with a descriptor, nor that of a closed socket. */
CASE(short_counts_that_no_signal_causes)
{
    static char bytes[1 << 20];
    char control[CMSG_SPACE(sizeof(int))] = {0};
    struct iovec part = {"abc", 3};
    struct msghdr message = {.msg_iov = &part, .msg_iovlen = 1, .msg_control = control, .msg_controllen = sizeof control};
    int idle[2], ends[2], size = 4096;
    pthread_t thread;

    *CMSG_FIRSTHDR(&message) = (struct cmsghdr){CMSG_LEN(sizeof(int)), SOL_SOCKET, SCM_RIGHTS};
    NEED(socketpair(AF_UNIX, SOCK_STREAM, 0, idle) == 0 && socketpair(AF_UNIX, SOCK_STREAM, 0, ends) == 0);
    NEED(setsockopt(ends[0], SOL_SOCKET, SO_SNDBUF, &size, sizeof size) == 0);
    NEED(sendmsg(ends[1], &message, 0) == 3 && pthread_create(&thread, NULL, receive_with_timeout, &idle[0]) == 0);
    station();
    printf("received %zd\n", recv(ends[0], bytes, 1000, MSG_WAITALL));
    NEED(write(idle[1], "", 1) == 1 && pthread_join(thread, NULL) == 0);
    if (fork() == 0)
        _exit(poll(&(struct pollfd){.fd = ends[1], .events = POLLIN}, 1, -1) + shutdown(ends[1], SHUT_RD));
    printf("written in part: %d\n", write(ends[0], bytes, sizeof bytes) > 0);
}

/* With SA_RESETHAND, home assumes that the second signal is caught too. */
CASE(handler_for_one_signal_only)
{
    struct sigaction once = {.sa_handler = count, .sa_flags = SA_RESETHAND};
    struct timespec moment = {.tv_nsec = 20000000};
    sigset_t urgent, none;

    sigemptyset(&none);
    sigemptyset(&urgent);
    sigaddset(&urgent, SIGURG);
    NEED(sigprocmask(SIG_BLOCK, &urgent, NULL) == 0);
    EVERYWHERE {
        NEED(sigaction(SIGURG, &once, NULL) == 0);
        for (int i = 0; i < 2; i++) {
            NEED(raise(SIGURG) == 0);
            SHOW(ppoll(NULL, 0, &moment, &none));
            SHOW(last_value + 10 * is_blocked(SIGURG));
        }
    }
}

static void wait_in_second(int number)
{
    count(number);
    if (last_value == 2)
        station();
}

/* The migration at the second pause point fails. */
CASE(handler_that_a_failed_move_meets)
{
    NEED(signal(SIGUSR1, wait_in_second) != SIG_ERR);
    station();
    for (int sent = 1; sent <= 3; sent++)
        NEED(kill(getpid(), SIGUSR1) == 0 && last_value == sent);
}

CASE(ignored_trap)
{
    signal(SIGTRAP, SIG_IGN);
    EVERYWHERE {
        getppid();
        NEED(raise(SIGTRAP) == 0 && kill(getpid(), SIGTRAP) == 0);
        puts("alive");
    }
    SHOW(signal(SIGTRAP, SIG_DFL) == SIG_IGN);
}

static int ignores_trap(void)
{
    struct sigaction action;

    return sigaction(SIGTRAP, NULL, &action) == 0 && action.sa_handler == SIG_IGN;
}

CASE(ignored_trap_is_reported_and_inherited)
{
    pid_t child;

    signal(SIGTRAP, SIG_IGN);
    EVERYWHERE {
        NEED(ignores_trap());
        if ((child = fork()) == 0)
            _exit(!ignores_trap() || execl("/bin/sh", "sh", "-c", "kill -TRAP $$", NULL));
        reap(child);
        NEED(signal(SIGTRAP, SIG_DFL) == SIG_IGN && !ignores_trap() && signal(SIGTRAP, SIG_IGN) == SIG_DFL);
    }
}

static void exit_at_once(int number)
{
    _exit(number);
}

/* Prints the address of a byte, sets it to 1, and makes no call until the test has changed it. */
static void spin_until_released(void (*handler)(int))
{
    static volatile char gate;

    NEED(signal(SIGUSR1, handler) != SIG_ERR);
    /* Fetches the page of syscall(). */
    syscall(SYS_getppid);
    printf("%lu\n", (unsigned long)&gate);
    for (gate = 1; gate == 1;)
        continue;
}

CASE(pause_when_released)
{
    station();
    spin_until_released(exit_at_once);
    syscall(SYS_pause);
}

static volatile sig_atomic_t last_signal;

static void remember(int number)
{
    last_signal = number;
}

static void suspend_and_exit(int number)
{
    uint64_t none = 0;

    (void)number;
    spin_until_released(remember);
    syscall(SYS_rt_sigsuspend, &none, sizeof none);
    syscall(SYS_exit_group, last_signal);
}

/* Home forwards a signal that only a handler blocks, as it does one that arrives just ahead of a new mask. */
CASE(suspend_when_released)
{
    struct sigaction action = {.sa_handler = suspend_and_exit};

    station();
    sigaddset(&action.sa_mask, SIGUSR1);
    NEED(sigaction(SIGUSR2, &action, NULL) == 0 && kill(getpid(), SIGUSR2) == 0);
}

/* The pollfd is all zeros, so the call waits for the end of the standard input. */
CASE(poll_in_a_missing_page_when_released)
{
    station();
    FILE *file = tmpfile();
    NEED(file && ftruncate(fileno(file), PAGE) == 0);
    void *zeros = mmap(NULL, PAGE, READ_WRITE, MAP_PRIVATE, fileno(file), 0);
    NEED(zeros != MAP_FAILED);
    spin_until_released(exit_at_once);
    syscall(SYS_poll, zeros, 1, -1);
}

static void do_nothing(int number)
{
    (void)number;
}

CASE(pause_once)
{
    NEED(signal(SIGUSR1, do_nothing) != SIG_ERR);
    NEED(outcome(syscall(SYS_pause)) == -EINTR);
}

/* Programs often set one handler for all signals in a loop. For SIGSTOP that fails and must have no effect. */
CASE(handler_for_sigstop)
{
    int status;

    station();
    pid_t child = fork();
    if (child == 0) {
        NEED(signal(SIGSTOP, do_nothing) == SIG_ERR);
        kill(getpid(), SIGSTOP);
        _exit(0);
    }
    NEED(waitpid(child, &status, WUNTRACED) == child);
    SHOW(WIFSTOPPED(status));
    NEED(kill(child, SIGCONT) == 0);
    reap(child);
}

static int asks_before_waiting;

static void take_repeated_signal(int number)
{
    sigset_t set;

    NEED(kill(getpid(), number) == 0);
    NEED(!asks_before_waiting || (sigpending(&set) == 0 && sigismember(&set, number)));
    sigemptyset(&set);
    sigaddset(&set, number);
    NEED(sigtimedwait(&set, NULL, &(struct timespec){0}) == number);
}

CASE(sigwait_inside_a_handler)
{
    signal(SIGUSR1, take_repeated_signal);
    station();
    NEED(kill(getpid(), SIGUSR1) == 0);
}

CASE(sigpending_inside_a_handler)
{
    asks_before_waiting = 1;
    sigwait_inside_a_handler();
}
