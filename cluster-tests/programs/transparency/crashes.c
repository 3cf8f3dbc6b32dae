/* Children that are killed by a core-dumping signal. */
#include "case.h"

#include <glob.h>
#include <sys/stat.h>

enum { MEMORY_MIB = 16 };

/* Runs a child that fills some memory and then calls `end`. Returns its peak memory use in MiB. */
static long run_child(void (*end)(void), rlim_t core_limit)
{
    struct rusage usage;
    int status;
    pid_t child = fork();

    if (child == 0) {
        NEED(setrlimit(RLIMIT_CORE, &(struct rlimit){core_limit, core_limit}) == 0);
        memset(memory(MEMORY_MIB * MIB, MAP_PRIVATE), 1, MEMORY_MIB * MIB);
        end();
        _exit(0);
    }
    NEED(wait4(child, &status, 0, &usage) == child);
    SHOW(status);
    return usage.ru_maxrss / 1024;
}

/* With the default of `kernel.core_pattern` the file is in the working directory. */
static void dump_core(void (*end)(void))
{
    char directory[] = "cores.XXXXXX";
    struct stat core = {0};
    glob_t found;

    NEED(mkdtemp(directory) && chdir(directory) == 0);
    station();
    SHOW(run_child(end, 100 * MIB) >= MEMORY_MIB - 1);
    if (glob("core*", 0, NULL, &found) == 0)
        NEED(stat(found.gl_pathv[0], &core) == 0 && unlink(found.gl_pathv[0]) == 0);
    SHOW(core.st_size >= MEMORY_MIB * MIB);
}

static void fault(void)
{
    *(volatile int *)8 = 1;
}

static void nothing(void)
{
}

CASE(core_of_a_fault)
{
    dump_core(fault);
}

CASE(core_of_an_abort)
{
    dump_core(abort);
}

static void *faulting_thread(void *unused)
{
    fault();
    return unused;
}

static void fault_in_a_thread(void)
{
    pthread_t thread;

    NEED(pthread_create(&thread, NULL, faulting_thread, NULL) == 0);
    pause();
}

CASE(core_of_a_thread)
{
    dump_core(fault_in_a_thread);
}

CASE(peak_memory_of_children)
{
    struct rusage usage;

    station();
    SHOW(run_child(nothing, 0) >= MEMORY_MIB - 1);
    SHOW(run_child(fault, 0) >= MEMORY_MIB - 1);
    station();
    NEED(getrusage(RUSAGE_CHILDREN, &usage) == 0);
    SHOW(usage.ru_maxrss / 1024 >= MEMORY_MIB - 1);
}

/* Makes no call after its output, so home receives none from the guest. */
CASE(spin_with_core_files)
{
    char directory[] = "cores.XXXXXX";

    NEED(mkdtemp(directory) && chdir(directory) == 0);
    NEED(setrlimit(RLIMIT_CORE, &(struct rlimit){100 * MIB, 100 * MIB}) == 0);
    signal(SIGQUIT, SIG_DFL);
    puts("spinning");
    for (;;)
        continue;
}
