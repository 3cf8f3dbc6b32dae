/* A parent and three children take turns in shared memory, under a mutex and a condition variable that are stored there too.
 * Each adds to one sum and changes bytes all over the memory. The final result depends on every byte. */
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

enum { CHILDREN = 3, SIZE = 8 << 20, LINES = 20 };

struct shared {
    pthread_mutex_t lock;
    pthread_cond_t next;
    long turn, sum;
    unsigned char bytes[SIZE];
};

static struct shared *shared;

static void take_turns(int me, long rounds)
{
    for (long round = 0; round < rounds; round++) {
        pthread_mutex_lock(&shared->lock);
        while (shared->turn % (CHILDREN + 1) != me)
            pthread_cond_wait(&shared->next, &shared->lock);
        shared->sum += me * round;
        shared->bytes[shared->turn * 40993 % SIZE] += me + 1;
        if (me == 0 && round % (rounds / LINES) == 0) {
            printf("%ld %ld\n", round, shared->sum);
            fflush(stdout);
        }
        shared->turn++;
        pthread_cond_broadcast(&shared->next);
        pthread_mutex_unlock(&shared->lock);
    }
}

int main(int argc, char **argv)
{
    long rounds = argc > 1 ? atol(argv[1]) : LINES;
    unsigned long hash = 7;
    int status, codes = 0;
    pthread_mutexattr_t mutex;
    pthread_condattr_t condition;

    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    if (shared == MAP_FAILED || rounds < LINES)
        return 2;
    pthread_mutexattr_init(&mutex);
    pthread_mutexattr_setpshared(&mutex, PTHREAD_PROCESS_SHARED);
    pthread_mutex_init(&shared->lock, &mutex);
    pthread_condattr_init(&condition);
    pthread_condattr_setpshared(&condition, PTHREAD_PROCESS_SHARED);
    pthread_cond_init(&shared->next, &condition);
    for (int me = 1; me <= CHILDREN; me++)
        if (fork() == 0) {
            take_turns(me, rounds);
            _exit(me);
        }
    take_turns(0, rounds);
    while (wait(&status) > 0)
        codes += WIFEXITED(status) ? WEXITSTATUS(status) : 100;
    for (long at = 0; at < SIZE; at++)
        hash = hash * 31 + shared->bytes[at];
    printf("%d %ld %lx\n", codes, shared->sum, hash);
    return codes == 6 ? 0 : 1;
}
