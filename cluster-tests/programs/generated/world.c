/* The initial state of a generated program: descriptors of all kinds, files and signal handlers. */
#define _GNU_SOURCE
#include "play.h"
#include "scenes.h"

#include <arpa/inet.h>
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/inotify.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/signalfd.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/timerfd.h>
#include <unistd.h>

enum { FILE_BYTES = 5000, FILE_MAX = 256 * 1024 };

volatile int signals_taken;

static void count_signal(int signal)
{
    (void)signal;
    signals_taken++;
}

static void end_wait(int signal)
{
    (void)signal;
}

/* Flushes the record, which shows where the program died. */
static void die(int signal)
{
    note("dies of %s", sigabbrev_np(signal));
    flush();
    _exit(100 + signal);
}

static void on(int signal, void (*handler)(int), int flags)
{
    struct sigaction action = {.sa_handler = handler, .sa_flags = flags};

    sigaction(signal, &action, NULL);
}

static void open_sockets(void)
{
    struct sockaddr_in at = {.sin_family = AF_INET, .sin_port = htons((uint16_t)(10000 + seed % 10000)),
                             .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    const struct sockaddr *address = (const struct sockaddr *)&at;
    int pair[2], yes = 1, udp, listener, client, accepted;

    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, pair) || socketpair(AF_UNIX, SOCK_DGRAM, 0, pair) ||
        socketpair(AF_UNIX, SOCK_SEQPACKET | SOCK_NONBLOCK, 0, pair))
        note("no pairs");
    udp = socket(AF_INET, SOCK_DGRAM | SOCK_NONBLOCK, 0);
    listener = socket(AF_INET, SOCK_STREAM | SOCK_NONBLOCK, 0);
    client = socket(AF_INET, SOCK_STREAM, 0);
    setsockopt(listener, SOL_SOCKET, SO_REUSEADDR, &yes, sizeof yes);
    if (bind(udp, address, sizeof at) || connect(udp, address, sizeof at))
        note("no udp");
    if (bind(listener, address, sizeof at) || listen(listener, 5) || connect(client, address, sizeof at))
        note("no tcp");
    accepted = accept(listener, NULL, NULL);
    if (accepted < 0 || fcntl(accepted, F_SETFL, O_NONBLOCK))
        note("no connection");
}

static void open_files(void)
{
    char bytes[FILE_BYTES];
    int file, pipes[2], memory;

    for (int i = 0; i < FILE_BYTES; i++)
        bytes[i] = (char)('a' + i % 23);
    /* Replaces the standard streams of the leader, which depend on how it was started. */
    file = open("input", O_RDWR | O_CREAT, 0600);
    if (dup2(file, 0) != 0 || dup2(file, 1) != 1 || dup2(file, 2) != 2 || close(file))
        note("no input");
    file = open("file", O_RDWR | O_CREAT, 0600);
    open("file", O_RDONLY);
    open("log", O_WRONLY | O_APPEND | O_CREAT, 0600);
    memory = memfd_create("memory", MFD_ALLOW_SEALING);
    if (write(file, bytes, sizeof bytes) < 0 || write(memory, bytes, 1000) < 0 || mkdir("sub", 0700) ||
        symlink("file", "link") || symlink("nowhere", "dangling") || mkfifo("fifo", 0600) || link("file", "sub/inner"))
        note("no files");
    open(".", O_RDONLY | O_DIRECTORY);
    open("/dev/zero", O_RDWR);
    open("/dev/null", O_RDWR);
    open("/proc/self/comm", O_RDONLY);
    if (pipe2(pipes, O_NONBLOCK) || write(pipes[1], bytes, 3000) < 0 || pipe(pipes) || write(pipes[1], bytes, 100) < 0)
        note("no pipes");
}

static void open_events(void)
{
    struct epoll_event event = {.events = EPOLLIN, .data.u64 = 0x1234567890};
    sigset_t set;
    int poller = epoll_create1(0), counter = eventfd(3, EFD_NONBLOCK);

    sigemptyset(&set);
    sigaddset(&set, SIGUSR2);
    epoll_ctl(poller, EPOLL_CTL_ADD, counter, &event);
    timerfd_create(CLOCK_MONOTONIC, TFD_NONBLOCK);
    signalfd(-1, &set, SFD_NONBLOCK);
    inotify_add_watch(inotify_init1(IN_NONBLOCK), ".", IN_CREATE | IN_DELETE | IN_MOVE);
    syscall(SYS_pidfd_open, getpid(), 0);
}

void handle_signals(void)
{
    const int counted[] = {SIGUSR1, SIGUSR2, 35, 36, SIGCHLD, SIGPIPE}, deadly[] = {SIGSEGV, SIGBUS, SIGILL, SIGFPE,
        SIGQUIT, SIGSYS};

    for (size_t i = 0; i < sizeof counted / sizeof *counted; i++)
        on(counted[i], count_signal, SA_RESTART);
    for (size_t i = 0; i < sizeof deadly / sizeof *deadly; i++)
        on(deadly[i], die, SA_RESETHAND);
    on(SIGALRM, end_wait, 0);
    on(SIGIO, SIG_IGN, 0);
    on(SIGURG, SIG_IGN, 0);
    on(SIGXFSZ, SIG_IGN, 0);
}

void open_world(void)
{
    const struct rlimit largest = {FILE_MAX, RLIM_INFINITY};

    handle_signals();
    setrlimit(RLIMIT_FSIZE, &largest);
    open_files();
    open_events();
    open_sockets();
}
