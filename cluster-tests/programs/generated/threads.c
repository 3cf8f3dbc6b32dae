/* Threads that wait for one another. */
#define _GNU_SOURCE
#include "scenes.h"

#include <fcntl.h>
#include <limits.h>
#include <linux/futex.h>
#include <pthread.h>
#include <stdio.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

enum { THREADS_MAX = 4 };

static struct {
    pthread_mutex_t mutex;
    pthread_cond_t changed;
    long sum, turn;
    int rounds, pipes[2];
    uint32_t cell, woken;
} shared;

static int add(void *number)
{
    for (int i = 0; i < shared.rounds; i++) {
        pthread_mutex_lock(&shared.mutex);
        shared.sum += (long)number;
        if (chance(20) == 0)
            sched_yield();
        pthread_mutex_unlock(&shared.mutex);
    }
    return (int)(long)number;
}

static void begin(int rounds)
{
    pthread_mutexattr_t kind;

    memset(&shared, 0, sizeof shared);
    shared.rounds = rounds;
    pthread_mutexattr_init(&kind);
    pthread_mutexattr_settype(&kind, chance(2) ? PTHREAD_MUTEX_RECURSIVE : PTHREAD_MUTEX_ERRORCHECK);
    pthread_mutexattr_setprotocol(&kind, chance(3) ? PTHREAD_PRIO_NONE : PTHREAD_PRIO_INHERIT);
    pthread_mutex_init(&shared.mutex, &kind);
    pthread_cond_init(&shared.changed, NULL);
}

static void play_threads(int (*play)(void *), int count)
{
    struct thread *threads[THREADS_MAX];

    for (long i = 0; i < count; i++)
        threads[i] = start_thread(play, (void *)i);
    for (int i = 0; i < count; i++)
        end_thread(threads[i]);
}

void locks(void)
{
    begin((int)chance(300));
    play_threads(add, 1 + (int)chance(THREADS_MAX));
    note("sum %ld", shared.sum);
}

static int take_turn(void *number)
{
    char byte = (char)(long)number;

    for (int i = 0; i < shared.rounds; i++) {
        pthread_mutex_lock(&shared.mutex);
        while (shared.turn % 2 != (long)number)
            pthread_cond_wait(&shared.changed, &shared.mutex);
        shared.turn++;
        shared.sum = shared.sum * 3 + (long)number;
        if (write(shared.pipes[1], &byte, 1) != 1)
            note("no write");
        pthread_cond_broadcast(&shared.changed);
        pthread_mutex_unlock(&shared.mutex);
    }
    return 0;
}

void handovers(void)
{
    char bytes[64];

    begin(1 + (int)chance(20));
    if (pipe(shared.pipes))
        return note("no pipe");
    play_threads(take_turn, 2);
    note("turns %ld, sum %ld, %ld bytes", shared.turn, shared.sum, read(shared.pipes[0], bytes, sizeof bytes));
    close(shared.pipes[0]);
    close(shared.pipes[1]);
}

/* Accesses a thread's name through both interfaces. */
static int name_self(void *unused)
{
    char name[17] = "", seen[17] = "", path[64];
    int file;

    (void)unused;
    snprintf(path, sizeof path, "/proc/self/task/%d/comm", gettid());
    file = open(path, O_RDWR);
    snprintf(name, sizeof name, "name-%lu", chance(1000));
    if (chance(2))
        note_result("write", ERR(write(file, name, strlen(name))));
    else
        note_result("prctl", ERR(prctl(PR_SET_NAME, name)));
    prctl(PR_GET_NAME, seen);
    note("name %s", seen);
    note_result("read", ERR(pread(file, seen, 16, 0)));
    note("name %.16s", seen);
    close(file);
    return 0;
}

void names(void)
{
    begin(0);
    play_threads(name_self, (int)chance(3));
    name_self(NULL);
}

static int wait_for_cell(void *unused)
{
    (void)unused;
    while (__atomic_load_n(&shared.cell, __ATOMIC_SEQ_CST) == 0)
        call(SYS_futex, &shared.cell, FUTEX_WAIT, 0, NULL);
    return __atomic_add_fetch(&shared.woken, 1, __ATOMIC_SEQ_CST) > 0;
}

/* Raw futex operations, including their errors. */
void cells(void)
{
    struct timespec soon = {.tv_nsec = 1000000};
    struct thread *threads[THREADS_MAX];
    int count = 1 + (int)chance(THREADS_MAX);
    long result;

    begin(0);
    for (int i = 0; i < count; i++)
        threads[i] = start_thread(wait_for_cell, NULL);
    note_result("another value", call(SYS_futex, &shared.cell, FUTEX_WAIT, 5, NULL));
    do /* It may return 0 at any time (futex(2)). */
        result = call(SYS_futex, &shared.woken, FUTEX_WAIT_PRIVATE, 0, &soon);
    while (result == 0);
    note_result("too late", result);
    __atomic_store_n(&shared.cell, 1, __ATOMIC_SEQ_CST);
    call(SYS_futex, &shared.cell, FUTEX_WAKE, INT_MAX);
    for (int i = 0; i < count; i++)
        end_thread(threads[i]);
    note("woken %u", shared.woken);
}
