/* Transfers that are partly done when homing stops their thread. Each must return its full count. */
#include "case.h"
#include <netinet/in.h>
#include <stdatomic.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <termios.h>

enum { STOPS = 6, BYTES = 2 * MIB };
enum medium { PIPE, UNIX, TCP, TERMINAL };

struct transfer {
    long nr;
    enum medium medium;
    long bytes, flags;
    int minimum, own, peer;
    long result, peer_bytes;
    char *buffer;
    pthread_t thread;
};

static char *pattern;
static atomic_int is_ending;

/* Makes a system call, which must preserve its arguments, the flags and the red zone. */
static long checked_call(long nr, long a, const void *b, long c, long d, long e)
{
    register long r10 __asm__("r10") = d, r8 __asm__("r8") = e, r9 __asm__("r9") = 0;
    long rdi = a, rsi = (long)b, rdx = c, saved;
    char carry;

    __asm__ volatile("movq $77, -128(%%rsp); stc; syscall; setc %[carry]; mov -128(%%rsp), %[saved]"
                     : "+a"(nr), "+D"(rdi), "+S"(rsi), "+d"(rdx), "+r"(r10), "+r"(r8), "+r"(r9), [carry] "=r"(carry),
                       [saved] "=r"(saved)
                     :
                     : "rcx", "r11", "memory");
    NEED(rdi == a && rsi == (long)b && rdx == c && r10 == d && r8 == e && r9 == 0 && carry && saved == 77);
    return nr;
}

static int receives(const struct transfer *it)
{
    return it->minimum || it->flags & MSG_WAITALL;
}

static void make_pattern(void)
{
    pattern = memory(BYTES, MAP_PRIVATE);
    for (uint64_t i = 0; i < BYTES; i++)
        pattern[i] = (char)(i * 0x9e3779b97f4a7c15 >> 56);
}

static int pattern_file(void)
{
    int file = fileno(tmpfile());

    NEED(pwrite(file, pattern, BYTES, 0) == BYTES);
    return file;
}

static void divide(struct iovec parts[4], char *start, long bytes)
{
    long cuts[] = {0, bytes / 7, bytes / 7, bytes / 2, bytes};

    for (int i = 0; i < 4; i++)
        parts[i] = (struct iovec){start + cuts[i], cuts[i + 1] - cuts[i]};
}

static void connect_ends(struct transfer *it)
{
    int ends[2], small = 32768;

    if (it->medium == PIPE) {
        NEED(pipe(ends) == 0);
    } else if (it->medium == UNIX) {
        NEED(socketpair(AF_UNIX, SOCK_STREAM, 0, ends) == 0);
        NEED(setsockopt(ends[1], SOL_SOCKET, SO_RCVLOWAT, &it->minimum, sizeof it->minimum) == 0);
    } else if (it->medium == TCP) {
        struct sockaddr_in address = {.sin_family = AF_INET, .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
        socklen_t size = sizeof address;
        int listener = socket(AF_INET, SOCK_STREAM, 0), large = 131072;

        NEED(setsockopt(listener, SOL_SOCKET, SO_RCVBUF, &large, sizeof large) == 0);
        NEED(bind(listener, &address, size) == 0 && listen(listener, 1) == 0 && getsockname(listener, &address, &size) == 0);
        ends[1] = socket(AF_INET, SOCK_STREAM, 0);
        NEED(setsockopt(ends[1], SOL_SOCKET, SO_SNDBUF, &small, sizeof small) == 0);
        NEED(connect(ends[1], &address, size) == 0 && (ends[0] = accept(listener, NULL, NULL)) >= 0);
    } else {
        struct termios raw;

        NEED((ends[0] = posix_openpt(O_RDWR | O_NOCTTY)) >= 0 && unlockpt(ends[0]) == 0);
        NEED((ends[1] = open(ptsname(ends[0]), O_RDWR | O_NOCTTY)) >= 0 && tcgetattr(ends[1], &raw) == 0);
        cfmakeraw(&raw);
        raw.c_cc[VMIN] = it->minimum;
        NEED(tcsetattr(ends[1], TCSANOW, &raw) == 0);
    }
    it->peer = ends[0];
    it->own = ends[1];
}

static void *run_transfer(void *argument)
{
    struct transfer *it = argument;
    char *data = receives(it) ? it->buffer : pattern;
    struct iovec parts[32];
    /* A continuation copies only a few iovecs. */
    long count = it->bytes == BYTES ? 32 : 4, offset = 0;
    struct msghdr message = {.msg_iov = parts, .msg_iovlen = count};

    for (int i = 0; i < count / 4; i++)
        divide(parts + 4 * i, data + i * it->bytes / (count / 4), it->bytes / (count / 4));
    if (it->nr == SYS_writev)
        it->result = checked_call(it->nr, it->own, parts, count, 0, 0);
    else if (it->nr == SYS_sendmsg || it->nr == SYS_recvmsg)
        it->result = checked_call(it->nr, it->own, &message, it->flags, 0, 0);
    else if (it->nr == SYS_sendfile)
        it->result = checked_call(it->nr, it->own, (void *)(long)pattern_file(), (long)&offset, it->bytes, 0);
    else
        it->result = checked_call(it->nr, it->own, data, it->bytes, it->flags, 0);
    if (it->result != it->bytes && !is_ending) {
        printf("wrong: call %ld on medium %d returned %ld of %ld\n", it->nr, it->medium, it->result, it->bytes);
        _exit(1);
    }
    return NULL;
}

static void start(struct transfer *it)
{
    it->buffer = memory(BYTES, MAP_PRIVATE);
    connect_ends(it);
    NEED(pthread_create(&it->thread, NULL, run_transfer, it) == 0);
}

/* Acts as the other end until the call has transferred at least `bytes`. */
static void advance(struct transfer *it, long bytes)
{
    int unread;

    while (it->peer_bytes < bytes) {
        long count = receives(it) ? write(it->peer, pattern + it->peer_bytes, bytes - it->peer_bytes)
                                  : read(it->peer, it->buffer + it->peer_bytes, bytes - it->peer_bytes);
        NEED(count > 0);
        it->peer_bytes += count;
    }
    while (receives(it) && !(it->flags & MSG_PEEK) && ioctl(it->own, FIONREAD, &unread) == 0 && unread > 0)
        usleep(1000);
}

/* The calls begin after `first_stop` pause points, and stay blocked through the others. */
static void block_from(int first_stop, int signal_number)
{
    struct transfer all[] = {
        {.nr = SYS_write, .medium = PIPE, .bytes = 200000},
        {.nr = SYS_write, .medium = PIPE, .bytes = BYTES},
        {.nr = SYS_write, .medium = TERMINAL, .bytes = 200000},
        {.nr = SYS_writev, .medium = PIPE, .bytes = 200000},
        {.nr = SYS_writev, .medium = TCP, .bytes = BYTES},
        {.nr = SYS_sendto, .medium = UNIX, .bytes = BYTES},
        {.nr = SYS_sendmsg, .medium = UNIX, .bytes = BYTES},
        {.nr = SYS_sendfile, .medium = TCP, .bytes = BYTES},
        {.nr = SYS_recvfrom, .medium = UNIX, .bytes = 1000, .flags = MSG_WAITALL},
        {.nr = SYS_recvfrom, .medium = TCP, .bytes = BYTES, .flags = MSG_WAITALL},
        {.nr = SYS_recvfrom, .medium = TCP, .bytes = 1000, .flags = MSG_WAITALL | MSG_PEEK},
        {.nr = SYS_recvmsg, .medium = UNIX, .bytes = 100000, .flags = MSG_WAITALL},
        {.nr = SYS_recvfrom, .medium = UNIX, .bytes = 1000, .minimum = 1000},
        {.nr = SYS_read, .medium = TERMINAL, .bytes = 48, .minimum = 48},
    };
    struct transfer *end = all + sizeof all / sizeof *all;
    int unread;

    make_pattern();
    for (int stop = 0; stop < STOPS; stop++) {
        for (struct transfer *it = all; it < end && stop >= first_stop; it++) {
            if (stop == first_stop)
                start(it);
            /* One migration finds the calls without progress since the last. */
            if (stop != 4)
                advance(it, it->bytes * (stop + 1) / (2 * STOPS));
            NEED(pthread_kill(it->thread, signal_number) == 0);
        }
        station();
    }
    for (struct transfer *it = all; it < end; it++) {
        advance(it, it->bytes);
        NEED(pthread_join(it->thread, NULL) == 0 && memcmp(it->buffer, pattern, it->bytes) == 0);
        NEED(ioctl(it->peer, FIONREAD, &unread) == 0 && unread == 0);
        SHOW(it->result);
    }
}

CASE(transfers_that_block_at_home)
{
    block_from(0, 0);
}

CASE(transfers_that_block_away)
{
    block_from(1, 0);
}

/* An ignored signal stops a thread only if it is traced. */
CASE(transfers_with_ignored_signals)
{
    block_from(1, SIGCHLD);
}

enum { MESSAGES = 240 };

static void *transfer_messages(void *argument)
{
    struct transfer *it = argument;
    struct mmsghdr messages[MESSAGES];
    struct iovec parts[MESSAGES];

    for (int i = 0; i < MESSAGES; i++) {
        parts[i] = (struct iovec){it->buffer + i, 1};
        messages[i] = (struct mmsghdr){.msg_hdr = {.msg_iov = parts + i, .msg_iovlen = 1}};
    }
    NEED(checked_call(it->nr, it->own, messages, MESSAGES, 0, 0) == MESSAGES);
    return NULL;
}

/* The main thread passes the datagrams of one call on to another. */
CASE(transfers_of_many_datagrams)
{
    int out[2], in[2], small = 4096;
    char copy[MESSAGES], byte;

    make_pattern();
    NEED(socketpair(AF_UNIX, SOCK_DGRAM, 0, out) == 0 && socketpair(AF_UNIX, SOCK_DGRAM, 0, in) == 0);
    NEED(setsockopt(out[1], SOL_SOCKET, SO_SNDBUF, &small, sizeof small) == 0);
    struct transfer both[] = {{.nr = SYS_sendmmsg, .own = out[1], .buffer = pattern}, {.nr = SYS_recvmmsg, .own = in[0], .buffer = copy}};
    for (int i = 0; i < 2; i++)
        NEED(pthread_create(&both[i].thread, NULL, transfer_messages, &both[i]) == 0);
    for (int i = 0; i < MESSAGES; i++) {
        NEED(read(out[0], &byte, 1) == 1 && write(in[1], &byte, 1) == 1);
        if (i % 60 == 20)
            station();
    }
    NEED(pthread_join(both[0].thread, NULL) == 0 && pthread_join(both[1].thread, NULL) == 0);
    NEED(memcmp(copy, pattern, MESSAGES) == 0);
}

static void on_signal(int number)
{
    (void)number;
}

CASE(signal_ends_a_continued_transfer)
{
    struct transfer all[3];

    make_pattern();
    is_ending = 1;
    NEED(sigaction(SIGUSR1, &(struct sigaction){.sa_handler = on_signal}, NULL) == 0);
    for (int i = 0; i < 3; i++) {
        all[i] = (struct transfer){.nr = SYS_recvfrom, .medium = UNIX, .bytes = 1000, .flags = MSG_WAITALL};
        start(&all[i]);
        advance(&all[i], 300);
    }
    EVERYWHERE {
        /* A handler that runs just before the call is restarted does not interrupt it. */
        while (pthread_kill(all[stop].thread, SIGUSR1), pthread_tryjoin_np(all[stop].thread, NULL) != 0)
            usleep(10000);
        SHOW(all[stop].result);
    }
}

/* A stream that was reset must not seem to have ended. The first call begins at home, and the second away. */
CASE(reset_ends_a_continued_transfer)
{
    make_pattern();
    is_ending = 1;
    for (int round = 0; round < 2; round++) {
        struct transfer it = {.nr = SYS_recvfrom, .medium = TCP, .bytes = 1000, .flags = MSG_WAITALL};

        start(&it);
        advance(&it, 300);
        NEED(pthread_kill(it.thread, SIGCHLD) == 0);
        station();
        NEED(setsockopt(it.peer, SOL_SOCKET, SO_LINGER, &(struct linger){1, 0}, sizeof(struct linger)) == 0);
        NEED(close(it.peer) == 0 && pthread_join(it.thread, NULL) == 0);
        SHOW(it.result == 300 ? outcome(read(it.own, it.buffer, 1)) : it.result);
    }
}

/* The call may end early, but none of its bytes may reach the file that takes its descriptor. */
CASE(transfers_whose_descriptor_is_reused)
{
    struct transfer all[] = {
        {.nr = SYS_write, .medium = PIPE, .bytes = BYTES},
        {.nr = SYS_write, .medium = PIPE, .bytes = BYTES},
        {.nr = SYS_writev, .medium = UNIX, .bytes = BYTES - PAGE},
        {.nr = SYS_write, .medium = PIPE, .bytes = BYTES},
        {.nr = SYS_write, .medium = PIPE, .bytes = BYTES},
    };

    make_pattern();
    is_ending = 1;
    station();
    for (int i = 0; i < 5; i++) {
        struct transfer *it = &all[i];
        int file = fileno(tmpfile());
        long count;

        start(it);
        advance(it, i % 3 ? 600000 : 1);
        NEED(i == 1 ? close(it->own) == 0 && fcntl(file, F_DUPFD, it->own) == it->own : dup2(file, it->own) == it->own);
        /* The family goes to another guest, and then home. */
        if (i >= 3)
            station();
        while ((count = read(it->peer, it->buffer + it->peer_bytes, BYTES - it->peer_bytes)) > 0)
            it->peer_bytes += count;
        NEED(pthread_join(it->thread, NULL) == 0 && memcmp(it->buffer, pattern, it->peer_bytes) == 0);
        SHOW(it->result - it->peer_bytes);
        SHOW(lseek(file, 0, SEEK_END));
    }
}

static void *rewrite_file(void *unused)
{
    char *copy = memory(BYTES, MAP_PRIVATE);
    int file = pattern_file();
    struct iovec out[4], in[4];

    divide(out, pattern, BYTES);
    divide(in, copy, BYTES);
    for (long offset = 1; !is_ending; offset++) {
        NEED(checked_call(SYS_pwritev, file, out, 4, offset, 0) == BYTES && lseek(file, offset, SEEK_SET) == offset);
        memset(copy, 0, BYTES);
        NEED((offset % 2 ? read(file, copy, BYTES) : preadv(file, in, 4, offset)) == BYTES);
        NEED(memcmp(copy, pattern, BYTES) == 0);
    }
    return unused;
}

static void *keep_signalling(void *thread)
{
    while (!is_ending && pthread_kill(*(pthread_t *)thread, SIGUSR1) == 0)
        usleep(2000);
    return NULL;
}

/* These calls never wait, but check for signals. */
static void *repeat_long_call(void *nr)
{
    char *copy = memory(BYTES, MAP_PRIVATE);
    int device = open("/dev/urandom", O_RDONLY), from = pattern_file(), to = pattern_file();

    while (!is_ending) {
        off_t offsets[2] = {0};

        if ((long)nr == SYS_getrandom)
            NEED(syscall(SYS_getrandom, copy, BYTES, 0) == BYTES);
        else if ((long)nr == SYS_read)
            NEED(read(device, copy, BYTES) == BYTES);
        else
            NEED(copy_file_range(from, offsets, to, offsets + 1, BYTES, 0) == BYTES && offsets[1] == BYTES);
    }
    return NULL;
}

CASE(transfers_that_never_block)
{
    long calls[] = {SYS_getrandom, SYS_read, SYS_copy_file_range};
    pthread_t threads[5];

    make_pattern();
    NEED(sigaction(SIGUSR1, &(struct sigaction){.sa_handler = on_signal}, NULL) == 0);
    for (int i = 0; i < 3; i++)
        NEED(pthread_create(&threads[i], NULL, repeat_long_call, (void *)calls[i]) == 0);
    NEED(pthread_create(&threads[4], NULL, rewrite_file, NULL) == 0);
    NEED(pthread_create(&threads[3], NULL, keep_signalling, &threads[4]) == 0);
    for (int stop = 0; stop < STOPS; stop++)
        station();
    is_ending = 1;
    for (int i = 0; i < 5; i++)
        NEED(pthread_join(threads[i], NULL) == 0);
}

static void *receive_with_control(void *socket)
{
    char data[4], control[64];
    struct msghdr message = {.msg_iov = &(struct iovec){data, 4}, .msg_iovlen = 1, .msg_control = control, .msg_controllen = 64};

    SHOW(recvmsg(*(int *)socket, &message, MSG_WAITALL));
    return NULL;
}

CASE(blocked_receive_with_a_control_buffer)
{
    struct transfer it = {.medium = UNIX, .flags = MSG_WAITALL};

    make_pattern();
    connect_ends(&it);
    NEED(pthread_create(&it.thread, NULL, receive_with_control, &it.own) == 0);
    advance(&it, 2);
    station();
    advance(&it, 4);
    NEED(pthread_join(it.thread, NULL) == 0);
}

/* The test sends the signal while the call waits for the return home. */
CASE(signal_ends_a_receive_that_comes_home)
{
    struct transfer it = {.medium = UNIX};

    connect_ends(&it);
    NEED(sigaction(SIGUSR1, &(struct sigaction){.sa_handler = on_signal}, NULL) == 0);
    station();
    receive_with_control(&it.own);
}

CASE(signal_spares_a_ready_receive)
{
    struct transfer it = {.medium = UNIX};

    connect_ends(&it);
    NEED(sigaction(SIGUSR1, &(struct sigaction){.sa_handler = on_signal}, NULL) == 0);
    NEED(write(it.peer, "four", 4) == 4);
    station();
    receive_with_control(&it.own);
}

CASE(signal_spares_an_ended_receive)
{
    struct transfer it = {.medium = UNIX};

    connect_ends(&it);
    NEED(sigaction(SIGUSR1, &(struct sigaction){.sa_handler = on_signal}, NULL) == 0);
    NEED(write(it.peer, "ab", 2) == 2 && shutdown(it.peer, SHUT_WR) == 0);
    station();
    receive_with_control(&it.own);
}

CASE(signal_spares_a_short_datagram)
{
    int ends[2];

    NEED(socketpair(AF_UNIX, SOCK_DGRAM, 0, ends) == 0);
    NEED(sigaction(SIGUSR1, &(struct sigaction){.sa_handler = on_signal}, NULL) == 0);
    NEED(write(ends[1], "a", 1) == 1);
    station();
    receive_with_control(&ends[0]);
}

CASE(later_receive_with_a_control_buffer)
{
    struct transfer it = {.medium = UNIX};

    connect_ends(&it);
    station();
    NEED(write(it.peer, "four", 4) == 4);
    receive_with_control(&it.own);
}
