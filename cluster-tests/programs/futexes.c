/* A child uses futexes in memory that it shares with its parent, and prints the results.
 *
 * usage: futexes CASE
 * The child writes its PID to ready.pid and waits for the file "go", so that a test can migrate it. After the case it
 * writes done.pid and waits for the file "stop". The parent runs the functions that the child sends it.
 */
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/futex.h>
#include <pthread.h>
#include <sched.h>
#include <semaphore.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

enum { NR_FUTEX_WAITV = 449, NR_FUTEX_WAKE = 454, NR_FUTEX_WAIT = 455, SIZE_U32 = 2, LOCK_PI2 = 13 };
enum { SHARED_BYTES = 65536, SHORT_MS = 30, LONG_MS = 3600000, POLL_US = 2000 };

static struct {
    int word, other, lock, held_lock, unchanged;
    sem_t semaphore, timed_semaphore, empty;
    pthread_mutex_t mutex, inheriting;
    pthread_cond_t condition;
    long buffer[16];
} *shared;

static int requests[2], replies[2];
static pid_t child;
static char semaphore_name[32];
static sem_t *named_semaphore;
static _Atomic int signals_handled, is_released;

static long futex(int *word, int operation, int value, const void *timeout, int *other, int third)
{
    long result = syscall(SYS_futex, word, operation, value, timeout, other, third);
    return result < 0 ? -errno : result;
}

static void show(const char *what, long result)
{
    printf("%s: %ld\n", what, result);
}

static long or_errno(long result)
{
    return result < 0 ? -errno : result;
}

static struct timespec after(clockid_t clock, long milliseconds)
{
    struct timespec time;
    clock_gettime(clock, &time);
    long nanos = time.tv_nsec + milliseconds * 1000000;
    return (struct timespec){time.tv_sec + nanos / 1000000000, nanos % 1000000000};
}

/* Returns the result of a wait that must have lasted until its deadline. */
static long not_early(long result, clockid_t clock, const struct timespec *deadline)
{
    struct timespec now = after(clock, 0);
    if ((now.tv_sec - deadline->tv_sec) * 1000000000 + now.tv_nsec < deadline->tv_nsec)
        errx(1, "a wait on clock %d returned %ld before its deadline", clock, result);
    return result;
}

static void wait_for_file(const char *name)
{
    while (access(name, F_OK) != 0)
        usleep(5 * POLL_US);
}

static void write_pid(const char *name)
{
    FILE *file = fopen(name, "w");
    if (!file || fprintf(file, "%d\n", getpid()) < 0 || fclose(file) != 0)
        err(1, "%s", name);
}

static void await_migration(void)
{
    write_pid("ready.pid");
    wait_for_file("go");
}

static void start_in_parent(long (*function)(void))
{
    if (write(requests[1], &function, sizeof function) < 0)
        err(1, "write");
}

static long parent_result(void)
{
    long result;
    if (read(replies[0], &result, sizeof result) != sizeof result)
        errx(1, "the parent has not replied");
    return result;
}

static long in_parent(long (*function)(void))
{
    start_in_parent(function);
    return parent_result();
}

static pthread_t start_thread(long (*function)(void))
{
    pthread_t thread;
    if (pthread_create(&thread, NULL, (void *(*)(void *))(void (*)(void))function, NULL) != 0)
        errx(1, "cannot create a thread");
    return thread;
}

static long join(pthread_t thread)
{
    void *result;
    pthread_join(thread, &result);
    return (long)result;
}

/* A requeue to the same word counts its waiters. */
static void await_waiter(void *word)
{
    while (futex(word, FUTEX_REQUEUE, 0, (void *)INT_MAX, word, 0) < 1)
        usleep(POLL_US);
}

static void await_pi_waiter(volatile int *lock)
{
    while (!(*lock & FUTEX_WAITERS))
        usleep(POLL_US);
}

static long wait_on_word(void) { return futex(&shared->word, FUTEX_WAIT, 0, NULL, NULL, 0); }
static long await_word(void) { return await_waiter(&shared->word), 0; }
static long wake_word(void) { return await_word(), futex(&shared->word, FUTEX_WAKE, 1, NULL, NULL, 0); }
static long lock_pi(void) { return futex(&shared->lock, FUTEX_LOCK_PI, 0, NULL, NULL, 0); }
static long unlock_pi(void) { return futex(&shared->lock, FUTEX_UNLOCK_PI, 0, NULL, NULL, 0); }
static long lock_mutex(void) { return pthread_mutex_lock(&shared->inheriting); }
static long unlock_mutex(void) { return pthread_mutex_unlock(&shared->inheriting); }
static long pass_mutex(void) { return await_pi_waiter((int *)&shared->inheriting), unlock_mutex(); }
static long signal_waiter(void) { return await_word(), kill(child, SIGUSR1); }

static long time_out(clockid_t clock)
{
    struct timespec deadline = after(clock, SHORT_MS);
    return not_early(or_errno(sem_clockwait(&shared->empty, clock, &deadline)), clock, &deadline);
}

static void timeouts(void)
{
    await_migration();
    show("semaphore, realtime", time_out(CLOCK_REALTIME));
    show("semaphore, monotonic", time_out(CLOCK_MONOTONIC));
    pthread_mutex_lock(&shared->mutex);
    for (clockid_t clock = CLOCK_REALTIME; clock <= CLOCK_MONOTONIC; clock++) {
        struct timespec deadline = after(clock, SHORT_MS);
        long result = pthread_cond_clockwait(&shared->condition, &shared->mutex, clock, &deadline);
        show("condition", not_early(result, clock, &deadline));
        deadline = after(clock, SHORT_MS);
        show("futex_wait", or_errno(syscall(NR_FUTEX_WAIT, &shared->word, 0L, 1L, SIZE_U32, &deadline, clock)));
    }
    struct timespec relative = {0, SHORT_MS * 1000000}, past = {0, 0}, invalid = {0, -1};
    struct timespec deadline = after(CLOCK_MONOTONIC, SHORT_MS);
    long result = futex(&shared->word, FUTEX_WAIT_PRIVATE, 0, &relative, NULL, 0);
    show("relative", not_early(result, CLOCK_MONOTONIC, &deadline));
    show("past", futex(&shared->word, FUTEX_WAIT_BITSET, 0, &past, NULL, 1));
    show("another value", futex(&shared->word, FUTEX_WAIT_BITSET, 1, &past, NULL, 1));
    show("invalid", futex(&shared->word, FUTEX_WAIT_BITSET, 0, &invalid, NULL, 1));
    show("unmapped", futex(&shared->word, FUTEX_WAIT, 0, (void *)8, NULL, 0));
    show("misaligned", futex((int *)((char *)&shared->word + 1), FUTEX_WAKE, 1, NULL, NULL, 0));
}

static void on_signal(int number)
{
    (void)number;
    signals_handled++;
}

static void handle_signal(int flags)
{
    sigaction(SIGUSR1, &(struct sigaction){.sa_handler = on_signal, .sa_flags = flags}, NULL);
}

static void start_waker(int number)
{
    (void)number;
    start_in_parent(wake_word);
}

static void signals(void)
{
    await_migration();
    handle_signal(0);
    start_in_parent(signal_waiter);
    show("without SA_RESTART", wait_on_word());
    parent_result();
    handle_signal(SA_RESTART);
    start_in_parent(signal_waiter);
    show("with a timeout", futex(&shared->word, FUTEX_WAIT, 0, &(struct timespec){LONG_MS / 1000, 0}, NULL, 0));
    parent_result();
    sigaction(SIGUSR1, &(struct sigaction){.sa_handler = start_waker, .sa_flags = SA_RESTART}, NULL);
    start_in_parent(signal_waiter);
    show("with SA_RESTART", wait_on_word());
    parent_result();
    show("woken", parent_result());
    show("handled", signals_handled);
}

static long wait_on_bit(void) { return futex(&shared->word, FUTEX_WAIT_BITSET, 0, NULL, NULL, 2); }

static void requeues(void)
{
    int *word = &shared->word, *other = &shared->other;
    await_migration();
    start_in_parent(wait_on_bit);
    await_waiter(word);
    show("another bit", futex(word, FUTEX_WAKE_BITSET, 1, NULL, NULL, 1));
    show("futex_wake", or_errno(syscall(NR_FUTEX_WAKE, word, 1L, 1, SIZE_U32)));
    show("another value", futex(word, FUTEX_CMP_REQUEUE, 0, (void *)1, other, 1));
    show("requeue", futex(word, FUTEX_CMP_REQUEUE, 0, (void *)1, other, 0));
    show("first word", futex(word, FUTEX_WAKE, 1, NULL, NULL, 0));
    show("wake_op", futex(word, FUTEX_WAKE_OP, 1, (void *)1, other, FUTEX_OP(FUTEX_OP_ADD, 7, FUTEX_OP_CMP_EQ, 0)));
    show("waiter", parent_result());
    show("second word", *other);
}

static long requeue_to_lock(void)
{
    long result;
    while ((result = futex(&shared->word, FUTEX_CMP_REQUEUE_PI, 1, (void *)1, &shared->lock, 0)) == 0)
        usleep(POLL_US);
    return result;
}

static void inheritance(void)
{
    await_migration();
    in_parent(lock_mutex);
    start_in_parent(pass_mutex);
    show("mutex", lock_mutex());
    parent_result();
    start_in_parent(lock_mutex);
    show("unlock", pass_mutex());
    show("parent's lock", parent_result());
    in_parent(lock_pi);
    show("trylock", futex(&shared->lock, FUTEX_TRYLOCK_PI, 0, NULL, NULL, 0));
    show("not the owner", unlock_pi());
    struct timespec deadline = after(CLOCK_REALTIME, SHORT_MS);
    show("lock_pi", not_early(futex(&shared->lock, FUTEX_LOCK_PI, 0, &deadline, NULL, 0), CLOCK_REALTIME, &deadline));
    deadline = after(CLOCK_MONOTONIC, SHORT_MS);
    show("lock_pi2", not_early(futex(&shared->lock, LOCK_PI2, 0, &deadline, NULL, 0), CLOCK_MONOTONIC, &deadline));
    in_parent(unlock_pi);
    start_in_parent(requeue_to_lock);
    show("wait_requeue_pi", futex(&shared->word, FUTEX_WAIT_REQUEUE_PI, 0, NULL, &shared->lock, 0));
    show("requeued", parent_result());
    show("is the owner", (shared->lock & FUTEX_TID_MASK) == gettid());
    show("deadlock", lock_pi());
}

static long create_named(void) { return (named_semaphore = sem_open(semaphore_name, O_CREAT, 0600, 0)) != SEM_FAILED; }

static long post_named(void)
{
    await_waiter(named_semaphore);
    sem_unlink(semaphore_name);
    return sem_post(named_semaphore);
}

/* This thread exists before the mapping, so it needs the filter that another thread adds. */
static long wait_on_named(void)
{
    while (!is_released)
        usleep(POLL_US);
    return or_errno(sem_wait(named_semaphore));
}

static void late_mapping(void)
{
    show("created", in_parent(create_named));
    await_migration();
    pthread_t waiter = start_thread(wait_on_named);
    named_semaphore = sem_open(semaphore_name, 0);
    is_released = 1;
    in_parent(post_named);
    show("sem_wait", join(waiter));
}

/* The unused argument points to shared memory, so the calls are trapped although they run at the guest. */
static int private_word;
static long wait_on_private(void) { return futex(&private_word, FUTEX_WAIT_PRIVATE, 0, NULL, &shared->word, 0); }

static void private_memory(void)
{
    await_migration();
    handle_signal(0);
    pthread_t waiter = start_thread(wait_on_private);
    while (futex(&private_word, FUTEX_REQUEUE_PRIVATE, 0, (void *)1, &private_word, 0) < 1)
        usleep(POLL_US);
    pthread_kill(waiter, SIGUSR1);
    show("interrupted", join(waiter));
    show("timed out", futex(&private_word, FUTEX_WAIT, 0, &(struct timespec){0, 1000}, &shared->word, 0));
}

static long wait_on_semaphore(void) { return or_errno(sem_wait(&shared->semaphore)); }
static long wait_for_signal(void) { return futex(&shared->unchanged, FUTEX_WAIT, 0, NULL, NULL, 0); }
static long lock_held(void) { return futex(&shared->held_lock, FUTEX_LOCK_PI, 0, NULL, NULL, 0); }

static long wait_with_deadline(void)
{
    struct timespec deadline = after(CLOCK_REALTIME, LONG_MS);
    return or_errno(sem_timedwait(&shared->timed_semaphore, &deadline));
}

static long time_out_repeatedly(void)
{
    for (int round = 0; !is_released; round++)
        if (time_out(round % 2 ? CLOCK_MONOTONIC : CLOCK_REALTIME) != -ETIMEDOUT)
            return -1;
    return 0;
}

static long lock_and_check_owner(void) { return lock_pi() ?: (shared->lock & FUTEX_TID_MASK) != gettid(); }

/* Threads of both processes are blocked while the child migrates. */
static void waits(void)
{
    long (*const functions[])(void) = {wait_for_signal, wait_on_word, wait_on_semaphore, wait_with_deadline,
        time_out_repeatedly, lock_and_check_owner};
    enum { COUNT = sizeof functions / sizeof *functions };
    pthread_t threads[COUNT];
    handle_signal(0);
    in_parent(lock_pi);
    lock_held();
    start_in_parent(lock_held);
    for (int index = 0; index < COUNT; index++)
        threads[index] = start_thread(functions[index]);
    await_pi_waiter(&shared->held_lock);
    await_pi_waiter(&shared->lock);
    void *const words[] = {&shared->unchanged, &shared->word, &shared->semaphore, &shared->timed_semaphore};
    for (int index = 0; index < 4; index++)
        await_waiter(words[index]);
    await_migration();
    is_released = 1;
    await_waiter(&shared->unchanged);
    pthread_kill(threads[0], SIGUSR1);
    show("unlock", futex(&shared->held_lock, FUTEX_UNLOCK_PI, 0, NULL, NULL, 0));
    show("parent's lock", parent_result());
    show("woken", in_parent(wake_word));
    show("parent's unlock", in_parent(unlock_pi));
    sem_post(&shared->semaphore);
    sem_post(&shared->timed_semaphore);
    for (int index = 0; index < COUNT; index++)
        show("thread", join(threads[index]));
    show("posts left", (sem_trywait(&shared->semaphore) == 0) + (sem_trywait(&shared->timed_semaphore) == 0));
}

/* Makes a call that must bring the child home. */
static long call_on_shared_memory(const char *name)
{
    if (!strcmp(name, "futex"))
        return futex(&private_word, FUTEX_WAKE_OP, 1, NULL, &shared->word, FUTEX_OP(FUTEX_OP_SET, 5, 0, 0));
    if (!strcmp(name, "futex_waitv"))
        return or_errno(syscall(NR_FUTEX_WAITV, (long[]){1, (long)&shared->word, SIZE_U32}, 1, 0, NULL, 0));
    if (!strcmp(name, "madvise"))
        return shared->word = 3, or_errno(madvise(shared, SHARED_BYTES, MADV_REMOVE));
    if (!strcmp(name, "getrandom"))
        return or_errno(syscall(SYS_getrandom, shared->buffer, 8, 0));
    if (!strcmp(name, "sigaltstack"))
        return or_errno(sigaltstack(&(stack_t){.ss_sp = shared->buffer, .ss_size = SHARED_BYTES / 2}, NULL));
    if (!strcmp(name, "rt_sigprocmask"))
        return or_errno(sigprocmask(SIG_BLOCK, NULL, (sigset_t *)shared->buffer));
    if (!strcmp(name, "clock_gettime"))
        return or_errno(syscall(SYS_clock_gettime, CLOCK_PROCESS_CPUTIME_ID, shared->buffer));
    if (!strcmp(name, "clone")) {
        long pid = syscall(SYS_clone, CLONE_PARENT_SETTID | SIGCHLD, 0, &shared->other, 0, 0);
        if (pid == 0)
            _exit(0);
        return wait(NULL) == shared->other;
    }
    if (!strcmp(name, "munmap")) {
        start_thread(wait_on_word);
        await_word();
        return or_errno(munmap(shared, SHARED_BYTES));
    }
    errx(2, "unknown case %s", name);
}

static void run_case(const char *name)
{
    static const struct {
        const char *name;
        void (*run)(void);
    } cases[] = {{"timeouts", timeouts}, {"signals", signals}, {"requeues", requeues}, {"inheritance", inheritance},
        {"late_mapping", late_mapping}, {"private_memory", private_memory}, {"waits", waits}};
    for (size_t index = 0; index < sizeof cases / sizeof *cases; index++)
        if (!strcmp(name, cases[index].name))
            return cases[index].run();
    await_migration();
    show(name, call_on_shared_memory(name));
    if (strcmp(name, "munmap") != 0)
        show("word", shared->word);
}

static void create_shared_memory(void)
{
    shared = mmap(NULL, SHARED_BYTES, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    sem_init(&shared->semaphore, 1, 0);
    sem_init(&shared->timed_semaphore, 1, 0);
    sem_init(&shared->empty, 1, 0);
    pthread_mutexattr_t mutex;
    pthread_mutexattr_init(&mutex);
    pthread_mutexattr_setpshared(&mutex, PTHREAD_PROCESS_SHARED);
    pthread_mutex_init(&shared->mutex, &mutex);
    pthread_mutexattr_setprotocol(&mutex, PTHREAD_PRIO_INHERIT);
    pthread_mutex_init(&shared->inheriting, &mutex);
    pthread_condattr_t condition;
    pthread_condattr_init(&condition);
    pthread_condattr_setpshared(&condition, PTHREAD_PROCESS_SHARED);
    pthread_cond_init(&shared->condition, &condition);
}

int main(int count, char **arguments)
{
    if (count != 2 || pipe(requests) != 0 || pipe(replies) != 0)
        errx(2, "usage: futexes CASE");
    snprintf(semaphore_name, sizeof semaphore_name, "/futexes-%d", getpid());
    create_shared_memory();
    if ((child = fork()) == 0) {
        run_case(arguments[1]);
        write_pid("done.pid");
        wait_for_file("stop");
        return 0;
    }
    close(requests[1]);
    for (long (*function)(void); read(requests[0], &function, sizeof function) > 0;) {
        long result = function();
        if (write(replies[1], &result, sizeof result) < 0)
            err(1, "write");
    }
    int status;
    return wait(&status) != child || status != 0;
}
