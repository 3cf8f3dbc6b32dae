/* What the kernel keeps about a process and its threads: limits, scheduling, names, signals, time. */
#include "case.h"

#include <poll.h>
#include <sched.h>
#include <sys/prctl.h>
#include <sys/times.h>

static void *outlive(void *first)
{
    NEED(pthread_join((pthread_t)first, NULL) == 0);
    printf("%.6f\n", 1.5);
    exit(0);
}

CASE(first_thread_ends)
{
    pthread_t other;

    NEED(pthread_create(&other, NULL, outlive, (void *)pthread_self()) == 0);
    station();
    pthread_exit(NULL);
}

CASE(own_process_numbers)
{
    pid_t child;

    NEED(unshare(CLONE_NEWUSER | CLONE_NEWPID) == 0);
    station();
    if ((child = fork()) == 0)
        _exit(getpid() != 1);
    reap(child);
}

static void shift_clock_of_children(void)
{
    NEED(unshare(CLONE_NEWUSER | CLONE_NEWTIME) == 0);
    NEED(dprintf(open("/proc/self/timens_offsets", O_WRONLY), "monotonic 1000000000 0\n") > 0);
}

static int is_clock_shifted(void)
{
    struct timespec now;

    return clock_gettime(CLOCK_MONOTONIC, &now) == 0 && now.tv_sec >= 1000000000;
}

CASE(own_time_namespace)
{
    shift_clock_of_children();
    NEED(setns(open("/proc/self/ns/time_for_children", O_RDONLY), CLONE_NEWTIME) == 0);
    station();
    NEED(is_clock_shifted());
}

CASE(time_namespace_for_children)
{
    pid_t child;

    shift_clock_of_children();
    station();
    if ((child = fork()) == 0)
        _exit(!is_clock_shifted());
    reap(child);
}

static void limit(int resource, rlim_t soft)
{
    struct rlimit both;

    NEED(getrlimit(resource, &both) == 0);
    both.rlim_cur = soft;
    NEED(setrlimit(resource, &both) == 0);
}

CASE(limit_on_addresses)
{
    limit(RLIMIT_AS, 1000 * MIB);
    EVERYWHERE NEED(mmap(NULL, 2000ul * MIB, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0) == MAP_FAILED);
}

CASE(limit_on_processor_time)
{
    limit(RLIMIT_CPU, 1000);
    station();
}

/* The kernel leaves room for the stack when a program starts. */
CASE(large_stack)
{
    if (!getenv("HAS_ROOM")) {
        limit(RLIMIT_STACK, 2000ul * MIB);
        setenv("HAS_ROOM", "1", 1);
        execl("/proc/self/exe", "transparency", "large_stack", NULL);
    }
    station();
    volatile char *deep = __builtin_alloca(1500ul * MIB);
    *deep = 1;
    SHOW(*deep);
}

CASE(affinity_and_policy)
{
    struct sched_param none = {0};
    cpu_set_t one, seen;

    CPU_ZERO(&one);
    CPU_SET(sched_getcpu(), &one);
    NEED(sched_setaffinity(0, sizeof one, &one) == 0 && sched_setscheduler(0, SCHED_BATCH, &none) == 0);
    EVERYWHERE {
        uint32_t attributes[16];
        memset(attributes, 1, sizeof attributes);
        NEED(sched_getaffinity(0, sizeof seen, &seen) == 0 && CPU_EQUAL(&one, &seen));
        NEED(sched_getscheduler(0) == (stop % 2 ? SCHED_OTHER : SCHED_BATCH));
        NEED(syscall(SYS_sched_getattr, 0, attributes, sizeof attributes, 0) == 0);
        printf("%u bytes, policy %u, behind %x\n", attributes[0], attributes[1], attributes[15]);
        NEED(sched_setscheduler(0, stop % 2 ? SCHED_BATCH : SCHED_OTHER, &none) == 0);
    }
}

static void *show_name(void *unused)
{
    char name[16];

    prctl(PR_SET_NAME, "second");
    EVERYWHERE NEED(prctl(PR_GET_NAME, name) == 0 && strcmp(name, "second") == 0);
    return unused;
}

CASE(name_of_a_thread)
{
    pthread_t other;

    NEED(pthread_create(&other, NULL, show_name, NULL) == 0 && pthread_join(other, NULL) == 0);
}

static long micros(clockid_t clock)
{
    struct timespec now;

    NEED(clock_gettime(clock, &now) == 0);
    return now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

static long used(int who)
{
    struct rusage usage;

    NEED(getrusage(who, &usage) == 0);
    return (usage.ru_utime.tv_sec + usage.ru_stime.tv_sec) * 1000000 + usage.ru_utime.tv_usec + usage.ru_stime.tv_usec;
}

enum { WORK_US = 100000, TICK_US = 10000 };

static void work(void)
{
    for (long end = micros(CLOCK_THREAD_CPUTIME_ID) + WORK_US; micros(CLOCK_THREAD_CPUTIME_ID) < end;)
        for (volatile int i = 0; i < 100000; i++) {
        }
}

CASE(own_processor_time)
{
    clockid_t by_number;
    struct tms ticks;

    NEED(pthread_getcpuclockid(pthread_self(), &by_number) == 0);
    for (long least = WORK_US; least <= 2 * WORK_US; least += WORK_US) {
        clock_t before = times(NULL);
        work();
        station();
        NEED(micros(CLOCK_PROCESS_CPUTIME_ID) >= least && micros(CLOCK_THREAD_CPUTIME_ID) >= least && micros(by_number) >= least);
        NEED(used(RUSAGE_SELF) >= least && used(RUSAGE_THREAD) >= least);
        NEED(times(&ticks) >= before && (ticks.tms_utime + ticks.tms_stime + 4) * TICK_US >= least);
    }
}

static volatile int is_over;

static void *watch_clocks(void *unused)
{
    for (long clock = 0, usage = 0; !is_over; clock = micros(CLOCK_PROCESS_CPUTIME_ID), usage = used(RUSAGE_SELF))
        NEED(micros(CLOCK_PROCESS_CPUTIME_ID) >= clock && used(RUSAGE_SELF) >= usage);
    return unused;
}

static void *take_blocked_signals(void *unused)
{
    sigset_t deadly;

    sigemptyset(&deadly);
    sigaddset(&deadly, SIGUSR1);
    while (!is_over) {
        pthread_sigmask(SIG_BLOCK, &deadly, NULL);
        NEED(tgkill(getpid(), gettid(), SIGUSR1) == 0 && sigwaitinfo(&deadly, NULL) == SIGUSR1);
        pthread_sigmask(SIG_UNBLOCK, &deadly, NULL);
    }
    return unused;
}

/* Home terminates the program if it misses a change of a signal mask. */
CASE(masks_that_change_at_a_move)
{
    pthread_t taker;

    NEED(pthread_create(&taker, NULL, take_blocked_signals, NULL) == 0);
    for (int round = 0; round < 12; round++)
        station();
    is_over = 1;
    NEED(pthread_join(taker, NULL) == 0);
}

CASE(long_sleep)
{
    station();
    /* One move can take longer than one sleep, so the test decides which sleep is the last. */
    do
        NEED(nanosleep(&(struct timespec){.tv_sec = 4}, NULL) == 0);
    while (poll(&(struct pollfd){.fd = 0, .events = POLLIN}, 1, 0) == 0);
}

/* The migration catches threads inside the calls. */
CASE(processor_time_never_steps_back)
{
    pthread_t watchers[4];

    for (int i = 0; i < 4; i++)
        NEED(pthread_create(&watchers[i], NULL, watch_clocks, NULL) == 0);
    station();
    station();
    is_over = 1;
    for (int i = 0; i < 4; i++)
        NEED(pthread_join(watchers[i], NULL) == 0);
}

CASE(time_of_children)
{
    siginfo_t info;
    pid_t child;

    station();
    for (int by_id = 0; by_id <= 1; by_id++) {
        if ((child = fork()) == 0) {
            work();
            execl("/bin/true", "true", NULL);
        }
        NEED(by_id ? waitid(P_PID, (id_t)child, &info, WEXITED) == 0 : wait(NULL) == child);
    }
    station();
    NEED(used(RUSAGE_CHILDREN) >= 2 * WORK_US);
}

/* ARCH_REQ_XCOMP_PERM for AMX tiles, and ARCH_GET_XCOMP_PERM. CPUs without AMX have nothing to permit. */
CASE(permitted_registers)
{
    uint64_t permitted = 0;

    EVERYWHERE {
        if (stop == 0)
            SHOW(syscall(SYS_arch_prctl, 0x1023, 18));
        syscall(SYS_arch_prctl, 0x1022, &permitted);
        SHOW(permitted);
    }
}
