/* Calls vDSO functions continuously, through addresses resolved at startup, from several threads and from signal handlers, so
 * that any stop finds it inside the vDSO. No clock may go backwards or stall, except the raw clock, which is per machine. No
 * two values from getrandom may be equal.
 *
 * usage: vdso LINES FILE: stops after LINES lines, or when FILE exists.
 */
#define _GNU_SOURCE
#include <elf.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/auxv.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <time.h>
#include <unistd.h>

enum { READERS = 3, ROUNDS = 4000, PAUSE_US_MAX = 100 * 1000 };

static const int64_t SECOND_NS = 1000 * 1000 * 1000;
/* Tolerance for the wall clocks of two machines, and for coarse clocks, whose timer tick can be late on a busy machine. */
static const int64_t SLACK_NS = 5 * SECOND_NS;

static int (*get_clock)(clockid_t, struct timespec *) = clock_gettime;
static int (*get_resolution)(clockid_t, struct timespec *) = clock_getres;
static int (*get_date)(struct timeval *, void *) = (int (*)(struct timeval *, void *))gettimeofday;
static time_t (*get_seconds)(time_t *) = time;
static int (*get_processor)(unsigned *, unsigned *, void *);
static ssize_t (*get_random)(void *, size_t, unsigned, void *, size_t);

static volatile int over;
static volatile sig_atomic_t interrupted;

static void wrong(const char *what, int64_t before, int64_t now)
{
    printf("wrong: %s: %lld, then %lld\n", what, (long long)before, (long long)now);
    fflush(stdout);
    _exit(1);
}

/* Looks up a vDSO symbol by name. Returns NULL if it does not exist. */
static void *lent(const char *name)
{
    const char *image = (const char *)getauxval(AT_SYSINFO_EHDR);
    if (!image)
        return NULL;
    const Elf64_Ehdr *header = (const void *)image;
    const Elf64_Phdr *parts = (const void *)(image + header->e_phoff);
    const Elf64_Dyn *entry = NULL;
    const char *base = NULL;
    for (int part = 0; part < header->e_phnum; part++) {
        if (parts[part].p_type == PT_LOAD && !base)
            base = image + parts[part].p_offset - parts[part].p_vaddr;
        if (parts[part].p_type == PT_DYNAMIC)
            entry = (const void *)(image + parts[part].p_offset);
    }
    const Elf64_Sym *symbols = NULL;
    const char *names = NULL;
    for (; entry && entry->d_tag != DT_NULL; entry++) {
        if (entry->d_tag == DT_SYMTAB)
            symbols = (const void *)(base + entry->d_un.d_ptr);
        if (entry->d_tag == DT_STRTAB)
            names = base + entry->d_un.d_ptr;
    }
    /* The string table follows the symbol table. */
    for (const Elf64_Sym *symbol = symbols; symbol && (const char *)symbol < names; symbol++)
        if (symbol->st_shndx != SHN_UNDEF && !strcmp(names + symbol->st_name, name))
            return (void *)(base + symbol->st_value);
    return NULL;
}

#define BORROW(function, name)            \
    do {                                  \
        void *found = lent(name);         \
        if (found)                        \
            function = (__typeof__(function))found; \
    } while (0)

static int64_t clock_ns(clockid_t clock)
{
    struct timespec now;
    if (get_clock(clock, &now))
        wrong("a clock is missing", clock, 0);
    return now.tv_sec * SECOND_NS + now.tv_nsec;
}

static void handle(int number)
{
    (void)number;
    int64_t before = clock_ns(CLOCK_MONOTONIC), now = clock_ns(CLOCK_MONOTONIC);
    if (now < before)
        wrong("the monotonic clock in a handler", before, now);
    interrupted++;
}

struct random_state {
    uint32_t bytes, protection, flags, reserved[13];
};

static void *random_state(size_t *bytes)
{
    struct random_state wanted;
    if (!get_random || get_random(NULL, 0, 0, &wanted, ~0ul))
        return NULL;
    *bytes = wanted.bytes;
    void *state = mmap(NULL, wanted.bytes, wanted.protection, wanted.flags, -1, 0);
    return state == MAP_FAILED ? NULL : state;
}

/* The clocks, and how far each may go backwards after a migration to another machine. */
static const struct {
    const char *name;
    clockid_t clock;
    int64_t back_ns;
} CLOCKS[] = {
    {"monotonic", CLOCK_MONOTONIC, 0},
    {"raw", CLOCK_MONOTONIC_RAW, SLACK_NS},
    {"coarse", CLOCK_MONOTONIC_COARSE, 0},
    {"boot-time", CLOCK_BOOTTIME, 0},
};
enum { CLOCK_COUNT = sizeof CLOCKS / sizeof *CLOCKS };

static void look(int64_t last[CLOCK_COUNT])
{
    for (int i = 0; i < CLOCK_COUNT; i++) {
        int64_t now = clock_ns(CLOCKS[i].clock);
        if (now < last[i] - CLOCKS[i].back_ns)
            wrong(CLOCKS[i].name, last[i], now);
        last[i] = now;
    }
    struct timeval date;
    struct timespec resolution;
    unsigned processor = 0, group = 0;
    get_date(&date, NULL);
    int64_t date_ns = date.tv_sec * SECOND_NS + date.tv_usec * 1000;
    int64_t others[] = {clock_ns(CLOCK_REALTIME), clock_ns(CLOCK_REALTIME_COARSE), get_seconds(NULL) * SECOND_NS};
    for (int i = 0; i < 3; i++)
        if (llabs(others[i] - date_ns) > SLACK_NS)
            wrong("two ways to read the date", date_ns, others[i]);
    if (get_resolution(CLOCK_MONOTONIC, &resolution) || resolution.tv_sec || !resolution.tv_nsec)
        wrong("the resolution", resolution.tv_sec, resolution.tv_nsec);
    if (get_processor && (get_processor(&processor, &group, NULL) || processor > 8192))
        wrong("the processor", 0, processor);
}

/* Runs rounds in a loop. Each output line stands for ROUNDS of them. */
static void *read_on(void *writes)
{
    char **args = writes;
    int64_t last[CLOCK_COUNT] = {0}, before[CLOCK_COUNT] = {0};
    uint64_t number[2] = {0}, earlier[2] = {0};
    size_t state_bytes = 0;
    void *state = random_state(&state_bytes);
    for (long line = 1; args ? line <= atol(args[1]) && access(args[2], F_OK) : !over; line++) {
        for (int round = 0; round < ROUNDS; round++) {
            look(last);
            if (state && get_random(number, sizeof number, 0, state, state_bytes) != sizeof number)
                wrong("getrandom", sizeof number, 0);
            if (state && !memcmp(number, earlier, sizeof number))
                wrong("the same random number", (int64_t)earlier[0], (int64_t)number[0]);
            memcpy(earlier, number, sizeof number);
        }
        for (int i = 0; i < CLOCK_COUNT; i++) {
            int is_still = CLOCKS[i].clock == CLOCK_MONOTONIC_COARSE ? last[0] - last[i] > SLACK_NS
                                                                     : last[i] + CLOCKS[i].back_ns <= before[i];
            if (is_still)
                wrong("a clock stands still", before[i], last[i]);
            before[i] = last[i];
        }
        if (args) {
            printf("%ld %d rounds\n", line, ROUNDS);
            fflush(stdout);
        }
    }
    return NULL;
}

/* The pause grows with the time that a signal takes. On an emulated guest, a fixed rate would leave no time for the rounds. */
static void *pester(void *readers)
{
    for (unsigned turn = 0; !over; turn++) {
        int handled = interrupted;
        int64_t sent_ns = clock_ns(CLOCK_MONOTONIC);
        pthread_kill(((pthread_t *)readers)[turn % READERS], SIGUSR1);
        do
            usleep(300);
        while (interrupted == handled && !over);
        int64_t pause_us = 4 * (clock_ns(CLOCK_MONOTONIC) - sent_ns) / 1000;
        usleep(pause_us < PAUSE_US_MAX ? pause_us : PAUSE_US_MAX);
    }
    return NULL;
}

int main(int argc, char **argv)
{
    pthread_t readers[READERS] = {pthread_self()}, pest;
    if (argc != 3) {
        fprintf(stderr, "usage: vdso LINES FILE\n");
        return 2;
    }
    BORROW(get_clock, "__vdso_clock_gettime");
    BORROW(get_resolution, "__vdso_clock_getres");
    BORROW(get_date, "__vdso_gettimeofday");
    BORROW(get_seconds, "__vdso_time");
    BORROW(get_processor, "__vdso_getcpu");
    BORROW(get_random, "__vdso_getrandom");
    signal(SIGUSR1, handle);
    for (int i = 1; i < READERS; i++)
        pthread_create(&readers[i], NULL, read_on, NULL);
    pthread_create(&pest, NULL, pester, readers);
    read_on(argv);
    /* On a busy machine a short run can end before the thread that sends the signals has started. */
    for (int waited_ms = 0; !interrupted && waited_ms < 10000; waited_ms++)
        usleep(1000);
    over = 1;
    pthread_join(pest, NULL);
    for (int i = 1; i < READERS; i++)
        pthread_join(readers[i], NULL);
    puts(interrupted ? "end" : "wrong: nothing interrupted it");
    return 0;
}
