/* What execve(2) resets and what it preserves. */
#include "case.h"

#include <asm/prctl.h>
#include <linux/membarrier.h>
#include <sys/auxv.h>
#include <sys/prctl.h>
#include <sys/time.h>
#include <xmmintrin.h>

enum { KEPT_FD = 20, CLOSED_FD = 21, TIMER_SECONDS = 1000 };

/* A private page, followed by a shared one. Neither a loader nor the kernel chooses this address. */
static char *const old_pages = (char *)0x3000000000;

static void do_nothing(int number)
{
    (void)number;
}

static void *sleep_forever(void *unused)
{
    for (;;)
        pause();
    return unused;
}

static void map_at(char *address, int flags)
{
    NEED(mmap(address, PAGE, READ_WRITE, flags | MAP_ANONYMOUS | MAP_FIXED_NOREPLACE, -1, 0) == address);
}

static void change_state(void)
{
    static char stack[MIB];
    struct sigaction caught = {.sa_handler = do_nothing, .sa_flags = SA_ONSTACK};
    struct sigaction ignored = {.sa_handler = SIG_IGN, .sa_flags = SA_RESTART};
    sigset_t blocked;
    int timer;
    char id[16];

    map_at(old_pages, MAP_PRIVATE);
    map_at(old_pages + PAGE, MAP_SHARED);
    memset(old_pages, 1, 2 * PAGE);

    sigemptyset(&blocked);
    sigaddset(&blocked, SIGHUP);
    NEED(sigprocmask(SIG_SETMASK, &blocked, NULL) == 0 && kill(getpid(), SIGHUP) == 0);
    NEED(sigaction(SIGUSR1, &caught, NULL) == 0 && sigaction(SIGUSR2, &ignored, NULL) == 0);
    NEED(sigaltstack(&(stack_t){.ss_sp = stack, .ss_size = sizeof stack}, NULL) == 0);

    NEED(setitimer(ITIMER_REAL, &(struct itimerval){.it_value.tv_sec = TIMER_SECONDS}, NULL) == 0);
    NEED(syscall(SYS_timer_create, CLOCK_MONOTONIC, NULL, &timer) == 0);
    snprintf(id, sizeof id, "%d", timer);
    NEED(setenv("OLD_TIMER", id, 1) == 0);

    NEED(dup2(1, KEPT_FD) == KEPT_FD && dup3(1, CLOSED_FD, O_CLOEXEC) == CLOSED_FD);
    NEED(prctl(PR_SET_NAME, "previous") == 0 && prctl(PR_SET_KEEPCAPS, 1) == 0);
    NEED(syscall(SYS_membarrier, MEMBARRIER_CMD_REGISTER_PRIVATE_EXPEDITED, 0, 0) == 0);
    NEED(syscall(SYS_arch_prctl, ARCH_SET_GS, old_pages) == 0);
    _MM_SET_ROUNDING_MODE(_MM_ROUND_UP);
}

static void check_state(void)
{
    struct sigaction action;
    struct itimerval alarm;
    struct itimerspec left;
    unsigned long base;
    sigset_t set;
    stack_t stack;
    char name[16];

    for (int page = 0; page < 2; page++) {
        map_at(old_pages + page * PAGE, MAP_PRIVATE);
        NEED(old_pages[page * PAGE] == 0);
    }

    NEED(sigprocmask(SIG_SETMASK, NULL, &set) == 0 && sigismember(&set, SIGHUP));
    NEED(sigpending(&set) == 0 && sigismember(&set, SIGHUP));
    NEED(sigaction(SIGUSR1, NULL, &action) == 0 && action.sa_handler == SIG_DFL && action.sa_flags == 0);
    NEED(sigaction(SIGUSR2, NULL, &action) == 0 && action.sa_handler == SIG_IGN && action.sa_flags == 0);
    NEED(sigaltstack(NULL, &stack) == 0 && stack.ss_size == 0);

    NEED(getitimer(ITIMER_REAL, &alarm) == 0 && alarm.it_value.tv_sec > 0);
    NEED(outcome(syscall(SYS_timer_gettime, atoi(getenv("OLD_TIMER")), &left)) == -EINVAL);

    NEED(fcntl(KEPT_FD, F_GETFD) == 0 && outcome(fcntl(CLOSED_FD, F_GETFD)) == -EBADF);
    NEED(prctl(PR_GET_NAME, name) == 0 && strcmp(name, "exe") == 0 && prctl(PR_GET_KEEPCAPS) == 0);
    NEED(outcome(syscall(SYS_membarrier, MEMBARRIER_CMD_PRIVATE_EXPEDITED, 0, 0)) == -EPERM);
    NEED(syscall(SYS_arch_prctl, ARCH_GET_GS, &base) == 0 && base == 0);
    NEED(_MM_GET_ROUNDING_MODE() == _MM_ROUND_NEAREST);
    NEED(strstr(content("/proc/self/status"), "\nThreads:\t1\n"));
    puts("checked");
}

static void execute_again(void)
{
    NEED(execl("/proc/self/exe", "transparency", "state_after_an_exec", NULL) == 0);
}

/* Returns a robust mutex that children share. The kernel releases it when its owner calls execve. */
static pthread_mutex_t *robust_mutex(void)
{
    pthread_mutex_t *mutex = (pthread_mutex_t *)memory(PAGE, MAP_SHARED);
    pthread_mutexattr_t attributes;

    NEED(pthread_mutexattr_init(&attributes) == 0);
    NEED(pthread_mutexattr_setpshared(&attributes, PTHREAD_PROCESS_SHARED) == 0);
    NEED(pthread_mutexattr_setrobust(&attributes, PTHREAD_MUTEX_ROBUST) == 0);
    NEED(pthread_mutex_init(mutex, &attributes) == 0);
    return mutex;
}

CASE(state_after_an_exec)
{
    pthread_t other;
    pid_t child;

    if (getenv("OLD_TIMER")) {
        check_state();
        return;
    }
    pthread_mutex_t *mutex = robust_mutex();
    EVERYWHERE {
        for (int has_thread = 0; has_thread <= 1; has_thread++) {
            if ((child = fork()) == 0) {
                change_state();
                NEED(!has_thread || pthread_create(&other, NULL, sleep_forever, NULL) == 0);
                NEED(pthread_mutex_lock(mutex) == 0);
                execute_again();
            }
            reap(child);
            NEED(pthread_mutex_trylock(mutex) == EOWNERDEAD);
            NEED(pthread_mutex_consistent(mutex) == 0 && pthread_mutex_unlock(mutex) == 0);
        }
    }
    /* This time the state migrates before the call, and the caller is the family's first process. */
    change_state();
    station();
    execute_again();
}

/* Returns the stack space that the dynamic linker reserves for registers, from the operand of its `sub` instruction. */
static long linker_save_area_bytes(void)
{
    static const char prologue[] = "\x53\x48\x89\xe3\x48\x83\xe4\xc0\x48\x2b\x25";
    const char *code = (const char *)getauxval(AT_BASE);
    int32_t distance;

    while (memcmp(code, prologue, sizeof prologue - 1) != 0)
        code++;
    code += sizeof prologue - 1;
    memcpy(&distance, code, sizeof distance);
    return *(const long *)(code + sizeof distance + distance);
}

/* A new program makes each of three moves: from home, between guests and to home. */
CASE(linker_save_area)
{
    const char *moves = getenv("MOVES") ?: "";
    char next[4];

    station();
    printf("fits any CPU: %d\n", linker_save_area_bytes() >= 2880);
    if (strlen(moves) < 2) {
        snprintf(next, sizeof next, "%sx", moves);
        NEED(setenv("MOVES", next, 1) == 0);
        NEED(execl("/proc/self/exe", "transparency", "linker_save_area", NULL) == 0);
    }
}
