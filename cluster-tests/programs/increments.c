/* Three processes increment one counter in shared memory under a lock, while the parent sends signals to its children.
 *
 * usage: increments LOCK COUNT
 * The children, which a test migrates, write their PIDs to 1.pid and 2.pid. Each process makes at least a third of COUNT
 * increments. A child goes on until it has made four fifths of its increments away and the file "stop" exists. Each process
 * counts its own increments in private memory and prints them as a JSON object, the parent last and with the shared counter.
 */
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

/* A child checks where it runs after each BATCH. */
enum { CHILDREN = 2, BATCH = 4, HOME_PAUSE_US = 10000, PARENT_PAUSE_US_MAX = 1000, INCREMENTS_PER_SIGNAL = 5 };

static struct {
    volatile long counter, copy;
    long signals_handled, children_finished;
    sem_t semaphore;
    pthread_mutex_t plain, robust, inheriting;
    pthread_cond_t is_free;
    int is_taken;
    pthread_rwlock_t rwlock;
    pthread_spinlock_t spin;
} *shared;

static void check(int error)
{
    if (error)
        errx(1, "%s", strerror(error));
}

/* The call separates the load from the store, so that they never share a remote access and only the lock protects them. */
static __attribute__((noipa)) long successor(long value)
{
    return value + 1;
}

static void increment(void)
{
    shared->counter = successor(shared->counter);
}

static void with_semaphore(void)
{
    while (sem_wait(&shared->semaphore) != 0)
        if (errno != EINTR)
            err(1, "sem_wait");
    increment();
    check(sem_post(&shared->semaphore) ? errno : 0);
}

static void with(pthread_mutex_t *mutex)
{
    check(pthread_mutex_lock(mutex));
    increment();
    check(pthread_mutex_unlock(mutex));
}

static void with_mutex(void)
{
    with(&shared->plain);
}

static void with_robust_mutex(void)
{
    with(&shared->robust);
}

static void with_pi_mutex(void)
{
    with(&shared->inheriting);
}

static void with_condition_variable(void)
{
    check(pthread_mutex_lock(&shared->plain));
    while (shared->is_taken)
        check(pthread_cond_wait(&shared->is_free, &shared->plain));
    shared->is_taken = 1;
    check(pthread_mutex_unlock(&shared->plain));
    increment();
    check(pthread_mutex_lock(&shared->plain));
    shared->is_taken = 0;
    check(pthread_cond_signal(&shared->is_free));
    check(pthread_mutex_unlock(&shared->plain));
}

static void with_rwlock(void)
{
    check(pthread_rwlock_wrlock(&shared->rwlock));
    increment();
    shared->copy = successor(shared->copy);
    check(pthread_rwlock_unlock(&shared->rwlock));
    check(pthread_rwlock_rdlock(&shared->rwlock));
    if (successor(shared->counter) != successor(shared->copy))
        errx(1, "a reader ran beside a writer");
    check(pthread_rwlock_unlock(&shared->rwlock));
}

static void with_spin_lock(void)
{
    check(pthread_spin_lock(&shared->spin));
    increment();
    check(pthread_spin_unlock(&shared->spin));
}

static void with_atomic_add(void)
{
    __atomic_add_fetch(&shared->counter, 1, __ATOMIC_SEQ_CST);
}

static void with_compare_and_swap(void)
{
    long seen = shared->counter;

    while (!__atomic_compare_exchange_n(&shared->counter, &seen, successor(seen), 0, __ATOMIC_SEQ_CST, __ATOMIC_SEQ_CST))
        continue;
}

#define LOCK(name) {#name, with_##name}

static const struct {
    const char *name;
    void (*increment)(void);
} locks[] = {
    LOCK(semaphore), LOCK(mutex),     LOCK(robust_mutex), LOCK(pi_mutex),         LOCK(condition_variable),
    LOCK(rwlock),    LOCK(spin_lock), LOCK(atomic_add),   LOCK(compare_and_swap),
};

static void create_mutex(pthread_mutex_t *mutex, int robustness, int protocol)
{
    pthread_mutexattr_t attributes;

    check(pthread_mutexattr_init(&attributes));
    check(pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED));
    check(pthread_mutexattr_setrobust(&attributes, robustness));
    check(pthread_mutexattr_setprotocol(&attributes, protocol));
    check(pthread_mutex_init(mutex, &attributes));
}

static void create_locks(void)
{
    pthread_condattr_t condition;
    pthread_rwlockattr_t rwlock;

    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (shared == MAP_FAILED || sem_init(&shared->semaphore, 1, 1) != 0)
        err(1, "shared memory");
    create_mutex(&shared->plain, PTHREAD_MUTEX_STALLED, PTHREAD_PRIO_NONE);
    create_mutex(&shared->robust, PTHREAD_MUTEX_ROBUST, PTHREAD_PRIO_NONE);
    create_mutex(&shared->inheriting, PTHREAD_MUTEX_STALLED, PTHREAD_PRIO_INHERIT);
    check(pthread_condattr_init(&condition));
    check(pthread_condattr_setpshared(&condition, PTHREAD_PROCESS_SHARED));
    check(pthread_cond_init(&shared->is_free, &condition));
    check(pthread_rwlockattr_init(&rwlock));
    check(pthread_rwlockattr_setpshared(&rwlock, PTHREAD_PROCESS_SHARED));
    check(pthread_rwlock_init(&shared->rwlock, &rwlock));
    check(pthread_spin_init(&shared->spin, PTHREAD_PROCESS_SHARED));
}

static void count_signal(int signal)
{
    (void)signal;
    __atomic_add_fetch(&shared->signals_handled, 1, __ATOMIC_SEQ_CST);
}

static long load(long *word)
{
    return __atomic_load_n(word, __ATOMIC_SEQ_CST);
}

/* A deputy is traced, a program at home is not. */
static int is_away(void)
{
    char status[512] = "";
    int file = open("/proc/self/status", O_RDONLY);

    if (read(file, status, sizeof status - 1) < 0 || close(file) != 0)
        err(1, "/proc/self/status");
    return !strstr(status, "TracerPid:\t0\n");
}

static void run_child(int number, void (*locked_increment)(void), long quota, int release)
{
    long own = 0, away = 0;
    int was_away = 0;
    char name[16];
    FILE *file;

    snprintf(name, sizeof name, "%d.pid", number);
    if (!(file = fopen(name, "w")) || fprintf(file, "%d\n", getpid()) < 0 || fclose(file) != 0)
        err(1, "%s", name);
    while (own < quota || away * 5 < own * 4 || access("stop", F_OK) != 0) {
        /* At home, a child could make all its increments within one stay. */
        int count = was_away ? BATCH : (own - away) * 10 <= away;

        for (int i = 0; i < count; i++, own++)
            locked_increment();
        int is_away_now = is_away();
        away += was_away && is_away_now ? count : 0;
        was_away = is_away_now;
        if (!is_away_now)
            usleep(HOME_PAUSE_US);
    }
    __atomic_add_fetch(&shared->children_finished, 1, __ATOMIC_SEQ_CST);
    /* A signal may still be on its way. */
    while (read(release, name, 1) != 0)
        continue;
    printf("{\"increments\": %ld, \"away\": %ld}\n", own, away);
}

/* Keeps pace with the children, at random moments, so that it competes with them from their first increment to their last. */
static void run_parent(const pid_t *children, void (*locked_increment)(void), long quota, int release)
{
    long own = 0, sent = 0;
    int status;

    while (load(&shared->children_finished) < CHILDREN || own < quota) {
        usleep((unsigned)(random() % PARENT_PAUSE_US_MAX));
        if (own * (CHILDREN + 1) > shared->counter && load(&shared->children_finished) < CHILDREN)
            continue;
        locked_increment();
        if (++own % INCREMENTS_PER_SIGNAL == 0 && load(&shared->signals_handled) == sent)
            check(kill(children[sent++ % CHILDREN], SIGUSR1) ? errno : 0);
    }
    while (load(&shared->signals_handled) < sent)
        usleep(PARENT_PAUSE_US_MAX);
    close(release);
    while (wait(&status) > 0)
        if (status != 0)
            errx(1, "a child ended with status %#x", status);
    printf("{\"increments\": %ld, \"away\": 0, \"counter\": %ld, \"signals_sent\": %ld, \"signals_handled\": %ld}\n", own,
           shared->counter, sent, shared->signals_handled);
}

int main(int argc, char **argv)
{
    void (*locked_increment)(void) = NULL;
    pid_t children[CHILDREN];
    int release[2];

    for (size_t i = 0; argc == 3 && i < sizeof locks / sizeof *locks; i++)
        if (strcmp(locks[i].name, argv[1]) == 0)
            locked_increment = locks[i].increment;
    if (!locked_increment)
        errx(2, "usage: increments LOCK COUNT");
    long quota = (atol(argv[2]) + CHILDREN) / (CHILDREN + 1);
    create_locks();
    /* Without SA_RESTART, so that waits are interrupted. */
    if (sigaction(SIGUSR1, &(struct sigaction){.sa_handler = count_signal}, NULL) != 0 || pipe(release) != 0)
        err(1, "setup");
    for (int i = 0; i < CHILDREN; i++) {
        children[i] = fork();
        if (children[i] < 0)
            err(1, "fork");
        if (children[i] == 0) {
            close(release[1]);
            run_child(i + 1, locked_increment, quota, release[0]);
            return 0;
        }
    }
    run_parent(children, locked_increment, quota, release[1]);
    return 0;
}
