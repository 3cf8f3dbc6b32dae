// Usage: per_cpu NAME [bind]
//
// Writes its PID to NAME.pid and computes until the file `stop` exists. Exits with 1 if it sees the number of a CPU that
// its machine lacks. With `bind`, it then binds itself to each of its CPUs in turn, and must see only that one.
#define _GNU_SOURCE
#include <sched.h>
#include <stdio.h>
#include <sys/sysinfo.h>
#include <unistd.h>

static void compute_and_expect(int lowest, int highest) {
    for (int round = 0; round < 20000000; round++) {
        int cpu = sched_getcpu();
        if (cpu < lowest || cpu > highest) {
            fprintf(stderr, "CPU %d is not in %d..%d\n", cpu, lowest, highest);
            _exit(1);
        }
    }
}

int main(int argc, char **argv) {
    char name[256];
    snprintf(name, sizeof name, "%s.pid", argv[1]);
    FILE *file = fopen(name, "w");
    if (!file || fprintf(file, "%d\n", getpid()) < 0 || fclose(file)) return 2;

    int count = get_nprocs();
    do compute_and_expect(0, count - 1);
    while (access("stop", F_OK));

    for (int cpu = 0; argc > 2 && cpu < count; cpu++) {
        cpu_set_t one;
        CPU_ZERO(&one);
        CPU_SET(cpu, &one);
        if (sched_setaffinity(0, sizeof one, &one) == 0) compute_and_expect(cpu, cpu);
    }
    return 0;
}
