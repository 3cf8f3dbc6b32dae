/* Makes system calls of one kind and reports their latency.
 *
 * usage: calls FILE
 * Prints "ready". Each input line is "KIND COUNT"; each reply is "TOTAL_NS P50_NS P99_NS". Kinds: getppid; lseek and fstat
 * of FILE; stat of its path; read64, which reads 64 KiB of FILE and wraps around at its end; pipe, which sends one byte
 * through a pipe; write4 and write64, which write 4 and 64 KiB to FILE.new; read4m and write4m, which transfer the first
 * 4 MiB of these files; fork, which waits for a child that exits at once; exec, whose child executes /bin/true; access,
 * which is no system call but an atomic addition in shared memory.
 */
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { READ_BYTES = 64 * 1024, WRITE_BYTES = 4096, WRITES_PER_PASS = 32, COUNT_MAX = 1000000 };

enum { LARGE_BYTES = 4 << 20 };

static char buffer[READ_BYTES];
static int file, copy, ends[2];
static const char *path;

static void getppid_once(void)
{
    syscall(SYS_getppid);
}

static void lseek_once(void)
{
    if (lseek(file, 0, SEEK_SET) != 0)
        exit(1);
}

static void fstat_once(void)
{
    struct stat status;

    if (syscall(SYS_fstat, file, &status) != 0)
        exit(1);
}

static void stat_once(void)
{
    struct stat status;

    if (stat(path, &status) != 0)
        exit(1);
}

static void read64_once(void)
{
    ssize_t got = read(file, buffer, READ_BYTES);

    if (got == 0 && lseek(file, 0, SEEK_SET) == 0)
        got = read(file, buffer, READ_BYTES);
    if (got != READ_BYTES)
        exit(1);
}

static void pipe_once(void)
{
    char byte = 'x';

    if (write(ends[1], &byte, 1) != 1 || read(ends[0], &byte, 1) != 1)
        exit(1);
}

static void write4_once(void)
{
    if (write(copy, buffer, WRITE_BYTES) != WRITE_BYTES)
        exit(1);
}

/* Overwrites the same pages, so that the time to allocate new ones does not count. */
static void write64_once(void)
{
    static unsigned writes;

    if (++writes % WRITES_PER_PASS == 0 && lseek(copy, 0, SEEK_SET) != 0)
        exit(1);
    if (write(copy, buffer, READ_BYTES) != READ_BYTES)
        exit(1);
}

/* The buffer is allocated on first use, so that it does not slow down forks. */
static char *large_buffer(void)
{
    static char *bytes;

    if (!bytes && !(bytes = calloc(LARGE_BYTES, 1)))
        exit(1);
    return bytes;
}

static void read4m_once(void)
{
    if (pread(file, large_buffer(), LARGE_BYTES, 0) != LARGE_BYTES)
        exit(1);
}

static void write4m_once(void)
{
    if (pwrite(copy, large_buffer(), LARGE_BYTES, 0) != LARGE_BYTES)
        exit(1);
}

static void wait_for(pid_t child)
{
    int status;

    if (child < 0 || waitpid(child, &status, 0) != child || status != 0)
        exit(1);
}

static void fork_once(void)
{
    pid_t child = fork();

    if (child == 0)
        _exit(0);
    wait_for(child);
}

static void exec_once(void)
{
    pid_t child = fork();

    if (child == 0) {
        execl("/bin/true", "true", (char *)NULL);
        _exit(1);
    }
    wait_for(child);
}

/* The memory is mapped on first use, so that the other kinds measure a process without shared memory. */
static void access_once(void)
{
    static long *counter;

    if (!counter)
        counter = mmap(NULL, sizeof *counter, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (counter == MAP_FAILED)
        exit(1);
    __atomic_add_fetch(counter, 1, __ATOMIC_SEQ_CST);
}

static const struct {
    const char *name;
    void (*once)(void);
} kinds[] = {
    { "getppid", getppid_once },
    { "lseek", lseek_once },
    { "fstat", fstat_once },
    { "stat", stat_once },
    { "read64", read64_once },
    { "pipe", pipe_once },
    { "write4", write4_once },
    { "write64", write64_once },
    { "read4m", read4m_once },
    { "write4m", write4m_once },
    { "fork", fork_once },
    { "exec", exec_once },
    { "access", access_once },
};

static long long now(void)
{
    struct timespec at;

    if (clock_gettime(CLOCK_MONOTONIC, &at) != 0)
        exit(1);
    return at.tv_sec * 1000000000ll + at.tv_nsec;
}

static int by_value(const void *a, const void *b)
{
    long long x = *(const long long *)a, y = *(const long long *)b;

    return (x > y) - (x < y);
}

int main(int argc, char **argv)
{
    static long long times[COUNT_MAX];
    char line[64], kind[16], name[4096];
    long count;

    if (argc != 2 || snprintf(name, sizeof name, "%s.new", argv[1]) >= (int)sizeof name)
        return 2;
    path = argv[1];
    file = open(path, O_RDONLY);
    copy = open(name, O_WRONLY | O_CREAT | O_TRUNC, 0600);
    if (file < 0 || copy < 0 || pipe(ends) != 0)
        return 1;
    puts("ready");
    fflush(stdout);
    while (fgets(line, sizeof line, stdin)) {
        size_t which = 0;
        long long began;

        if (sscanf(line, "%15s %ld", kind, &count) != 2 || count < 1 || count > COUNT_MAX)
            return 2;
        while (which < sizeof kinds / sizeof *kinds && strcmp(kinds[which].name, kind) != 0)
            which++;
        if (which == sizeof kinds / sizeof *kinds)
            return 2;
        began = now();
        for (long i = 0; i < count; i++) {
            long long before = now();

            kinds[which].once();
            times[i] = now() - before;
        }
        began = now() - began;
        if (ftruncate(copy, 0) != 0 || lseek(copy, 0, SEEK_SET) != 0)
            return 1;
        qsort(times, count, sizeof *times, by_value);
        printf("%lld %lld %lld\n", began, times[count / 2], times[count - 1 - count / 100]);
        fflush(stdout);
    }
    return 0;
}
