/* A pool whose queue and locks are in one shared page, and random instructions and futex calls on that page. */
#define _GNU_SOURCE
#include "scenes.h"

#include <linux/futex.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

enum { WORKERS_MAX = 2, TASKS_MAX = 8, OPERATIONS = 24, CELLS = 4 };

static struct {
    sem_t started, finished, tokens;
    pthread_mutex_t mutex;
    int next, tasks;
    uint64_t sum;
    volatile union {
        uint8_t u8;
        uint16_t u16;
        uint32_t u32;
        uint64_t u64;
        double real;
    } cells[CELLS];
} *page;

/* The worker that outlives the programs, or 0. */
static pid_t resident;

static void map_page(void)
{
    page = mmap(NULL, PAGE, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (page == MAP_FAILED || sem_init(&page->started, 1, 0) != 0 || sem_init(&page->finished, 1, 0) != 0)
        _exit(97);
}

static void take_tasks(void)
{
    for (int is_done = 0; !is_done;) {
        if (pthread_mutex_lock(&page->mutex) != 0)
            _exit(96);
        uint64_t task = (uint64_t)page->next;
        is_done = page->next == page->tasks;
        if (!is_done) {
            page->sum += chance_of(&task, 1000000);
            page->next++;
        }
        pthread_mutex_unlock(&page->mutex);
    }
    sem_post(&page->finished);
}

void start_resident_worker(void)
{
    map_page();
    resident = fork();
    if (resident < 0)
        _exit(97);
    if (resident > 0)
        return;
    prctl(PR_SET_PDEATHSIG, SIGKILL);
    while (sem_wait(&page->started) == 0)
        take_tasks();
    _exit(96);
}

void end_resident_worker(void)
{
    if (resident > 0 && kill(resident, SIGKILL) == 0)
        waitpid(resident, NULL, 0);
}

static void run_pool(uint64_t *state)
{
    int workers = 1 + (int)chance_of(state, WORKERS_MAX), status = 0;
    pthread_mutexattr_t attributes;

    pthread_mutexattr_init(&attributes);
    pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED);
    pthread_mutexattr_setrobust(&attributes, chance_of(state, 2) ? PTHREAD_MUTEX_ROBUST : PTHREAD_MUTEX_STALLED);
    pthread_mutexattr_setprotocol(&attributes, chance_of(state, 2) ? PTHREAD_PRIO_INHERIT : PTHREAD_PRIO_NONE);
    pthread_mutex_init(&page->mutex, &attributes);
    page->sum = 0;
    page->next = 0;
    page->tasks = 1 + (int)chance_of(state, TASKS_MAX);
    for (int i = 0; i < workers; i++)
        if (fork() == 0) {
            take_tasks();
            _exit(0);
        }
    if (resident)
        sem_post(&page->started);
    else
        take_tasks();
    for (int i = 0; i <= workers; i++)
        note_result("sem_wait", ERR(sem_wait(&page->finished)));
    while (wait(&status) > 0)
        note("a worker ended with %x", status);
    note("%d tasks, sum %lu", page->next, page->sum);
}

#define MODIFY(cell, kind, value)                                                        \
    ((kind) == 0   ? __atomic_fetch_add(cell, value, __ATOMIC_SEQ_CST)                   \
     : (kind) == 1 ? __atomic_exchange_n(cell, value, __ATOMIC_SEQ_CST)                  \
     : (kind) == 2 ? __atomic_fetch_xor(cell, value, __ATOMIC_SEQ_CST)                   \
     : (kind) == 3 ? __sync_val_compare_and_swap(cell, (value) & 1 ? *(cell) : 0, value) \
                   : (*(cell) = *(cell) * 3 + (value)))

static long operate(uint64_t *state, int operation)
{
    __auto_type cell = &page->cells[chance_of(state, CELLS)];
    uint64_t kind = chance_of(state, 5), value = chance_of(state, 1ul << 53) * 2053;
    const struct timespec soon = {0, 100000};
    int tokens = 0;

    switch (operation) {
    case 0:
        return MODIFY(&cell->u8, kind, (uint8_t)value);
    case 1:
        return MODIFY(&cell->u16, kind, (uint16_t)value);
    case 2:
        return MODIFY(&cell->u32, kind, (uint32_t)value);
    case 3:
        return (long)MODIFY(&cell->u64, kind, value);
    case 4:
        cell->real = (double)value;
        return (long)(cell->real / 4096);
    case 5: {
        /* No process wakes this cell, so 0 is the spurious wake-up that futex(2) allows and a migration causes. */
        long result;
        do
            result = call(SYS_futex, cell, FUTEX_WAIT, cell->u32 + kind % 2, &soon);
        while (result == 0);
        return result;
    }
    case 6:
        return call(SYS_futex, (char *)cell + kind % 2, FUTEX_WAKE, 1);
    case 7:
        return ERR(sem_post(&page->tokens));
    case 8:
        return ERR(kind % 2 ? sem_trywait(&page->tokens) : sem_timedwait(&page->tokens, &soon));
    default:
        sem_getvalue(&page->tokens, &tokens);
        return tokens;
    }
}

void play_pool(void)
{
    uint64_t state = seed;

    if (!resident)
        map_page();
    sem_init(&page->tokens, 1, 0);
    for (int i = 0; i < CELLS; i++)
        page->cells[i].u64 = 0;
    for (int i = 0; i < OPERATIONS; i++) {
        int operation = (int)chance_of(&state, 10);
        note("shared operation %d = %ld", operation, operate(&state, operation));
    }
    for (int i = 0; i < CELLS; i++)
        note("cell %016lx", page->cells[i].u64);
    run_pool(&state);
    if (!resident)
        munmap(page, PAGE);
}
