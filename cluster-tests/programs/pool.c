/* A pool of processes whose queue is guarded by a process-shared mutex and two condition variables.
 *
 * Runs rounds of the same tasks until the file "stop" exists, and prints their results. Each task adds a byte to the file
 * PID.tasks of its worker.
 */
#include <err.h>
#include <fcntl.h>
#include <pthread.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

/* STEPS take about a quarter of a second. */
enum { WORKERS = 4, TASKS = 24, STEPS = 50000000 };

static struct {
    pthread_mutex_t mutex;
    pthread_cond_t has_tasks, has_results;
    int next, finished, is_closed;
    long results[TASKS];
} *queue;

static void check(int error)
{
    if (error)
        errx(1, "%s", strerror(error));
}

static int is_stopped(void)
{
    return access("stop", F_OK) == 0;
}

static long task(int number)
{
    volatile long x = number + 1;
    char name[32];
    int file;

    for (long steps = is_stopped() ? 0 : STEPS; steps > 0; steps--)
        x = x * 48271 % 2147483647;
    snprintf(name, sizeof name, "%d.tasks", getpid());
    file = open(name, O_WRONLY | O_CREAT | O_APPEND, 0644);
    if (write(file, ".", 1) != 1 || close(file) != 0)
        err(1, "%s", name);
    return (number + 1) * 48271L;
}

static void work(void)
{
    check(pthread_mutex_lock(&queue->mutex));
    while (!queue->is_closed) {
        if (queue->next == TASKS) {
            check(pthread_cond_wait(&queue->has_tasks, &queue->mutex));
            continue;
        }
        int number = queue->next++;
        check(pthread_mutex_unlock(&queue->mutex));
        long result = task(number);
        check(pthread_mutex_lock(&queue->mutex));
        queue->results[number] += result;
        if (++queue->finished == TASKS)
            check(pthread_cond_signal(&queue->has_results));
    }
    check(pthread_mutex_unlock(&queue->mutex));
}

static void create_queue(void)
{
    pthread_mutexattr_t mutex;
    pthread_condattr_t condition;

    queue = mmap(NULL, sizeof *queue, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (queue == MAP_FAILED)
        err(1, "mmap");
    check(pthread_mutexattr_init(&mutex));
    check(pthread_mutexattr_setpshared(&mutex, PTHREAD_PROCESS_SHARED));
    check(pthread_mutex_init(&queue->mutex, &mutex));
    check(pthread_condattr_init(&condition));
    check(pthread_condattr_setpshared(&condition, PTHREAD_PROCESS_SHARED));
    check(pthread_cond_init(&queue->has_tasks, &condition));
    check(pthread_cond_init(&queue->has_results, &condition));
    queue->next = TASKS;
}

int main(void)
{
    long rounds = 0;
    int status;

    create_queue();
    for (int i = 0; i < WORKERS; i++) {
        pid_t child = fork();

        if (child < 0)
            err(1, "fork");
        if (child == 0) {
            work();
            return 0;
        }
    }
    check(pthread_mutex_lock(&queue->mutex));
    do {
        queue->next = queue->finished = 0;
        check(pthread_cond_broadcast(&queue->has_tasks));
        while (queue->finished < TASKS)
            check(pthread_cond_wait(&queue->has_results, &queue->mutex));
        rounds++;
    } while (!is_stopped());
    queue->is_closed = 1;
    check(pthread_cond_broadcast(&queue->has_tasks));
    check(pthread_mutex_unlock(&queue->mutex));
    while (wait(&status) > 0)
        if (status != 0)
            errx(1, "a worker ended with status %#x", status);
    /* A task that ran twice or never changes the quotient or leaves a remainder. */
    for (int number = 0; number < TASKS; number++)
        printf("%ld %ld\n", queue->results[number] / rounds, queue->results[number] % rounds);
    return 0;
}
