/* Scenes that wait for multiple descriptors, file changes and timers. */
#define _GNU_SOURCE
#include "scenes.h"

#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/eventfd.h>
#include <sys/inotify.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/time.h>
#include <sys/timerfd.h>
#include <time.h>
#include <unistd.h>

static int by_data(const struct epoll_event *events, int count)
{
    int sum = 0;

    for (int i = 0; i < count; i++)
        sum += (int)events[i].data.u32 * 1000 + (int)events[i].events;
    return sum;
}

void polls(void)
{
    static const uint32_t kinds[] = {EPOLLIN, EPOLLIN | EPOLLET, EPOLLIN | EPOLLONESHOT,
        EPOLLIN | EPOLLOUT | EPOLLRDHUP};
    int poller = epoll_create1(0), pairs[3][2];
    int counter = eventfd(0, EFD_NONBLOCK | (chance(2) ? EFD_SEMAPHORE : 0));
    struct epoll_event events[8], event = {.events = EPOLLIN, .data.u32 = 9};
    char bytes[16];

    epoll_ctl(poller, EPOLL_CTL_ADD, counter, &event);
    for (uint32_t i = 0; i < 3; i++) {
        if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_NONBLOCK, 0, pairs[i]))
            note("no pair");
        event = (struct epoll_event){.events = kinds[chance(4)], .data.u32 = i};
        epoll_ctl(poller, EPOLL_CTL_ADD, pairs[i][0], &event);
    }
    for (int step = 0; step < 10; step++) {
        uint32_t which = (uint32_t)chance(3);
        struct pollfd wait = {.fd = pairs[which][0], .events = POLLIN | POLLOUT | POLLRDHUP};
        uint64_t number = 1 + chance(3);
        switch (chance(6)) {
        case 0: note_result("send", ERR(send(pairs[which][1], bytes, 1 + chance(9), MSG_NOSIGNAL))); break;
        case 1: note_result("recv", ERR(recv(pairs[which][0], bytes, 1 + chance(9), 0))); break;
        case 2: note_result("write", ERR(write(counter, &number, 8))); break;
        case 3: note_result("read", ERR(read(counter, &number, 8))); note("number %lu", number); break;
        case 4: note_result("shutdown", ERR(shutdown(pairs[which][1], (int)chance(3)))); break;
        case 5:
            event = (struct epoll_event){.events = kinds[chance(4)], .data.u32 = which};
            note_result("change", ERR(epoll_ctl(poller, EPOLL_CTL_MOD, pairs[which][0], &event)));
            break;
        }
        int count = epoll_wait(poller, events, 8, 0), polled = poll(&wait, 1, 0);
        note("epoll_wait = %d, %d, poll = %d, %x", count, by_data(events, count), polled, wait.revents);
    }
    for (int i = 0; i < 3; i++) {
        close(pairs[i][0]);
        close(pairs[i][1]);
    }
    close(counter);
    close(poller);
}

void watches(void)
{
    static const char *names[] = {"one", "two", "three"};
    union { char bytes[4096]; struct inotify_event first; } room;
    int watcher = inotify_init1(IN_NONBLOCK), file;
    ssize_t count;

    mkdir("watched", 0700);
    note_result("watch", ERR(inotify_add_watch(watcher, "watched", IN_ALL_EVENTS)) > 0);
    for (int step = 0; step < 6; step++) {
        char path[32], other[32];
        snprintf(path, sizeof path, "watched/%s", names[chance(3)]);
        snprintf(other, sizeof other, "watched/%s", names[chance(3)]);
        switch (chance(4)) {
        case 0:
            file = open(path, O_CREAT | O_WRONLY, 0600);
            note_result("write", ERR(write(file, path, 3)));
            close(file);
            break;
        case 1: note_result("rename", ERR(rename(path, other))); break;
        case 2: note_result("unlink", ERR(unlink(path))); break;
        case 3: note_result("chmod", ERR(chmod(path, 0644))); break;
        }
    }
    while ((count = read(watcher, room.bytes, 60 + chance(4000))) > 0)
        for (ssize_t at = 0; at < count;) {
            const struct inotify_event *event = (const struct inotify_event *)(room.bytes + at);
            note("event %x, %s, cookie %d", event->mask, event->len ? event->name : "", event->cookie != 0);
            at += (ssize_t)(sizeof *event + event->len);
        }
    note_result("read", ERR(count));
    close(watcher);
}

static volatile int rang, rang_with;

static void ring(int signal, siginfo_t *info, void *context)
{
    (void)signal, (void)context;
    rang++;
    rang_with = info->si_code * 1000 + info->si_value.sival_int;
}

/* Each timer fires once, however late. */
void timers(void)
{
    struct itimerspec once = {.it_value.tv_nsec = 1 + (long)chance(3000000)}, left;
    struct sigaction action = {.sa_sigaction = ring, .sa_flags = SA_SIGINFO};
    struct sigevent event = {.sigev_notify = SIGEV_SIGNAL, .sigev_signo = 36,
        .sigev_value.sival_int = (int)chance(100)};
    sigset_t blocked, open;
    uint64_t times = 0;
    timer_t timer;
    int file = timerfd_create(chance(2) ? CLOCK_MONOTONIC : CLOCK_REALTIME, 0);

    note_result("timerfd_settime", ERR(timerfd_settime(file, 0, &once, NULL)));
    note_result("read", ERR(read(file, &times, sizeof times)));
    note_result("timerfd_gettime", ERR(timerfd_gettime(file, &left)));
    note("%lu times, left %ld", times, left.it_value.tv_sec + left.it_value.tv_nsec);
    close(file);

    rang = 0;
    sigemptyset(&blocked);
    sigaddset(&blocked, 36);
    sigprocmask(SIG_BLOCK, &blocked, &open);
    sigdelset(&open, 36);
    sigaction(36, &action, NULL);
    if (timer_create(CLOCK_MONOTONIC, &event, &timer))
        return note("no timer");
    timer_settime(timer, 0, &once, NULL);
    while (rang == 0)
        sigsuspend(&open);
    note("rang %d with %d, overrun %d", rang, rang_with, timer_getoverrun(timer));
    note_result("timer_delete", ERR(timer_delete(timer)));
    sigprocmask(SIG_UNBLOCK, &blocked, NULL);
}

void sleeps(void)
{
    const clockid_t clocks[] = {CLOCK_REALTIME, CLOCK_MONOTONIC, CLOCK_BOOTTIME};
    clockid_t clock = clocks[chance(3)];
    struct timespec before, after, time = {.tv_nsec = 1 + (long)chance(2000000)};
    struct pollfd nothing = {.fd = -1};
    long span = time.tv_nsec, passed;
    int kind = (int)chance(4), result = 0;

    clock_gettime(clock, &before);
    switch (kind) {
    case 0: result = nanosleep(&time, NULL); break;
    case 1: result = clock_nanosleep(clock, 0, &time, NULL); break;
    case 2: result = poll(&nothing, 1, 1); span = 1000000; break;
    case 3:
        time.tv_nsec += before.tv_nsec;
        time.tv_sec = before.tv_sec + time.tv_nsec / 1000000000;
        time.tv_nsec %= 1000000000;
        result = clock_nanosleep(clock, TIMER_ABSTIME, &time, NULL); break;
    }
    clock_gettime(clock, &after);
    passed = (after.tv_sec - before.tv_sec) * 1000000000 + after.tv_nsec - before.tv_nsec;
    note("sleep %d of clock %d = %d%s%s", kind, clock, result, passed < span ? ", too short" : "",
         passed > 10000000000 ? ", too long" : "");
}
