/* Generates system call arguments from their type letters: mostly valid ones, sometimes invalid ones. */
#define _GNU_SOURCE
#include "play.h"

#include <fcntl.h>
#include <linux/capability.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/socket.h>
#include <sys/uio.h>
#include <sys/un.h>
#include <netinet/in.h>
#include <time.h>
#include <unistd.h>

__thread size_t room_used;
__thread const char *oddity;

/* Allocates space in the arena, usually aligned. Returns the start of the arena if too little space is left. */
static unsigned char *room(size_t count)
{
    size_t gap = chance(4) ? (16 - room_used % 16) % 16 : chance(16);

    if (room_used + gap + count > ARENA_BYTES - PAGE)
        return arena;
    room_used += gap + count;
    return arena + room_used - count;
}

static long lay(const void *bytes, size_t count)
{
    return (long)memcpy(room(count), bytes, count);
}

static long text(const char *text)
{
    return lay(text, strlen(text) + 1);
}

static long odd_pointer(void)
{
    unsigned char *end = arena + ARENA_BYTES;
    const struct { const char *name; long pointer; } pointers[] = {
        {"null", 0}, {"low", 16}, {"last", -1}, {"kernel", (long)0xffff888000000000}, {"hole", 1l << 55},
        {"constant", (long)end + 64}, {"edge", (long)end - 1 - (long)chance(40)},
        {"end", (long)end + PAGE - 1 - (long)chance(40)}, {"behind", (long)end + PAGE},
    };
    size_t which = chance(COUNT(pointers));

    oddity = pointers[which].name;
    return pointers[which].pointer;
}

static long odd_number(char letter)
{
    oddity = strchr("lLnc", letter) ? "count" : "number";
    return ONE_OF(-1, -2, -100, 0x7fffffff, 0x80000000l, 0xffffffffl, 1l << 32 | 3, 1l << 32, 1l << 62, 1l << 63, 65,
        5000);
}

static long path(int odd)
{
    static const char *paths[] = {
        "file", "file", "log", "sub", "sub/inner", "link", "dangling", "fifo", "new", "new", "sub/new", "other",
            "sub/.",
        "/dev/null", "/dev/zero", "/proc/self/comm", "nowhere/at/all", "file/below", "/proc/self/fd/3", "socket",
    };
    char *long_one;

    if (!odd)
        return text(paths[chance(COUNT(paths))]);
    if (chance(2))
        return odd_pointer();
    oddity = "path";
    if (chance(3) == 0)
        return text("");
    long_one = (char *)room(5000);
    memset(long_one, 'a', 4999);
    long_one[ONE_OF(255, 256, 4095, 4096, 4999)] = 0;
    return (long)long_one;
}

/* Returns a timeout that expires immediately or never. Anything in between would depend on the load of the machine. */
static struct timespec span(void)
{
    return (struct timespec){.tv_sec = chance(2) ? 0 : 5000};
}

static long signal_set(void)
{
    uint64_t set = 0;

    for (int count = (int)chance(3); count > 0; count--)
        set |= 1ul << (ONE_OF(SIGUSR1, SIGUSR2, 35, 36, SIGPIPE, SIGCHLD) - 1);
    return lay(&set, sizeof set);
}

/* Builds a random iovec array. Each entry has its own buffer, or occasionally an invalid pointer. */
static struct iovec *vectors(int *count)
{
    struct iovec them[4];

    *count = (int)chance(5);
    for (int i = 0; i < 4; i++) {
        size_t length = chance(3) ? chance(100) : chance(2000);
        them[i] = (struct iovec){room(length), length};
        if (chance(20) == 0) {
            them[i].iov_base = (void *)odd_pointer();
        }
    }
    return (struct iovec *)lay(them, sizeof them);
}

static long address(void)
{
    if (chance(2)) {
        struct sockaddr_un name = {.sun_family = AF_UNIX, .sun_path = "socket"};
        if (chance(3) == 0)
            snprintf(name.sun_path, sizeof name.sun_path, "%c%u-%lu", 0, seed, chance(3));
        return lay(&name, sizeof name);
    }
    struct sockaddr_in port = {.sin_family = AF_INET, .sin_port = htons((uint16_t)(10000 + seed % 10000 + chance(3))),
                               .sin_addr.s_addr = htonl(INADDR_LOOPBACK)};
    return lay(&port, sizeof port);
}

static long messages(void)
{
    struct mmsghdr them[3];

    for (int i = 0; i < 3; i++) {
        int count;
        struct iovec *entries = vectors(&count);
        them[i] = (struct mmsghdr){.msg_hdr = {.msg_iov = entries, .msg_iovlen = (size_t)count}};
        if (chance(3) == 0) {
            them[i].msg_hdr.msg_control = memset(room(64), 0, 64);
            them[i].msg_hdr.msg_controllen = 64;
        }
        if (chance(4) == 0) {
            them[i].msg_hdr.msg_name = (void *)address();
            them[i].msg_hdr.msg_namelen = (socklen_t)ONE_OF(16, 110, 0);
        }
    }
    return lay(them, sizeof them);
}

/* Returns an argument that many calls treat as a number or as a pointer to one, depending on another argument. */
static long operand(void)
{
    int32_t numbers[32] = {0};

    for (int i = 0; i < 8; i++)
        numbers[i] = (int32_t)chance(4);
    return chance(2) ? (long)chance(8) : lay(numbers, sizeof numbers);
}

static long structure(char letter)
{
    int count;

    switch (letter) {
    case 'v': case 'w':
        return (long)vectors(&count);
    case 'a':
        return address();
    case 'M': case 'N':
        return messages();
    case 'S':
        return signal_set();
    case 'P': {
        struct pollfd them[4];
        for (int i = 0; i < 4; i++)
            them[i] = (struct pollfd){.fd = (int)descriptor('f'), .events = (short)chance(32)};
        return lay(them, sizeof them);
    }
    case 'F': {
        uint64_t bits[16] = {chance(1ul << 32) & chance(1ul << 32) & chance(1ul << 32)};
        return chance(2) ? lay(bits, sizeof bits) : 0;
    }
    case 't': {
        struct timespec time = span();
        return lay(&time, sizeof time);
    }
    case 'T': {
        struct itimerspec time = {.it_value = span(), .it_interval = span()};
        return lay(&time, sizeof time);
    }
    case 'E': {
        struct epoll_event event = {.events = ONE_OF(EPOLLIN, EPOLLOUT, EPOLLIN | EPOLLET, EPOLLIN | EPOLLONESHOT, 0),
            .data.u64 = chance(1000)};
        return lay(&event, sizeof event);
    }
    case 'R': {
        uint32_t length = (uint32_t)ONE_OF(0, 4, 16, 16, 110, 110, 200);
        return lay(&length, sizeof length);
    }
    case 'q': {
        int64_t offset = (int64_t)chance(3000);
        return chance(2) ? lay(&offset, sizeof offset) : 0;
    }
    case '#': {
        uint32_t cell[2] = {(uint32_t)chance(2), 0};
        return lay(cell, sizeof cell);
    }
    case 'H': {
        struct __user_cap_header_struct header = {.version = _LINUX_CAPABILITY_VERSION_3};
        return lay(&header, sizeof header);
    }
    case 'W': {
        uint64_t how[3] = {(uint64_t)ONE_OF(O_RDONLY, O_RDWR | O_CREAT, O_DIRECTORY, O_PATH), 0, chance(32)};
        how[1] = how[0] & O_CREAT ? 0600 : 0;
        return lay(how, sizeof how);
    }
    case 'Q': {
        siginfo_t info = {.si_signo = SIGUSR1, .si_code = (int)ONE_OF(SI_QUEUE, SI_MESGQ, -60, 0, 5),
            .si_value.sival_int = 77};
        return lay(&info, sizeof info);
    }
    case 'G': {
        struct sigevent event = {.sigev_notify = (int)ONE_OF(SIGEV_NONE, SIGEV_SIGNAL), .sigev_signo = 35,
            .sigev_value.sival_int = 5};
        return lay(&event, sizeof event);
    }
    case 'Z': {
        uint64_t pair[2] = {(uint64_t)signal_set(), 8};
        return lay(pair, sizeof pair);
    }
    case 'X':
        return text((const char *[]){"user.one", "user.two", "trusted.x", "plain", "/generated"}[chance(5)]);
    case 'A': case '>':
        return (long)room(chance(2) ? 4096 : 256);
    default: /* '<' */
        return (long)room(2048);
    }
}

long argument(char letter, int odd)
{
    switch (letter) {
    case 'p':
        return path(odd);
    case 'x':
        return odd ? odd_pointer() : operand();
    case '0': case 'e': case 'K': case 'u':
        return number(letter);
    case 'k':
        return odd ? 0x7fffffff : number(letter);
    case 'g':
        return odd ? ONE_OF(-1, 65, 1 << 20) : number(letter);
    case 'v': case 'w': case 'a': case 'M': case 'N': case 'S': case 'P': case 'F': case 't': case 'T': case 'E': case 'R':
    case 'q': case '#': case 'H': case 'W': case 'Q': case 'G': case 'Z': case 'X': case 'A': case '>': case '<':
        return odd ? odd_pointer() : structure(letter);
    default:
        return odd ? odd_number(letter) : number(letter);
    }
}
