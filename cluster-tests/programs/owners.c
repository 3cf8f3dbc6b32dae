/* A child ends while it holds two robust mutexes in shared memory, or touches that memory after it was truncated.
 *
 * usage: owners END
 * The child writes its PID to child.pid and acts once the file "go" exists. END is how it ends: thread_exit, exit, exec,
 * kill or truncate. With killed_early it locks before it writes its PID, and is killed without touching the memory again.
 * With join it first recovers the mutexes from its own threads, and then exits. With wait it writes locked.pid and waits
 * for someone else to end it.
 * The parent prints what it finds.
 */
#define _GNU_SOURCE
#include <err.h>
#include <errno.h>
#include <pthread.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

enum { POLL_US = 5000, JOINS = 40 };

/* The second mutex has priority inheritance. */
static pthread_mutex_t *mutexes;
static int memory, locked[2];
static const char *end;

static int is(const char *name)
{
    return strcmp(end, name) == 0;
}

static void *lock_both(void *unused)
{
    if (pthread_mutex_lock(&mutexes[0]) || pthread_mutex_lock(&mutexes[1]) || write(locked[1], "", 1) != 1)
        errx(1, "cannot lock");
    return unused;
}

static void *lock_first(void *unused)
{
    if (pthread_mutex_lock(&mutexes[0]))
        errx(1, "cannot lock");
    return unused;
}

/* The kernel marks the locks of a thread before the thread can be joined. */
static void recover_from_threads(void)
{
    for (int i = 0; i < JOINS; i++) {
        pthread_t thread;
        if (pthread_create(&thread, NULL, lock_first, NULL) || pthread_join(thread, NULL))
            errx(1, "cannot run a thread");
        int result = pthread_mutex_trylock(&mutexes[0]);
        if (result != EOWNERDEAD) {
            dprintf(STDOUT_FILENO, "after join %d: %s\n", i, strerror(result));
            pthread_mutex_lock(&mutexes[0]);
        }
        if (pthread_mutex_consistent(&mutexes[0]) || pthread_mutex_unlock(&mutexes[0]))
            errx(1, "cannot recover the mutex");
    }
    end = "exit";
}

static void on_sigbus(int number, siginfo_t *info, void *context)
{
    (void)context;
    _exit(number == SIGBUS && info->si_code == BUS_ADRERR && info->si_addr == (char *)mutexes + 512 ? 42 : 43);
}

static void write_pid(const char *name)
{
    FILE *file = fopen(name, "w");
    if (!file || fprintf(file, "%d\n", getpid()) < 0 || fclose(file))
        err(1, "%s", name);
}

static void child(void)
{
    if (is("killed_early"))
        lock_both(NULL);
    write_pid("child.pid");
    while (access("go", F_OK))
        usleep(POLL_US);
    if (is("truncate")) {
        sigaction(SIGBUS, &(struct sigaction){.sa_sigaction = on_sigbus, .sa_flags = SA_SIGINFO}, NULL);
        volatile long *word = (long *)((char *)mutexes + 512);
        *word = 1;
        if (write(locked[1], "", 1) != 1)
            err(1, "write");
        while (*word)
            usleep(POLL_US);
        _exit(44);
    }
    if (is("join"))
        recover_from_threads();
    pthread_t thread;
    if (is("thread_exit"))
        pthread_create(&thread, NULL, lock_both, NULL);
    else if (!is("killed_early"))
        lock_both(NULL);
    if (is("exit"))
        _exit(0);
    if (is("wait"))
        write_pid("locked.pid");
    if (is("exec"))
        execlp("sleep", "sleep", "600", (char *)NULL);
    for (;;)
        pause();
}

int main(int argc, char **argv)
{
    if (argc != 2)
        errx(2, "usage: owners END");
    end = argv[1];
    memory = memfd_create("owners", 0);
    if (memory < 0 || ftruncate(memory, 4096) || pipe(locked))
        err(1, "setup");
    mutexes = mmap(NULL, 4096, PROT_READ | PROT_WRITE, MAP_SHARED, memory, 0);
    pthread_mutexattr_t attributes;
    pthread_mutexattr_init(&attributes);
    pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED);
    pthread_mutexattr_setrobust(&attributes, PTHREAD_MUTEX_ROBUST);
    pthread_mutex_init(&mutexes[0], &attributes);
    pthread_mutexattr_setprotocol(&attributes, PTHREAD_PRIO_INHERIT);
    pthread_mutex_init(&mutexes[1], &attributes);
    pid_t pid = fork();
    if (pid == 0)
        child();
    char byte;
    if (read(locked[0], &byte, 1) != 1)
        err(1, "read");
    if (is("truncate")) {
        if (ftruncate(memory, 0))
            err(1, "ftruncate");
    } else {
        for (; is("killed_early") && access("go", F_OK); usleep(POLL_US))
            if (pthread_mutex_trylock(&mutexes[0]) != EBUSY || pthread_mutex_trylock(&mutexes[1]) != EBUSY)
                errx(1, "a mutex was released while its owner was alive");
        if (is("kill") || is("killed_early"))
            kill(pid, SIGKILL);
        for (int i = 0; i < 2; i++)
            printf("%s\n", pthread_mutex_lock(&mutexes[i]) == EOWNERDEAD ? "EOWNERDEAD" : "another result");
        if (!is("exit") && !is("join"))
            kill(pid, SIGKILL);
    }
    int status;
    waitpid(pid, &status, 0);
    printf("status %#x\n", status);
    return 0;
}
