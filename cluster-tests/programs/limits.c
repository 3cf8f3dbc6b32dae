// A program at one of homing's limits: `limits KIND AMOUNT`. It prints "ready", and then replies to each input line:
//   check     prints "ok" if the resources that it created are intact
//   grow      creates them only now, if it was started with a third argument; prints "ready"
//   resident  prints its resident memory in MiB
#define _GNU_SOURCE
#include <pthread.h>
#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <time.h>
#include <unistd.h>

#define MUST(condition) ((condition) ? (void)0 : (printf("failed: %s\n", #condition), exit(1)))
#define PAGE 4096L
#define MIB (1L << 20)

static long amount, words;
static unsigned long *memory;
static sem_t *turns, done;
static pid_t parent;

static unsigned long pattern(unsigned long index) {
    index = (index + 1) * 0x9e3779b97f4a7c15;
    return (index ^ index >> 29) * 0xbf58476d1ce4e5b9;
}

static void *map(long bytes, int flags) {
    void *at = mmap(NULL, bytes, PROT_READ | PROT_WRITE, flags | MAP_ANONYMOUS, -1, 0);
    MUST(at != MAP_FAILED);
    return at;
}

// Each thread makes a call at home, so all of them have a stream at once.
static void *thread(void *turn) {
    for (pid_t tid = gettid();; sem_post(&done)) {
        MUST(sem_wait(turn) == 0);
        MUST(gettid() == tid && getppid() == parent);
    }
}

static void make_threads(void) {
    pthread_attr_t small;
    pthread_attr_init(&small);
    pthread_attr_setstacksize(&small, 16 * PAGE);
    turns = calloc(amount, sizeof *turns);
    sem_init(&done, 0, 0);
    for (long i = 1; i < amount; i++) {
        pthread_t id;
        sem_init(&turns[i], 0, 0);
        MUST(pthread_create(&id, &small, thread, &turns[i]) == 0);
    }
}

static void check_threads(void) {
    for (long i = 1; i < amount; i++) sem_post(&turns[i]);
    for (long i = 1; i < amount; i++) MUST(sem_wait(&done) == 0);
}

// All processes share a page, in which each writes its own reply.
static void make_family(void) {
    turns = map((amount + 1) * sizeof *turns, MAP_SHARED);
    for (long i = 0; i < amount; i++) sem_init(&turns[i], 1, 0);
    for (long i = 1; i < amount; i++) {
        pid_t child = fork();
        MUST(child >= 0);
        while (child == 0) {
            MUST(sem_wait(&turns[i]) == 0);
            sem_post(&turns[0]);
        }
    }
}

static void check_family(void) {
    for (long i = 1; i < amount; i++) sem_post(&turns[i]);
    for (long i = 1; i < amount; i++) MUST(sem_wait(&turns[0]) == 0);
}

static void fill(void) {
    words = amount * MIB / sizeof *memory;
    for (long i = 0; i < words; i++) memory[i] = pattern(i);
}

static void check_filled(void) {
    for (long i = 0; i < words; i++) MUST(memory[i] == pattern(i));
}

static void make_heap(void) {
    memory = map(amount * MIB, MAP_PRIVATE);
    fill();
}

// MAP_GROWSDOWN marks the mapping as a stack, and stacks are transferred while the program is frozen.
static void make_stack(void) {
    memory = map(amount * MIB, MAP_PRIVATE | MAP_GROWSDOWN);
    fill();
}

// One half is read-only, the other is inaccessible.
static void make_protected(void) {
    make_heap();
    MUST(mprotect(memory, amount * MIB, PROT_READ) == 0 && mprotect(memory, amount * MIB / 2, PROT_NONE) == 0);
}

static void check_protected(void) {
    MUST(mprotect(memory, amount * MIB / 2, PROT_READ) == 0);
    check_filled();
    MUST(mprotect(memory, amount * MIB / 2, PROT_NONE) == 0);
}

// One small page in each 2 MiB of a mapping that asks for huge pages afterwards.
#define STRIDE (2 * MIB / (long)sizeof *memory)

static void make_sparse(void) {
    memory = map(amount * MIB, MAP_PRIVATE);
    madvise(memory, amount * MIB, MADV_NOHUGEPAGE);
    for (long i = 0; i < amount / 2; i++) memory[i * STRIDE] = pattern(i);
    madvise(memory, amount * MIB, MADV_HUGEPAGE);
}

static void check_sparse(void) {
    for (long i = 0; i < amount / 2; i++) MUST(memory[i * STRIDE] == pattern(i));
}

static long count_mappings(void) {
    FILE *maps = fopen("/proc/self/maps", "r");
    long count = 0;
    for (char line[512]; fgets(line, sizeof line, maps);) count += !strstr(line, " [v");
    fclose(maps);
    return count;
}

// Creates exactly the requested number, not counting the kernel's own. Both ends stay inaccessible, so that no mapping merges
// with a neighbour.
static void make_mappings(void) {
    char *all = mmap(NULL, 2 * amount * PAGE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    MUST(all != MAP_FAILED);
    memory = (unsigned long *)(all + PAGE);
    memory = mmap(memory, PAGE, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
    words = PAGE / sizeof *memory;
    for (long i = 0; i < words; i++) memory[i] = pattern(i);
    for (long i = 0, missing = amount - count_mappings(); i < missing; i++)
        MUST(mprotect(all + (2 + i) * PAGE, PAGE, i % 2 ? PROT_READ | PROT_EXEC : PROT_READ) == 0);
    MUST(count_mappings() == amount);
}

// Reads the monotonic clock all the time.
static void *watch_clock(void *unused) {
    for (struct timespec before = {0}, now;; before = now) {
        clock_gettime(CLOCK_MONOTONIC, &now);
        MUST(now.tv_sec > before.tv_sec || (now.tv_sec == before.tv_sec && now.tv_nsec >= before.tv_nsec));
        if (sem_trywait(turns) == 0) sem_post(&done);
        usleep(1000);
    }
    return unused;
}

static void make_clock(void) {
    pthread_t id;
    turns = calloc(1, sizeof *turns);
    sem_init(turns, 0, 0);
    sem_init(&done, 0, 0);
    MUST(pthread_create(&id, NULL, watch_clock, NULL) == 0);
}

// Twice, so that one whole round of the loop lies in between.
static void check_clock(void) {
    for (int i = 0; i < 2; i++) MUST(sem_post(turns) == 0 && sem_wait(&done) == 0);
}

static long resident_mib(void) {
    FILE *status = fopen("/proc/self/status", "r");
    long kib = -1024;
    for (char line[512]; fgets(line, sizeof line, status);) sscanf(line, "VmRSS: %ld", &kib);
    fclose(status);
    return kib / 1024;
}

static const struct {
    const char *name;
    void (*make)(void), (*check)(void);
} KINDS[] = {
    {"threads", make_threads, check_threads},       {"family", make_family, check_family},
    {"heap", make_heap, check_filled},              {"stack", make_stack, check_filled},
    {"protected", make_protected, check_protected}, {"sparse", make_sparse, check_sparse},
    {"mappings", make_mappings, check_filled},      {"clock", make_clock, check_clock},
};

int main(int argc, char **argv) {
    MUST(argc >= 3);
    setvbuf(stdout, NULL, _IONBF, 0);
    setvbuf(stdin, NULL, _IONBF, 0);
    amount = atol(argv[2]);
    parent = getppid();
    size_t kind = 0;
    while (strcmp(KINDS[kind].name, argv[1]) != 0) MUST(++kind < sizeof KINDS / sizeof *KINDS);
    if (argc == 3) KINDS[kind].make();
    puts("ready");
    for (char line[32]; fgets(line, sizeof line, stdin);) {
        if (line[0] == 'g') KINDS[kind].make(), puts("ready");
        if (line[0] == 'c') KINDS[kind].check(), puts("ok");
        if (line[0] == 'r') printf("%ld\n", resident_mib());
    }
}
