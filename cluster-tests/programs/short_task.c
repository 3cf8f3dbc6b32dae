/*
 * short_task NAME [MODE]: sets up state that a migration must keep, writes NAME.pid, and waits for NAME.go. It then checks
 * that state, and appends to NAME.log where it runs: "home", "founder" or "adopted".
 *
 *   spin      computes until it is away, before it waits
 *   exec      executes itself again and again instead of waiting
 *   mapped    maps NAME.data, and finally waits until its first byte is "2"
 *   reading   has a shared, read-only mapping of NAME.data
 *   shared, thread, hidden   has shared memory, has a second thread, or is not dumpable
 *   sibling   shares its address space with a process that is not its child
 *   changing  see change_once_adopted()
 *   a number  computes instead of waiting, and then expects that number in NAME.data
 */
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <sched.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#define CHECK(condition) ((condition) ? (void)0 : (fprintf(stderr, "%s: %s\n", name, #condition), exit(1)))

static const char *name;
static volatile unsigned pattern[1 << 16];

static const char *path(const char *extension)
{
    static char text[256];

    snprintf(text, sizeof text, "%s.%s", name, extension);
    return text;
}

/* Returns the number after `key` in a file. */
static int number_in(const char *file, const char *key, size_t key_length)
{
    char text[2048] = "", *found;
    int fd = open(file, O_RDONLY);

    CHECK(read(fd, text, sizeof text - 1) > 0 && close(fd) == 0);
    CHECK(found = memmem(text, sizeof text, key, key_length));
    return atoi(found + key_length);
}

static int warden(void)
{
    return number_in("/proc/self/status", "TracerPid:", 10);
}

static const char *place(void)
{
    char arguments[64];
    int tracer = warden();

    if (!tracer)
        return "home";
    snprintf(arguments, sizeof arguments, "/proc/%d/cmdline", tracer);
    return number_in(arguments, "--pid", 6) == getpid() ? "founder" : "adopted";
}

static double seconds(clockid_t clock)
{
    struct timespec now;

    clock_gettime(clock, &now);
    return (double)now.tv_sec + (double)now.tv_nsec / 1e9;
}

static void compute(double duration)
{
    for (double end = seconds(CLOCK_PROCESS_CPUTIME_ID) + duration; seconds(CLOCK_PROCESS_CPUTIME_ID) < end;)
        for (volatile int i = 0; i < 5000000; i++) {
        }
}

static void on_interrupt(int number)
{
    _exit(40 + number);
}

static void *sleep_forever(void *unused)
{
    for (;;)
        pause();
    return unused;
}

static int wait_for_go(void *file)
{
    while (access(file, F_OK) != 0)
        usleep(50000);
    return 0;
}

/* Computes until any task is adopted. All then sleep until the FIFO "call" is opened,
 * and adopted ones make calls until "stop" exists. */
static void change_once_adopted(void)
{
    compute(0.45);
    int is_adopted = !strcmp(place(), "adopted");

    if (is_adopted)
        dprintf(open("adopted.pid", O_WRONLY | O_CREAT | O_EXCL, 0666), "%d\n", getpid());
    if (access("adopted.pid", F_OK) != 0)
        return;
    close(open("call", O_RDONLY));
    while (access("stop", F_OK) != 0)
        CHECK((is_adopted ? utimensat(AT_FDCWD, "adopted.pid", NULL, 0) : usleep(200000)) == 0);
}

int main(int argc, char **argv)
{
    const char *mode = argc > 2 ? argv[2] : "";
    const struct rlimit limit = {1 << 28, 1 << 28};
    volatile char *mapped = NULL;
    double started = seconds(CLOCK_MONOTONIC);
    pthread_t thread;
    int tokens[2];
    char token;

    name = argv[1];
    if (!strcmp(mode, "changing")) {
        change_once_adopted();
        return 0;
    }
    for (unsigned i = 0; i < 1 << 16; i += 64)
        pattern[i] = ~i;
    signal(SIGINT, on_interrupt);
    alarm(1000);
    CHECK(pipe2(tokens, O_CLOEXEC) == 0 && write(tokens[1], "+", 1) == 1 && setrlimit(RLIMIT_DATA, &limit) == 0);
    if (!strcmp(mode, "mapped"))
        mapped = mmap(NULL, 1, PROT_READ, MAP_PRIVATE, open(path("data"), O_RDONLY), 0);
    if (!strcmp(mode, "reading"))
        CHECK(mmap(NULL, 1, PROT_READ, MAP_SHARED, open(path("data"), O_RDONLY), 0) != MAP_FAILED);
    if (!strcmp(mode, "shared"))
        CHECK(mmap(NULL, 1, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0) != MAP_FAILED);
    if (!strcmp(mode, "thread"))
        CHECK(pthread_create(&thread, NULL, sleep_forever, NULL) == 0);
    if (!strcmp(mode, "sibling"))
        CHECK(clone(wait_for_go, (char *)malloc(1 << 16) + (1 << 16), CLONE_VM | CLONE_PARENT, strdup(path("go"))) > 0);
    if (!strcmp(mode, "hidden"))
        CHECK(prctl(PR_SET_DUMPABLE, 0) == 0);
    dprintf(open(path("pid"), O_WRONLY | O_CREAT | O_CLOEXEC, 0666), "%d\n", getpid());

    while (!strcmp(mode, "spin") && !warden())
        compute(0.05);
    if (atoi(mode)) {
        compute(0.45);
        CHECK(number_in(path("data"), "=", 1) == atoi(mode));
    }
    while (!atoi(mode) && access(path("go"), F_OK) != 0)
        CHECK((strcmp(mode, "exec") ? usleep(50000) : execvp(argv[0], argv)) == 0);

    for (unsigned i = 0; i < 1 << 16; i += 64)
        CHECK(pattern[i] == ~i);
    CHECK(alarm(0) > 0 && seconds(CLOCK_MONOTONIC) >= started);
    CHECK(read(tokens[0], &token, 1) == 1 && token == '+');
    CHECK(mmap(NULL, 1 << 28, PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0) == MAP_FAILED);
    CHECK(!mapped || *mapped == '1');
    dprintf(open(path("log"), O_WRONLY | O_CREAT | O_APPEND, 0666), "%s\n", place());
    while (mapped && *mapped != '2')
        usleep(10000);
    return 0;
}
