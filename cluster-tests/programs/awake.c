/* Keeps every CPU from halting, with a loop that any other task preempts at once.
 *
 * A busy hypervisor can take milliseconds to resume a halted virtual CPU, which would add to every round trip.
 *
 * usage: awake
 * Prints "ready", and exits when its standard input is closed.
 */
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <pthread.h>
#include <sched.h>
#include <stdio.h>
#include <unistd.h>

static void *spin(void *unused)
{
    for (;;)
        __builtin_ia32_pause();
    return unused;
}

int main(void)
{
    cpu_set_t allowed, one;
    pthread_t thread;

    /* With autogroups, a priority counts only among the tasks of one session. */
    int autogroup = setsid() < 0 ? -1 : open("/proc/self/autogroup", O_WRONLY);
    if (autogroup >= 0 && write(autogroup, "19", 2) < 0)
        err(1, "autogroup");
    if (sched_getaffinity(0, sizeof allowed, &allowed) != 0)
        err(1, "sched_getaffinity");
    for (int cpu = 0; cpu < CPU_SETSIZE; cpu++) {
        if (!CPU_ISSET(cpu, &allowed))
            continue;
        CPU_ZERO(&one);
        CPU_SET(cpu, &one);
        if (pthread_create(&thread, NULL, spin, NULL) || pthread_setaffinity_np(thread, sizeof one, &one) ||
            pthread_setschedparam(thread, SCHED_IDLE, &(struct sched_param){ 0 }))
            errx(1, "cannot start a thread on CPU %d", cpu);
    }
    puts("ready");
    fflush(stdout);
    while (getchar() != EOF)
        continue;
    return 0;
}
