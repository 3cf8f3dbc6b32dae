/* Runs programs that are generated from seeds, one after the other. Each changes an arena of addresses at random and checks it
 * against a model.
 *
 * usage: address_space FIRST COUNT DIRECTORY CLASSES native|migrating [trace]
 *
 * Each program prints its log and the line "end". The log depends on the seed and on CLASSES alone; a line with "WRONG" reports a
 * difference from the model. CLASSES lists the classes of operations that programs may use, as in "protect,remap" or "all,-fork";
 * every program uses a class that has a "+". With "migrating", a program that is at home waits every few steps until it is away
 * again, unless its mappings keep it at home. With "trace" every line is written at once, which shows where a program hangs.
 *
 * All programs run in one process, because a child that is at home would not migrate with its parent.
 */
#define _GNU_SOURCE
#include "model.h"

#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <setjmp.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

enum { STEPS = 80, STEPS_AT_HOME_MAX = 16, THREADS_MAX = 2, LINE_BYTES = 200, LOG_BYTES = 64 * 1024 };

/* Each seed has its own addresses, so that state which homing keeps from one program does not affect the next. */
#define ARENAS 0x200000000000ul
#define ARENA_DISTANCE (1ul << 20)

/* A program uses a random subset of the classes, so that no operation always hides the effect of another. Classes that bring a
 * program home are rare, since that takes long and the steps at home show little. */
static const struct {
    const char *name;
    unsigned percent;
} classes[CLASSES] = {
    [PROTECT] = {"protect", 70},
    [DENIED_PROTECT] = {"denied_protect", 10},
    [REMAP] = {"remap", 60},
    [ADVISE] = {"advise", 60},
    [FORK_ADVICE] = {"fork_advice", 60},
    [GUARDS] = {"guards", 15},
    [PRIVATE_FILES] = {"private_files", 85},
    [SHARED_FILES] = {"shared_files", 35},
    [FILE_WRITES] = {"file_writes", 35},
    [FILE_REMAP] = {"file_remap", 10},
    [SHARED_MEMORY] = {"shared_memory", 25},
    [MEMFD] = {"memfd", 10},
    [POINTERS] = {"pointers", 60},
    [BAD_POINTERS] = {"bad_pointers", 40},
    [PARTIAL_BUFFERS] = {"partial_buffers", 10},
    [MAPS] = {"maps", 25},
    [FORK] = {"fork", 25},
    [THREADS] = {"threads", 20},
};

/* Lets a migration begin or proceed between two steps. */
static void pause_briefly(void)
{
    note("sleep");
    usleep((useconds_t)below(4000));
}

#define ALWAYS CLASSES

static const struct {
    void (*run)(void);
    enum class class;
    unsigned weight;
} operations[] = {
    {map_anonymous, ALWAYS, 10},
    {unmap, ALWAYS, 4},
    {load, ALWAYS, 8},
    {store, ALWAYS, 12},
    {check_memory, ALWAYS, 2},
    {pause_briefly, ALWAYS, 4},
    {protect, PROTECT, 8},
    {remap, REMAP, 10},
    {advise, ADVISE, 8},
    {advise_on_fork, FORK_ADVICE, 4},
    {guard, GUARDS, 6},
    {map_private_file, PRIVATE_FILES, 10},
    {map_shared_file, SHARED_FILES, 4},
    {write_file, FILE_WRITES, 6},
    {resize_file, FILE_WRITES, 2},
    {close_writer, FILE_WRITES, 4},
    {check_file, FILE_WRITES, 2},
    {map_shared_memory, SHARED_MEMORY, 4},
    {map_memfd, MEMFD, 4},
    {pass_pointer, POINTERS, 8},
    {pass_bad_pointer, BAD_POINTERS, 6},
    {pass_partial_buffer, PARTIAL_BUFFERS, 3},
    {check_maps, MAPS, 2},
    {check_in_child, FORK, 2},
};

static struct thread {
    unsigned number;
    uint64_t random;
    jmp_buf end;
    atomic_bool is_tied_to_home;
    size_t logged;
    char log[LOG_BYTES];
    struct model model;
} threads[THREADS_MAX];

static __thread struct thread *self;
static unsigned long seed;
static unsigned allowed_classes, forced_classes, used_classes;
static bool is_migrating, is_traced;
static pid_t first_process;

bool uses(enum class class)
{
    return class == ALWAYS || used_classes >> class & 1;
}

/* SplitMix64. */
static uint64_t next_random(void)
{
    uint64_t mixed = self->random += 0x9e3779b97f4a7c15;

    mixed = (mixed ^ mixed >> 30) * 0xbf58476d1ce4e5b9;
    mixed = (mixed ^ mixed >> 27) * 0x94d049bb133111eb;
    return mixed ^ mixed >> 31;
}

size_t below(size_t limit)
{
    return next_random() % limit;
}

void randomize(unsigned char *bytes, size_t length)
{
    for (size_t i = 0; i < length; i += 8) {
        uint64_t word = next_random();
        memcpy(bytes + i, &word, length - i < 8 ? length - i : 8);
    }
}

static void flush(struct thread *thread)
{
    /* A migration may cut a write short. */
    for (size_t done = 0; done < thread->logged;) {
        ssize_t count = write(STDOUT_FILENO, thread->log + done, thread->logged - done);
        if (count <= 0)
            exit(3);
        done += (size_t)count;
    }
    thread->logged = 0;
}

static void log_line(const char *prefix, const char *format, va_list arguments, const char *suffix)
{
    char text[LINE_BYTES];

    vsnprintf(text, sizeof text, format, arguments);
    if (self->logged + 2 * LINE_BYTES > LOG_BYTES)
        abort();
    self->logged += (size_t)sprintf(self->log + self->logged, "%lu.%u %s%s%s\n", seed, self->number, prefix, text, suffix);
    /* The lines of two threads would appear in no fixed order. */
    if (is_traced && self->number == 0)
        flush(self);
}

#define LOG_LINE(prefix, format, suffix) \
    do { \
        va_list arguments; \
        va_start(arguments, format); \
        log_line(prefix, format, arguments, suffix); \
        va_end(arguments); \
    } while (0)

void note(const char *format, ...)
{
    /* A child logs only differences, so a difference is the first line that a native run lacks. */
    if (getpid() == first_process)
        LOG_LINE("", format, "");
}

bool note_call(long result, const char *format, ...)
{
    char outcome[64];

    if (result == -1)
        sprintf(outcome, " = %s", strerrorname_np(errno));
    else
        sprintf(outcome, " = %ld", result);
    LOG_LINE("", format, outcome);
    return result != -1;
}

void wrong(const char *format, ...)
{
    LOG_LINE(getpid() == first_process ? "WRONG: " : "WRONG in a child: ", format, "");
    if (getpid() != first_process) {
        flush(self);
        _exit(1);
    }
    longjmp(self->end, 1);
}

long must(long result, const char *call)
{
    if (result == -1)
        wrong("%s failed with %s", call, strerrorname_np(errno));
    return result;
}

/* A deputy is traced, a process at home is not. */
static bool is_away(void)
{
    char status[512] = "";
    int fd = (int)must(open("/proc/self/status", O_RDONLY), "open");

    must(read(fd, status, sizeof status - 1), "read");
    close(fd);
    return !strstr(status, "TracerPid:\t0\n");
}

static void wait_until_away(void)
{
    while (is_migrating && !threads[0].is_tied_to_home && !threads[1].is_tied_to_home && !is_away())
        usleep(2000);
}

static void step(void)
{
    enum { COUNT = sizeof operations / sizeof *operations };
    size_t total = 0, i;

    for (i = 0; i < COUNT; i++)
        total += uses(operations[i].class) ? operations[i].weight : 0;
    size_t chosen = below(total);
    for (i = 0; !uses(operations[i].class) || chosen >= operations[i].weight; i++)
        chosen -= uses(operations[i].class) ? operations[i].weight : 0;
    operations[i].run();
}

static void *run_thread(void *thread)
{
    self = thread;
    model = memset(&self->model, 0, sizeof *model);
    model->arena = (unsigned char *)(ARENAS + (seed % (1 << 20) * THREADS_MAX + self->number) * ARENA_DISTANCE);
    if (setjmp(self->end) == 0) {
        create_files(self->number);
        for (int i = 0; i < STEPS; i++) {
            if (i % STEPS_AT_HOME_MAX == 0)
                wait_until_away();
            step();
            self->is_tied_to_home = is_tied_to_home();
        }
        if (uses(FORK))
            check_in_child();
        check_memory();
        munmap(model->arena, PAGES * PAGE);
        check_files();
    }
    munmap(model->arena, PAGES * PAGE);
    remove_files();
    self->is_tied_to_home = false;
    return NULL;
}

static void run_program(void)
{
    pthread_t second;

    for (unsigned i = 0; i < THREADS_MAX; i++) {
        threads[i].number = i;
        threads[i].random = seed * THREADS_MAX + i;
    }
    self = &threads[0];
    used_classes = forced_classes & allowed_classes;
    for (int i = 0; i < CLASSES; i++)
        used_classes |= (unsigned)(below(100) < classes[i].percent) << i & allowed_classes;
    if (uses(THREADS) && pthread_create(&second, NULL, run_thread, &threads[1]) != 0)
        exit(3);
    run_thread(&threads[0]);
    if (uses(THREADS))
        pthread_join(second, NULL);
    flush(&threads[0]);
    threads[1].logged += (size_t)sprintf(threads[1].log + threads[1].logged, "end\n");
    flush(&threads[1]);
}

static void parse_classes(char *list)
{
    for (char *name = strtok(list, ","); name; name = strtok(NULL, ",")) {
        bool removes = *name == '-', forces = *name == '+';
        const char *bare = name + (removes || forces);
        unsigned named = 0;
        for (int i = 0; i < CLASSES; i++)
            if (strcmp(bare, classes[i].name) == 0 || strcmp(bare, "all") == 0)
                named |= 1u << i;
        if (named == 0) {
            fprintf(stderr, "%s is not a class of operations; use: all", bare);
            for (int i = 0; i < CLASSES; i++)
                fprintf(stderr, ", %s", classes[i].name);
            fputc('\n', stderr);
            exit(2);
        }
        allowed_classes = removes ? allowed_classes & ~named : allowed_classes | named;
        forced_classes |= forces ? named : 0;
    }
}

int main(int argc, char **argv)
{
    if (argc < 6 || chdir(argv[3]) != 0) {
        fputs("usage: address_space FIRST COUNT DIRECTORY CLASSES native|migrating [trace]\n", stderr);
        return 2;
    }
    unsigned long first = strtoul(argv[1], NULL, 10), count = strtoul(argv[2], NULL, 10);

    parse_classes(argv[4]);
    is_migrating = strcmp(argv[5], "migrating") == 0;
    is_traced = argc > 6;
    first_process = getpid();
    catch_faults();
    for (seed = first; seed < first + count; seed++)
        run_program();
    return 0;
}
