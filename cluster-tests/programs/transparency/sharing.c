/* Shared memory that outlives its mappings, and System V shared memory. */
#include "case.h"

#include <sched.h>
#include <sys/shm.h>
#include <sys/stat.h>

static char *map_shared(int file)
{
    char *start = mmap(NULL, MIB, READ_WRITE, MAP_SHARED, file, 0);

    NEED(start != MAP_FAILED);
    return start;
}

CASE(memory_that_nobody_has_mapped)
{
    int file = memfd_create("case", 0);

    NEED(ftruncate(file, MIB) == 0);
    EVERYWHERE {
        char *mapped = map_shared(file);
        NEED(mapped[PAGE]++ == stop && munmap(mapped, MIB) == 0);
    }
}

/* Home holds the memory read-only at first, and must still take back what the second mapping writes. */
CASE(memory_that_is_read_before_it_is_written)
{
    int file = memfd_create("case", 0);
    char path[32], *reader, *writer = NULL;

    snprintf(path, sizeof path, "/proc/self/fd/%d", file);
    NEED(ftruncate(file, MIB) == 0 && write(file, "a", 1) == 1);
    NEED((reader = mmap(NULL, MIB, PROT_READ, MAP_SHARED, open(path, O_RDONLY), 0)) != MAP_FAILED);
    EVERYWHERE {
        if (writer == NULL)
            NEED((writer = mmap(NULL, MIB, PROT_READ, MAP_SHARED, file, 0)) != MAP_FAILED);
        NEED(mprotect(reader, MIB, READ_WRITE) == -1 && mprotect(writer, MIB, READ_WRITE) == 0);
        NEED((*writer)++ == 'a' + stop && *reader == 'b' + stop);
    }
}

static void *count_in(void *file)
{
    _Atomic char *mapped = (void *)map_shared(*(int *)file);

    NEED(mapped[0]++ >= 'a' && munmap(mapped, MIB) == 0);
    return NULL;
}

CASE(memory_with_content_that_many_map_at_once)
{
    static char content[100000];
    pthread_t mappers[4];

    memset(content, 'a', sizeof content);
    EVERYWHERE {
        int file = memfd_create("case", 0);
        NEED(ftruncate(file, MIB) == 0 && write(file, content, sizeof content) == sizeof content);
        for (int at = 0; at < 4; at++)
            NEED(pthread_create(&mappers[at], NULL, count_in, &file) == 0);
        for (int at = 0; at < 4; at++)
            NEED(pthread_join(mappers[at], NULL) == 0);
        char *mapped = map_shared(file);
        NEED(mapped[0] == 'e' && munmap(mapped, MIB) == 0 && close(file) == 0);
    }
}

static void *open_often(void *name)
{
    for (int i = 0; i < 150; i++)
        NEED(close(shm_open(name, O_RDWR, 0)) == 0);
    return NULL;
}

/* Home blocks every open of the memory, and must not take one of these for another program's. */
CASE(named_memory_that_many_open_at_once)
{
    int file = shm_open("/popular", O_RDWR | O_CREAT, 0600);
    pthread_t openers[4];

    NEED(ftruncate(file, MIB) == 0);
    *map_shared(file) = 1;
    EVERYWHERE {
        for (int at = 0; at < 4; at++)
            NEED(pthread_create(&openers[at], NULL, open_often, "/popular") == 0);
        for (int at = 0; at < 4; at++)
            NEED(pthread_join(openers[at], NULL) == 0);
    }
    NEED(shm_unlink("/popular") == 0);
}

static void *replace_mappings(void *is_over)
{
    char *ring[64] = {NULL};

    for (int at = 0; !*(_Atomic int *)is_over; at = (at + 1) % 64) {
        NEED(ring[at] == NULL || munmap(ring[at], PAGE) == 0);
        *(ring[at] = memory(PAGE, MAP_SHARED)) = 1;
        usleep(5000);
    }
    return NULL;
}

CASE(memory_that_is_unmapped_on_its_way)
{
    _Atomic int is_over = 0;
    pthread_t mapper;

    NEED(pthread_create(&mapper, NULL, replace_mappings, &is_over) == 0);
    /* Waits until the first mappings have been replaced. */
    usleep(400000);
    station();
    is_over = 1;
    NEED(pthread_join(mapper, NULL) == 0);
    station();
    station();
}

static void *hear_from_children(void *is_over)
{
    for (int round = 1; !*(_Atomic int *)is_over; round++) {
        int *word = (int *)memory(PAGE, MAP_SHARED);
        pid_t child = fork();

        if (child == 0) {
            usleep(10000);
            *word = round;
            _exit(0);
        }
        reap(child);
        NEED(*word == round && munmap(word, PAGE) == 0);
    }
    return NULL;
}

/* When the process is frozen, it shares different memory with a different child than when its migration began. */
CASE(memory_that_is_shared_on_its_way)
{
    _Atomic int is_over = 0;
    pthread_t parent;

    NEED(pthread_create(&parent, NULL, hear_from_children, &is_over) == 0);
    for (int i = 0; i < 6; i++)
        station();
    is_over = 1;
    NEED(pthread_join(parent, NULL) == 0);
}

/* A child that stays at home prints the shared memory after its parent has exited. */
static void leave_a_result(void)
{
    int file, end[2];
    char *mapped, byte;

    NEED(pipe(end) == 0);
    if (fork() == 0) {
        NEED(close(end[1]) == 0 && read(end[0], &byte, 1) == 0);
        mapped = map_shared(shm_open("/result", O_RDWR, 0));
        printf("'%s', '%s', '%s'\n", mapped, mapped + PAGE, mapped + MIB - 8);
        _exit(shm_unlink("/result"));
    }
    file = shm_open("/result", O_RDWR | O_CREAT, 0600);
    NEED(ftruncate(file, MIB) == 0);
    mapped = map_shared(file);
    strcpy(mapped, "input");
    strcpy(mapped + PAGE, "removed");
    station();
    NEED(madvise(mapped + PAGE, PAGE, MADV_REMOVE) == 0);
    strcpy(mapped + MIB - 8, "result");
}

CASE(named_memory_after_an_exit)
{
    leave_a_result();
}

CASE(named_memory_after_a_kill)
{
    leave_a_result();
    raise(SIGKILL);
}

/* A child that stays at home opens the memory through its parent's descriptor. */
static void share_through_proc(int is_memfd, int maps_away)
{
    int file, go[2];
    char path[64], seen[4], *mapped;
    pid_t child;

    NEED(pipe(go) == 0);
    if ((child = fork()) == 0) {
        NEED(close(go[1]) == 0 && read(go[0], &file, sizeof file) == sizeof file);
        snprintf(path, sizeof path, "/proc/%d/fd/%d", getppid(), file);
        NEED((file = open(path, O_RDWR)) >= 0 && read(file, seen, 4) == 4 && pwrite(file, "pong", 4, 0) == 4);
        printf("the child reads '%.4s'\n", seen);
        _exit(0);
    }
    if (maps_away)
        station();
    file = is_memfd ? memfd_create("case", 0) : open("/dev/shm", O_RDWR | O_TMPFILE, 0600);
    NEED(ftruncate(file, MIB) == 0);
    strcpy(mapped = map_shared(file), "ping");
    if (!maps_away)
        station();
    NEED(write(go[1], &file, sizeof file) == sizeof file);
    reap(child);
    printf("the parent reads '%s'\n", mapped);
}

/* A sparse copy reads only the ranges that hold data. */
CASE(data_ranges_of_shared_memory)
{
    int file = memfd_create("case", 0);
    char *mapped;

    NEED(ftruncate(file, 8 * PAGE) == 0);
    NEED((mapped = mmap(NULL, 8 * PAGE, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0)) != MAP_FAILED);
    station();
    memset(mapped + 2 * PAGE, 1, 3 * PAGE);
    SHOW(lseek(file, 0, SEEK_END));
    SHOW(lseek(file, 0, SEEK_DATA));
    SHOW(lseek(file, 2 * PAGE, SEEK_HOLE));
}

CASE(memfd_opened_through_proc)
{
    share_through_proc(1, 0);
}

CASE(unlinked_memory_opened_through_proc)
{
    share_through_proc(0, 1);
}

/* The cases that use this run with a /dev/shm of 4 MiB. */
static char *map_new_file(int *file, size_t bytes)
{
    char *start;

    NEED((*file = open("/dev/shm", O_RDWR | O_TMPFILE, 0600)) >= 0 && ftruncate(*file, bytes) == 0);
    NEED((start = mmap(NULL, bytes, READ_WRITE, MAP_SHARED, *file, 0)) != MAP_FAILED);
    return start;
}

CASE(too_much_memory_mapped_at_home)
{
    char *mapped = map_new_file(&(int){0}, 8 * MIB);

    station();
    signal(SIGBUS, _exit);
    memset(mapped, 1, 8 * MIB);
}

CASE(too_much_memory_mapped_away)
{
    station();
    signal(SIGBUS, _exit);
    memset(map_new_file(&(int){0}, 8 * MIB), 1, 8 * MIB);
}

CASE(space_that_another_file_takes)
{
    static char filling[16 * PAGE];
    int file, other = open("/dev/shm", O_RDWR | O_TMPFILE, 0600);
    char *mapped = map_new_file(&file, MIB);
    struct stat about;

    memset(mapped, 1, MIB / 4);
    station();
    memset(mapped + MIB / 2, 2, MIB / 4);
    while (write(other, filling, sizeof filling) > 0) {
    }
    NEED(errno == ENOSPC);
    station();
    station();
    NEED(fstat(file, &about) == 0 && mapped[0] == 1 && mapped[MIB / 2] == 2);
    SHOW(about.st_blocks);
}

/* The total far exceeds what any guest grants to a family. */
CASE(shared_memory_is_given_back)
{
    long rounds = by_tier(4, 50) * (sysconf(_SC_PHYS_PAGES) * PAGE / (256 * MIB) + 1);
    char *kept = memory(PAGE, MAP_SHARED);

    *kept = 1;
    station();
    for (long round = 0; round < rounds; round++) {
        char *passing = memory(256 * MIB, MAP_SHARED);
        NEED((*passing)++ == 0 && munmap(passing, 256 * MIB) == 0);
    }
    station();
    NEED(*kept == 1);
}

CASE(removed_segment)
{
    int segment = shmget(IPC_PRIVATE, 5000, 0600), go[2], done[2];
    volatile char *cell = shmat(segment, NULL, 0);
    struct shmid_ds about;
    pid_t child;
    char byte;

    NEED(shmctl(segment, IPC_RMID, NULL) == 0 && pipe(go) == 0 && pipe(done) == 0);
    if ((child = fork()) == 0) {
        for (close(go[1]); read(go[0], &byte, 1) == 1; NEED(write(done[1], "", 1) == 1))
            cell[4999]++;
        _exit(0);
    }
    EVERYWHERE NEED(write(go[1], "", 1) == 1 && read(done[0], &byte, 1) == 1 && cell[4999] == stop + 1);
    NEED(shmctl(segment, IPC_STAT, &about) == 0 && about.shm_nattch == 2 && shmdt((void *)cell) == 0);
    close(go[1]);
    reap(child);
}

CASE(segment_that_others_can_attach)
{
    int segment = shmget(IPC_PRIVATE, PAGE, 0600);

    NEED(shmat(segment, NULL, 0) != (void *)-1);
    station();
    NEED(shmctl(segment, IPC_RMID, NULL) == 0);
}

static int mark(void *cell)
{
    *(int *)cell = 1;
    return 0;
}

CASE(child_with_the_same_memory)
{
    int cell = 0;

    station();
    reap(clone(mark, memory(MIB, MAP_PRIVATE) + MIB, CLONE_VM | SIGCHLD, &cell));
    NEED(cell == 1);
}
