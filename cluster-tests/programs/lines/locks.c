/* Has a child compute each line. The two share a robust mutex and two semaphores, and the parent migrates alone.
 *
 * usage: locks LINES FILE: stops after LINES lines, or when FILE exists.
 */
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <pthread.h>
#include <semaphore.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { PAUSE_US = 20000, TIMEOUT_S = 300 };

static struct {
    pthread_mutex_t mutex;
    sem_t asked, answered;
    volatile unsigned long sum;
} *shared;

static void check(int error)
{
    if (error)
        errx(1, "%s", strerror(error));
}

static void lock(void)
{
    check(pthread_mutex_lock(&shared->mutex));
}

static void unlock(void)
{
    check(pthread_mutex_unlock(&shared->mutex));
}

static void answer(void)
{
    for (;;) {
        check(sem_wait(&shared->asked) ? errno : 0);
        lock();
        shared->sum = shared->sum * 31 + 7;
        check(sem_post(&shared->answered) ? errno : 0);
        /* The parent has to wait for the mutex. */
        usleep(PAUSE_US);
        unlock();
    }
}

static unsigned long ask(long line)
{
    struct timespec deadline;

    lock();
    check(sem_post(&shared->asked) ? errno : 0);
    shared->sum += (unsigned long)line;
    unlock();
    clock_gettime(CLOCK_MONOTONIC, &deadline);
    deadline.tv_sec += TIMEOUT_S;
    check(sem_clockwait(&shared->answered, CLOCK_MONOTONIC, &deadline) ? errno : 0);
    return shared->sum;
}

int main(int argc, char **argv)
{
    pthread_mutexattr_t attributes;

    if (argc != 3)
        errx(2, "usage: locks LINES FILE");
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (shared == MAP_FAILED || sem_init(&shared->asked, 1, 0) || sem_init(&shared->answered, 1, 0))
        err(1, "shared memory");
    check(pthread_mutexattr_init(&attributes));
    check(pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED));
    check(pthread_mutexattr_setrobust(&attributes, PTHREAD_MUTEX_ROBUST));
    check(pthread_mutex_init(&shared->mutex, &attributes));
    pid_t child = fork();
    if (child < 0)
        err(1, "fork");
    if (child == 0)
        answer();
    setvbuf(stdout, NULL, _IOLBF, 0);
    for (long line = 0; line < atol(argv[1]) && access(argv[2], F_OK) != 0; line++)
        printf("%ld %lx\n", line, ask(line));
    if (kill(child, SIGKILL) || waitpid(child, NULL, 0) != child)
        err(1, "child");
    puts("end");
    return 0;
}
