/* Usage: accesses CASE
 *
 * A child uses memory that it shares with its parent. It writes its PID to child.pid, waits for the file "go", runs the
 * case, creates done.pid and waits for the file "stop". The parent then prints the child's status and a hash of the memory. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/rseq.h>
#include <sys/uio.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

#define CHECK(condition) ((condition) ? (void)0 : (fprintf(stderr, "line %d: %s: %m\n", __LINE__, #condition), _exit(1)))

enum { PAGE = 4096, SHARED_BYTES = 8 * PAGE, PRIVATE_BYTES = 1 << 20, THREADS = 3, SIGNALS = 60 };
enum { READ_WRITE = PROT_READ | PROT_WRITE, PRIVATE = MAP_PRIVATE | MAP_ANONYMOUS };

/* PRIVATE_BYTES of private memory lie directly below `shared`. The memory in `scratch` is not part of the hash. */
static char *shared, *scratch, *not_inherited;
static char late_name[64];

static volatile long *word(int page) { return (volatile long *)(shared + page * PAGE); }

static void copy_with_rep_movsb(void)
{
    const char *from = "copied";
    char *to = shared + 5;
    size_t bytes = 6;
    asm volatile("rep movsb" : "+S"(from), "+D"(to), "+c"(bytes) : : "memory");
}

static int status_of(pid_t child)
{
    int status;
    CHECK(waitpid(child, &status, 0) == child);
    return WIFSIGNALED(status) ? 128 + WTERMSIG(status) : WEXITSTATUS(status);
}

static void instructions(void)
{
    *word(0) = -1;
    unsigned char carry;
    asm volatile("lock addq $2, %0; setc %1" : "+m"(*word(0)), "=q"(carry) : : "cc");
    long old = __atomic_exchange_n(word(0), 7, __ATOMIC_SEQ_CST), expected = 8;
    int has_swapped = __atomic_compare_exchange_n(word(0), &expected, 9, 0, __ATOMIC_SEQ_CST, __ATOMIC_SEQ_CST);
    volatile double *real = (volatile double *)word(1);
    *real = 1.5;
    *real = *real / 7;
    volatile long *across_pages = (volatile long *)(shared + 2 * PAGE - 3);
    *across_pages = 0x0102030405060708;
    printf("%d %ld %d %ld %a %lx\n", carry, old, has_swapped, expected, *real, *across_pages);

    /* `mov rax, [rdi]; ret` across a page boundary, and at the end of the last page. */
    char *code = mmap(NULL, 3 * PAGE, READ_WRITE | PROT_EXEC, PRIVATE, -1, 0);
    CHECK(munmap(code + 2 * PAGE, PAGE) == 0);
    for (char *at = code + PAGE - 2; at < code + 2 * PAGE; at += PAGE - 2) {
        memcpy(at, "\x48\x8b\x07\xc3", 4);
        printf("%ld\n", ((long (*)(volatile long *))at)(word(0)));
    }
    if (__builtin_cpu_supports("avx")) {
        long lanes[4] = {1, 2, 3, 4};
        asm volatile("vmovdqu %0, %%ymm3; movq %1, %%xmm3; vmovdqu %%ymm3, %0; vzeroupper"
                     : "+m"(lanes) : "m"(*word(0)) : "xmm3");
        CHECK(lanes[0] == 7 && lanes[1] == 0 && lanes[2] == 3 && lanes[3] == 4);
    }
}

static _Atomic long private_count, signals_handled, must_end;

static void count(void)
{
    private_count++;
    __atomic_add_fetch((long *)scratch, 1, __ATOMIC_SEQ_CST);
}

static void count_signal(int number)
{
    (void)number;
    count();
    signals_handled++;
}

static long nanoseconds(volatile struct timespec *time) { return time->tv_sec * 1000000000 + time->tv_nsec; }

/* The vDSO stores the time in shared memory. */
static void *count_and_read_clock(void *index)
{
    struct timespec before, *between = (struct timespec *)scratch + 1 + (long)index, after;
    do {
        count();
        clock_gettime(CLOCK_MONOTONIC, &before);
        clock_gettime(CLOCK_MONOTONIC, between);
        clock_gettime(CLOCK_MONOTONIC, &after);
        CHECK(nanoseconds(&before) <= nanoseconds(between) && nanoseconds(between) <= nanoseconds(&after));
    } while (!must_end);
    return NULL;
}

/* Counts in several threads until they have handled this many signals and the file exists. */
static void count_in_threads(long signals, const char *awaited)
{
    signal(SIGUSR1, count_signal);
    pthread_t threads[THREADS];
    for (long index = 0; index < THREADS; index++)
        CHECK(pthread_create(&threads[index], NULL, count_and_read_clock, (void *)index) == 0);
    for (long sent = 0; sent < signals; sent++)
        for (pthread_kill(threads[sent % THREADS], SIGUSR1); signals_handled <= sent;)
            usleep(1000);
    while (access(awaited, F_OK) != 0)
        usleep(10000);
    must_end = 1;
    for (int index = 0; index < THREADS; index++)
        pthread_join(threads[index], NULL);
    CHECK(*(volatile long *)scratch == private_count);
}

static void threads_and_signals(void) { count_in_threads(SIGNALS, "go"); }

static void stream(void) { count_in_threads(0, "stop"); }

static void *sleep_for_ever(void *unused)
{
    for (;;)
        pause();
    return unused;
}

static void replace_pages(int first)
{
    int file = open("/proc/self/exe", O_RDONLY), null = open("/dev/null", O_WRONLY);
    for (int page = first; page < first + 4; page++)
        *word(page) = page + 1;
    CHECK(munmap((void *)word(first), PAGE) == 0);
    CHECK(mmap((void *)word(first), PAGE, READ_WRITE, PRIVATE | MAP_FIXED_NOREPLACE, -1, 0) == word(first));
    CHECK(mmap((void *)word(first + 1), PAGE, READ_WRITE, PRIVATE | MAP_FIXED, -1, 0) == word(first + 1));
    CHECK(mmap((void *)word(first + 2), PAGE, READ_WRITE, MAP_PRIVATE | MAP_FIXED, file, 0) == word(first + 2));
    for (int page = first; page < first + 4; page++)
        printf("%lx\n", *word(page) += 16);
    CHECK(write(null, (void *)word(first), 3 * PAGE) == 3 * PAGE);
}

static void mappings(void)
{
    pid_t child = fork();
    if (child == 0) {
        *word(7) += 100;
        CHECK(mmap(not_inherited, PAGE, READ_WRITE, PRIVATE | MAP_FIXED_NOREPLACE, -1, 0) == not_inherited);
        CHECK(getcwd(not_inherited, PAGE) != NULL);
        _exit(munmap(shared, SHARED_BYTES));
    }
    int status = status_of(child);
    printf("%d %ld\n", status, *word(7));

    /* A thread that is alone in its address space unmaps differently. */
    replace_pages(0);
    pthread_t thread;
    CHECK(pthread_create(&thread, NULL, sleep_for_ever, NULL) == 0);
    replace_pages(4);

    int late = shm_open(late_name, O_RDWR, 0);
    volatile long *anywhere = mmap(NULL, PAGE, READ_WRITE, MAP_SHARED, late, 0);
    CHECK(mmap((void *)word(3), PAGE, READ_WRITE, MAP_SHARED | MAP_FIXED, late, 0) == word(3));
    *anywhere += 1;
    printf("%ld\n", *word(3) += 1);

    char line[512], permissions[8];
    unsigned long start, end;
    for (FILE *maps = fopen("/proc/self/maps", "r"); fgets(line, sizeof line, maps);)
        if (sscanf(line, "%lx-%lx %4s", &start, &end, permissions) == 3 && permissions[3] == 's'
            && start - (unsigned long)shared < SHARED_BYTES)
            printf("%lx %lx %s\n", start - (unsigned long)shared, end - start, permissions);
}

static void copy_with_memcpy(void)
{
    static volatile size_t bytes = 3 * PAGE;
    memset(shared - bytes, 'x', bytes);
    memcpy(shared, shared - bytes, bytes);
}

static void read_into(void)
{
    int ends[2];
    CHECK(pipe(ends) == 0 && write(ends[1], "from a pipe", 11) == 11);
    printf("%zd\n", read(ends[0], shared, 100));
}

/* Only the last piece of this write is in shared memory. */
static void large_write(void)
{
    int file = open(".", O_TMPFILE | O_RDWR, 0600);
    ssize_t written = write(file, shared - PRIVATE_BYTES, PRIVATE_BYTES + PAGE);
    printf("%zd %ld\n", written, lseek(file, 0, SEEK_CUR));
}

static void exec_path(void)
{
    *word(0) = '/';
    printf("%d\n", execl(shared, "directory", NULL));
    printf("%m\n");
}

static void remap(void)
{
    volatile long *moved = mremap(shared, PAGE, PAGE, MREMAP_MAYMOVE | MREMAP_FIXED, shared - PAGE);
    *moved = 3;
}

static void process_vm(void)
{
    long value = 11;
    struct iovec local = {&value, sizeof value}, remote = {shared, sizeof value};
    printf("%zd\n", process_vm_writev(getpid(), &local, 1, &remote, 1, 0));
}

static void alignment_check(void)
{
    asm volatile("sub $128, %%rsp; pushf; orl $0x40000, (%%rsp); popf; movq $5, (%0);"
                 "pushf; andl $~0x40000, (%%rsp); popf; add $128, %%rsp" : : "r"(shared) : "memory", "cc");
}

/* The store is the commit of a restartable sequence, which starts again when it is aborted. */
static void restartable_sequence(void)
{
    struct rseq *area = (struct rseq *)((char *)__builtin_thread_pointer() + __rseq_offset);
    asm volatile(".pushsection .data; .balign 32; 3: .long 0, 0; .quad 1f, 2f - 1f, 4f; .popsection;"
                 "jmp 4f; .long %c2; 4: lea 3b(%%rip), %%rax; mov %%rax, %0; 1: incq (%1); 2:"
                 : "=m"(area->rseq_cs) : "r"(shared), "i"(RSEQ_SIG) : "rax", "memory", "cc");
}

/* The kernel forgets a sequence when it sees the thread outside of it, so the thread must never continue inside. */
static void spin_in_sequences(void)
{
    struct rseq *area = (struct rseq *)((char *)__builtin_thread_pointer() + __rseq_offset);
    while (access("stop", F_OK) != 0) {
        long rounds = 10000000, was_forgotten = 0;
        asm volatile(".pushsection .data; .balign 32; 3: .long 0, 0; .quad 1f, 2f - 1f, 4f; .popsection;"
                     "jmp 4f; .long %c3; 4: lea 3b(%%rip), %%rax; mov %%rax, %0;"
                     "1: cmpq $0, %0; sete %b2; je 2f; dec %1; jg 1b; 2:"
                     : "+m"(area->rseq_cs), "+r"(rounds), "+q"(was_forgotten) : "i"(RSEQ_SIG) : "rax", "cc");
        CHECK(!was_forgotten);
    }
}

static void vfork_child(void)
{
    pid_t child = vfork();
    if (child == 0) {
        *word(1) = 4;
        copy_with_rep_movsb();
        _exit(0);
    }
    int status = status_of(child);
    printf("%d %ld\n", status, *word(1));
}

static void signal_frame(void)
{
    pid_t child = fork();
    if (child == 0) {
        signal(SIGILL, _exit);
        asm volatile("mov %0, %%rsp; ud2" : : "r"(shared + SHARED_BYTES));
    }
    printf("%d\n", status_of(child));
}

static const struct { const char *name; void (*run)(void); } CASES[] = {
    {"instructions", instructions}, {"threads_and_signals", threads_and_signals}, {"mappings", mappings},
    {"rep_movsb", copy_with_rep_movsb}, {"memcpy", copy_with_memcpy}, {"read", read_into},
    {"large_write", large_write}, {"execve", exec_path}, {"mremap", remap}, {"process_vm", process_vm},
    {"alignment_check", alignment_check}, {"rseq", restartable_sequence}, {"vfork", vfork_child},
    {"signal_frame", signal_frame}, {"stream", stream}, {"sequences", spin_in_sequences},
};

static void write_pid_and_wait(const char *pid_file, const char *awaited)
{
    FILE *file = fopen(pid_file, "w");
    CHECK(file && fprintf(file, "%d\n", getpid()) > 0 && fclose(file) == 0);
    while (access(awaited, F_OK) != 0)
        usleep(10000);
}

int main(int argc, char **argv)
{
    size_t index = 0;
    for (CHECK(argc == 2); strcmp(CASES[index].name, argv[1]) != 0;)
        CHECK(++index < sizeof CASES / sizeof *CASES);
    setvbuf(stdout, NULL, _IONBF, 0);
    shared = (char *)mmap(NULL, PRIVATE_BYTES + SHARED_BYTES, READ_WRITE, PRIVATE, -1, 0) + PRIVATE_BYTES;
    CHECK(mmap(shared, SHARED_BYTES, READ_WRITE, MAP_SHARED | MAP_ANONYMOUS | MAP_FIXED, -1, 0) == shared);
    scratch = mmap(NULL, PAGE, READ_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    not_inherited = mmap(NULL, PAGE, READ_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    snprintf(late_name, sizeof late_name, "/accesses-%d", getpid());
    int file = shm_open(late_name, O_RDWR | O_CREAT | O_EXCL, 0600);
    CHECK(ftruncate(file, PAGE) == 0);
    long *late = mmap(NULL, PAGE, READ_WRITE, MAP_SHARED, file, 0);
    CHECK(close(file) == 0 && madvise(late, PAGE, MADV_DONTFORK) == 0);

    pid_t child = fork();
    if (child == 0) {
        CHECK(madvise(not_inherited, PAGE, MADV_DONTFORK) == 0);
        write_pid_and_wait("child.pid", "go");
        CASES[index].run();
        write_pid_and_wait("done.pid", "stop");
        _exit(0);
    }
    int status = status_of(child);
    shm_unlink(late_name);
    uint64_t hash = 0;
    for (int at = 0; at < SHARED_BYTES; at++)
        hash = hash * 1099511628211 + (unsigned char)shared[at];
    printf("status %d, hash %lx, late %ld\n", status, hash, *late);
    return status;
}
