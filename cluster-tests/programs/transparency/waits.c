/* Calls whose timeout starts over when they are interrupted and restarted. */
#include "case.h"

#include <netinet/in.h>
#include <poll.h>
#include <sched.h>
#include <semaphore.h>
#include <sys/epoll.h>
#include <sys/sem.h>
#include <sys/socket.h>
#include <termios.h>

enum { KINDS = 10, SECONDS = 6, LONG_POLL = 600, SYS_EPOLL_PWAIT2 = 441 };

static double now(void)
{
    struct timespec time;

    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec + time.tv_nsec / 1e9;
}

static int with_timeout(int socket, int option)
{
    NEED(setsockopt(socket, SOL_SOCKET, option, &(struct timeval){SECONDS, 0}, sizeof(struct timeval)) == 0);
    return socket;
}

static int terminal_with_timeout(void)
{
    int master = posix_openpt(O_RDWR | O_NOCTTY), slave = -1;
    struct termios settings;

    NEED(unlockpt(master) == 0 && (slave = open(ptsname(master), O_RDWR | O_NOCTTY)) >= 0);
    NEED(tcgetattr(slave, &settings) == 0);
    cfmakeraw(&settings);
    settings.c_cc[VMIN] = 0;
    settings.c_cc[VTIME] = 10 * SECONDS;
    NEED(tcsetattr(slave, TCSANOW, &settings) == 0);
    return slave;
}

static long wait_by(int kind)
{
    struct timespec time = {SECONDS, 0};
    struct pollfd nothing[LONG_POLL];
    struct epoll_event event;
    char bytes[PAGE] = {0};
    int pair[2], id;
    long result;

    NEED(socketpair(AF_UNIX, SOCK_STREAM, 0, pair) == 0);
    switch (kind) {
    case 0:
        return outcome(poll(NULL, 0, 1000 * SECONDS));
    case 1:
        return outcome(poll(memset(nothing, -1, sizeof nothing), LONG_POLL, 1000 * SECONDS));
    case 2:
        return outcome(epoll_wait(epoll_create1(0), &event, 1, 1000 * SECONDS));
    case 3:
        return outcome(syscall(SYS_EPOLL_PWAIT2, epoll_create1(0), &event, 1, &time, NULL, 8));
    case 4:
        return outcome(sigtimedwait(&(sigset_t){0}, NULL, &time));
    case 5:
        id = semget(IPC_PRIVATE, 1, 0600);
        result = outcome(semtimedop(id, &(struct sembuf){0, -1, 0}, 1, &time));
        semctl(id, 0, IPC_RMID);
        return result;
    case 6:
        return outcome(recv(with_timeout(pair[0], SO_RCVTIMEO), bytes, 1, 0));
    case 7:
        NEED(listen(id = socket(AF_INET, SOCK_STREAM, 0), 1) == 0);
        return outcome(accept(with_timeout(id, SO_RCVTIMEO), NULL, NULL));
    case 8:
        NEED(setsockopt(pair[0], SOL_SOCKET, SO_SNDBUF, &(int){PAGE}, sizeof(int)) == 0);
        while (send(pair[0], bytes, PAGE, MSG_DONTWAIT) > 0)
            continue;
        return outcome(send(with_timeout(pair[0], SO_SNDTIMEO), bytes, 1, 0));
    default:
        return outcome(read(terminal_with_timeout(), bytes, 1));
    }
}

static struct wait {
    int kind;
    long result;
    double began, ended;
} waits[KINDS];

static void *run(void *argument)
{
    struct wait *wait = argument;
    cpu_set_t here;

    /* The scheduler forgets when a thread fell asleep if it then moves the thread to another CPU. */
    CPU_ZERO(&here);
    CPU_SET(sched_getcpu(), &here);
    NEED(sched_setaffinity(0, sizeof here, &here) == 0);
    wait->began = now();
    wait->result = wait_by(wait->kind);
    wait->ended = now();
    return NULL;
}

/* The first pause point is halfway through the waits. A wait that restarts there or later takes at least 50% longer. */
static void wait_through(int stations)
{
    pthread_t threads[KINDS];
    double moved;

    for (int i = 0; i < KINDS; i++) {
        waits[i].kind = i;
        NEED(pthread_create(&threads[i], NULL, run, &waits[i]) == 0);
    }
    sleep(SECONDS / 2);
    while (stations--)
        station();
    moved = now();
    for (int i = 0; i < KINDS; i++) {
        NEED(pthread_join(threads[i], NULL) == 0);
        double due = waits[i].began + SECONDS;
        int is_early = waits[i].ended < due - 0.05, is_late = waits[i].ended > (due > moved ? due : moved) + SECONDS / 2 - 0.5;
        printf("kind %d: result %ld, early %d, late %d\n", i, waits[i].result, is_early, is_late);
    }
}

CASE(timeouts_through_a_return)
{
    station();
    wait_through(2);
}

CASE(timeouts_through_two_departures)
{
    wait_through(4);
}

static void *wait_on_a_semaphore(void *deadline)
{
    sem_t never;

    NEED(sem_init(&never, 0, 0) == 0);
    return (void *)outcome(sem_clockwait(&never, CLOCK_MONOTONIC, deadline));
}

static double last_move;

static void *pause_twice(void *unused)
{
    sleep(SECONDS / 2);
    station();
    station();
    last_move = now();
    return unused;
}

/* The kernel continues these calls from a restart block. The test stops and continues the program before each move. */
CASE(timeouts_after_a_stop)
{
    struct timespec deadline;
    pthread_t threads[2];
    void *result;

    station();
    clock_gettime(CLOCK_MONOTONIC, &deadline);
    deadline.tv_sec += SECONDS;
    NEED(pthread_create(&threads[0], NULL, wait_on_a_semaphore, &deadline) == 0);
    NEED(pthread_create(&threads[1], NULL, pause_twice, NULL) == 0);
    run(&waits[0]);
    NEED(pthread_join(threads[0], &result) == 0 && pthread_join(threads[1], NULL) == 0);
    double due = waits[0].began + SECONDS;
    printf("poll %ld, semaphore %ld, ", waits[0].result, (long)result);
    printf("late %d\n", waits[0].ended > (due > last_move ? due : last_move) + SECONDS / 2 - 0.5);
}

/* A program of this size is also stopped before its departure, to have its writes tracked. */
CASE(timeouts_of_a_large_program)
{
    memset(memory(4 * MIB, MAP_PRIVATE), 1, 4 * MIB);
    wait_through(1);
}
