#define _GNU_SOURCE
#include "record.h"

#include <errno.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <unistd.h>

enum { TEXT_BYTES = 64 * 1024, LINE_BYTES = 2048 };

__thread unsigned char *arena;
unsigned seed;
const char *left_out = "";

static __thread struct {
    uint64_t random;
    unsigned number, lines;
    size_t used;
    char text[TEXT_BYTES];
} own;
static unsigned actors = 1;

void become(unsigned actor)
{
    unsigned char *at = ARENAS + actor % ACTORS_MAX * ARENA_STRIDE;

    own.random = ((uint64_t)seed << 16 | actor) * 0x9e3779b97f4a7c15ull;
    own.number = actor;
    own.lines = 0;
    own.used = 0;
    if (mmap(at, ARENA_BYTES, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0) != at ||
        mmap(at + ARENA_BYTES, PAGE, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0) == MAP_FAILED)
        _exit(99);
    arena = at;
}

unsigned next_actor(void)
{
    return __atomic_fetch_add(&actors, 1, __ATOMIC_RELAXED);
}

void flush(void)
{
    static pthread_mutex_t one = PTHREAD_MUTEX_INITIALIZER;
    struct rlimit limit;
    size_t done = 0;

    /* The program's file size limit must not apply to the record. */
    pthread_mutex_lock(&one);
    getrlimit(RLIMIT_FSIZE, &limit);
    setrlimit(RLIMIT_FSIZE, &(struct rlimit){limit.rlim_max, limit.rlim_max});
    while (done < own.used) {
        ssize_t count = write(RECORD, own.text + done, own.used - done);
        if (count <= 0 && errno != EINTR)
            break;
        done += count > 0 ? (size_t)count : 0;
    }
    own.used = 0;
    setrlimit(RLIMIT_FSIZE, &limit);
    pthread_mutex_unlock(&one);
}

uint64_t chance(uint64_t below)
{
    return chance_of(&own.random, below);
}

/* SplitMix64 (Steele, Lea and Flood, OOPSLA 2014). */
uint64_t chance_of(uint64_t *state, uint64_t below)
{
    uint64_t mixed = *state += 0x9e3779b97f4a7c15ull;

    mixed = (mixed ^ mixed >> 30) * 0xbf58476d1ce4e5b9ull;
    mixed = (mixed ^ mixed >> 27) * 0x94d049bb133111ebull;
    return ((mixed ^ mixed >> 31) >> 11) % below;
}

void note(const char *format, ...)
{
    char *line;
    int count;
    va_list values;

    if (own.used + LINE_BYTES > TEXT_BYTES)
        flush();
    line = own.text + own.used;
    count = snprintf(line, 64, "%u.%u.%u ", seed, own.number, own.lines++);
    va_start(values, format);
    count += vsnprintf(line + count, LINE_BYTES - 64, format, values);
    va_end(values);
    if (count > LINE_BYTES - 2)
        count = LINE_BYTES - 2;
    for (int i = 0; i < count; i++)
        if ((unsigned char)line[i] < ' ')
            line[i] = '?';
    line[count] = '\n';
    own.used += (size_t)count + 1;
}

void note_result(const char *what, long result)
{
    note("%s = %ld %s", what, result < 0 ? -1 : result, error_name(result));
}

uint64_t hash(const void *bytes, size_t count)
{
    const unsigned char *at = bytes;
    uint64_t sum = count;

    for (; count >= 8; count -= 8, at += 8) {
        uint64_t word;
        memcpy(&word, at, 8);
        sum = (sum ^ word) * 0x9e3779b97f4a7c15ull;
        sum ^= sum >> 29;
    }
    for (; count > 0; count--, at++)
        sum = (sum ^ *at) * 0x100000001b3ull;
    return sum ^ sum >> 32;
}

const char *error_name(long result)
{
    const char *name = result < 0 && result >= -4095 ? strerrorname_np((int)-result) : "ok";

    return name ? name : "an unknown error";
}

long raw(long nr, long a, long b, long c, long d, long e, long f)
{
    long result;
    register long r10 __asm__("r10") = d, r8 __asm__("r8") = e, r9 __asm__("r9") = f;

    __asm__ volatile("syscall"
                     : "=a"(result)
                     : "a"(nr), "D"(a), "S"(b), "d"(c), "r"(r10), "r"(r8), "r"(r9)
                     : "rcx", "r11", "memory");
    return result;
}

int is_left_out(const char *what)
{
    size_t length = strlen(what);

    for (const char *at = left_out; (at = strstr(at, what)); at += length)
        if ((at == left_out || at[-1] == ',') && (at[length] == ',' || at[length] == 0))
            return 1;
    return 0;
}
