/* Makes random system calls one at a time and records what each writes to memory. */
#define _GNU_SOURCE
#include "play.h"

#include <dirent.h>
#include <errno.h>
#include <stdio.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <unistd.h>

/* PATIENCE_US is how long a call may block before a signal interrupts it. */
/* A timer repeats more slowly than it starts. If forwarding a signal and a call took longer than its period, as on a slow
 * machine, the call that stops it would never get through. */
enum { PATIENCE_US = 3000, TICK_AGAIN_US = 30000 };

static __thread unsigned char before[ARENA_BYTES];

/* The arena ends in zeros, so that anything that starts there is harmless. */
static void fill_arena(void)
{
    static unsigned char pattern[ARENA_BYTES];
    static int filled;

    if (!__atomic_load_n(&filled, __ATOMIC_ACQUIRE)) {
        for (int i = 0; i < ARENA_BYTES - 256; i++)
            pattern[i] = (unsigned char)((uint64_t)(i + 1) * 0x9e3779b97f4a7c15ull >> 56);
        __atomic_store_n(&filled, 1, __ATOMIC_RELEASE);
    }
    memcpy(arena, pattern, ARENA_BYTES);
}

static int is_inside(uintptr_t at, size_t count)
{
    return at - (uintptr_t)arena <= ARENA_BYTES - count;
}

static void blank(unsigned char *at, size_t from, size_t count)
{
    at += from;
    if (is_inside((uintptr_t)at, count) && memcmp(at, before + (at - arena), count) != 0)
        memset(at, 0xee, count);
}

static void settle(enum unsteady unsteady, unsigned char *at, long result)
{
    size_t room;
    long next;

    switch (unsteady) {
    case STEADY:
        break;
    case STAT:
        blank(at, offsetof(struct stat, st_ino), 8);
        blank(at, offsetof(struct stat, st_atim), 48);
        break;
    case STATX:
        blank(at, offsetof(struct statx, stx_ino), 8);
        blank(at, offsetof(struct statx, stx_atime), 64);
        blank(at, 0x90, 8);
        break;
    case STATFS: /* free blocks and files */
        blank(at, 24, 32);
        break;
    case SYSINFO: /* all but the amount of memory */
        blank(at, 0, 32);
        blank(at, 40, 64);
        break;
    case DENTS: case DENTS64:
        if (result < 0 || result > ARENA_BYTES || !is_inside((uintptr_t)at, (size_t)result))
            break;
        for (next = 0; next < result; next += *(uint16_t *)(at + next + 16))
            blank(at + next, 0, 16);
        break;
    case SPAN:
        blank(at, 0, 16);
        break;
    case SPANS:
        blank(at, 0, 32);
        break;
    case WHOLE:
        room = ARENA_BYTES - (size_t)(at - arena);
        blank(at, 0, result <= 0 ? 144 : (size_t)result < room ? (size_t)result : room);
        break;
    case PROCESS:
    case ORDER:
        break;
    }
}

static size_t show(char *to, size_t room, char letter, long value)
{
    unsigned char *at = (unsigned char *)value;
    int is_own = at >= arena && at < arena + ARENA_BYTES + 2 * PAGE;

    if ((letter == 'p' || letter == 'X') && at >= arena && at < arena + ARENA_BYTES - 64)
        return (size_t)snprintf(to, room, "\"%.40s\"", (char *)at);
    if (is_own)
        return (size_t)snprintf(to, room, "@%lx", at - arena);
    if (value && ((letter == 'k' && value == getpid()) || letter == 'K'))
        return (size_t)snprintf(to, room, "self");
    return (size_t)snprintf(to, room, value > -4096 && value < 65536 ? "%ld" : "0x%lx", value);
}

static void patience(int on)
{
    struct itimerval timer = {.it_value.tv_usec = on * PATIENCE_US, .it_interval.tv_usec = on * TICK_AGAIN_US};

    setitimer(ITIMER_REAL, &timer, NULL);
}

static void note_call(const char *shown, const struct call_kind *kind, long result, int signals)
{
    int first = 0, last = ARENA_BYTES;
    char memory[64] = "", value[32];

    while (first < ARENA_BYTES && memcmp(arena + first, before + first, 64) == 0)
        first += 64;
    while (first < ARENA_BYTES && arena[first] == before[first])
        first++;
    while (last > first && arena[last - 1] == before[last - 1])
        last--;
    if (first < last)
        snprintf(memory, sizeof memory, " wrote @%x-%x %016lx", first, last,
                 hash(arena + first, (size_t)(last - first)));
    if (kind->unsteady == ORDER && result > 0)
        snprintf(value, sizeof value, "different"); /* The order depends on kernel addresses. */
    else if (kind->unsteady == PROCESS && result > 0)
        snprintf(value, sizeof value, "%s", result == getpid() ? "self" : result == getppid() ? "parent" : "another");
    else
        show(value, sizeof value, 0, result < 0 ? -1 : result);
    note("%s = %s %s%s%s", shown, value, error_name(result), memory, signals == signals_taken ? "" : " and a signal");
}

static long make(const struct call_kind *kind, const long *a)
{
    long result;

    if (kind->waits)
        patience(1);
    result = raw(kind->nr, a[0], a[1], a[2], a[3], a[4], a[5]);
    if (kind->waits)
        patience(0);
    return result;
}

/* Repeats a call with a timeout that was interrupted. If it times out immediately with nothing ready, it merely raced with the
 * signal on a busy machine, as it can natively. If the call has something to report, the interruption counts. */
static long unless_timed_out(const struct call_kind *kind, const long *a)
{
    memcpy(arena, before, ARENA_BYTES);
    return make(kind, a) == 0 ? 0 : -EINTR;
}

void play_call(void)
{
    const struct call_kind *kind = &call_kinds[chance(call_kinds_count)];
    size_t count = strlen(kind->arguments), used;
    int odd = chance(3) ? -1 : (int)chance(6), signals = signals_taken;
    long a[6] = {0}, result;
    char shown[512], part[64];

    fill_arena();
    room_used = 0;
    oddity = NULL;
    used = (size_t)snprintf(shown, sizeof shown, "%s(", kind->name);
    for (size_t i = 0; i < count; i++) {
        a[i] = argument(kind->arguments[i], odd == (int)i);
        used += (size_t)snprintf(shown + used, sizeof shown - used, i ? ", " : "");
        used += show(shown + used, sizeof shown - used, kind->arguments[i], a[i]);
    }
    snprintf(shown + used, sizeof shown - used, ")%s%s", oddity ? " " : "", oddity ? oddity : "");
    snprintf(part, sizeof part, "%s/%s", kind->name, oddity ? oddity : "");
    if (is_left_out(kind->name) || (oddity && (is_left_out(oddity) || is_left_out(part))))
        return;
    memcpy(before, arena, ARENA_BYTES);
    result = make(kind, a);
    if (result == -EINTR && strpbrk(kind->arguments, "tj"))
        result = unless_timed_out(kind, a);
    settle(kind->unsteady, (unsigned char *)a[kind->where], result);
    note_call(shown, kind, result, signals);
}
