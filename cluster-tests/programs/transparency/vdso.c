/* Threads that are stopped inside the vDSO. */
#include "case.h"

#include <dlfcn.h>
#include <sys/auxv.h>
#include <sys/time.h>

static volatile int signals, signals_inside;

static void note_place(int number, siginfo_t *info, void *context)
{
    (void)number, (void)info;
    signals_inside += ((ucontext_t *)context)->uc_mcontext.gregs[REG_RIP] - getauxval(AT_SYSINFO_EHDR) < 2 * PAGE;
    signals++;
}

/* `getrandom` stands for a clock that retries for as long as it is single-stepped. Linux has it since 6.11. */
CASE(long_loop_in_the_vdso)
{
    long (*fill)(void *, size_t, unsigned, void *, size_t) =
        dlsym(dlopen("linux-vdso.so.1", RTLD_NOW | RTLD_NOLOAD), "__vdso_getrandom");
    char *buffer = memory(4 * MIB, MAP_PRIVATE), *state = memory(PAGE, MAP_PRIVATE);
    uint32_t parameters[16];

    NEED(sigaction(SIGALRM, &(struct sigaction){.sa_sigaction = note_place, .sa_flags = SA_SIGINFO}, NULL) == 0);
    station();
    for (int round = 0; fill && round < 3; round++) {
        NEED(fill(NULL, 0, 0, parameters, ~0ul) == 0 && fill(buffer, 1, 0, state, parameters[0]) == 1);
        NEED(setitimer(ITIMER_REAL, &(struct itimerval){.it_value.tv_usec = 50000}, NULL) == 0);
        while (signals == round)
            NEED(fill(buffer, 4 * MIB, 0, state, parameters[0]) == 4 * MIB);
    }
    SHOW(signals_inside);
}
