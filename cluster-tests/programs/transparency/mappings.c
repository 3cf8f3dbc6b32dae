/* Which resources a mapping holds at home, and for how long. */
#include "case.h"

#include <linux/filter.h>
#include <linux/seccomp.h>
#include <sys/file.h>
#include <sys/sendfile.h>
#include <sys/stat.h>

/* Creates a file that is filled with one letter, and leaves it closed. */
static void create(const char *path, char letter, size_t bytes)
{
    char *content = memset(memory(bytes, MAP_PRIVATE), letter, bytes);
    int file = open(path, O_WRONLY | O_CREAT | O_TRUNC, 0700);

    NEED(write(file, content, bytes) == (ssize_t)bytes && close(file) == 0 && munmap(content, bytes) == 0);
}

/* Maps a file for reading, and closes its descriptor. */
static char *map_and_close(int file, size_t bytes, int flags)
{
    char *mapped = mmap(NULL, bytes, PROT_READ, flags, file, 0);

    NEED(mapped != MAP_FAILED && close(file) == 0);
    return mapped;
}

static int is_locked(const char *path)
{
    int file = open(path, O_RDONLY), refused = flock(file, LOCK_EX | LOCK_NB);

    NEED(close(file) == 0);
    return refused != 0;
}

static char *map_with_lock(const char *path, int flags)
{
    int file = open(path, O_RDONLY);

    NEED(flock(file, LOCK_EX | LOCK_NB) == 0);
    return map_and_close(file, 3 * PAGE, flags);
}

CASE(file_is_free_after_munmap)
{
    char *mapped;
    pid_t child;
    int file;

    create("data", 'a', 3 * PAGE);
    create("/dev/shm/data", 'a', 3 * PAGE);
    mapped = map_with_lock("data", MAP_SHARED);
    EVERYWHERE {
        NEED(munmap(mapped + 1, PAGE) == -1 && munmap(mapped + PAGE, 1) == 0 && is_locked("data"));
        NEED(mapped[0] == 'a' && mapped[2 * PAGE] == 'a' && munmap(mapped, 3 * PAGE) == 0 && !is_locked("data"));
        /* A leftover file lease would bring the program home here. */
        create("data", 'a', 3 * PAGE);

        mapped = map_with_lock("data", MAP_PRIVATE);
        NEED(mmap(mapped, 3 * PAGE, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0) == mapped);
        NEED(*mapped == 0 && !is_locked("data"));
        NEED(munmap(map_with_lock("/dev/shm/data", MAP_SHARED), 3 * PAGE) == 0 && !is_locked("/dev/shm/data"));

        file = open("program", O_RDWR | O_CREAT | O_TRUNC, 0700);
        NEED(sendfile(file, open("/bin/true", O_RDONLY), NULL, 16 * MIB) > 0);
        NEED(munmap(map_and_close(file, PAGE, MAP_PRIVATE), PAGE) == 0);
        if ((child = fork()) == 0)
            _exit(execl("./program", "true", NULL));
        reap(child);
        mapped = map_with_lock("data", MAP_SHARED);
    }
}

CASE(lease_ends_with_its_process)
{
    pid_t child;

    create("data", 'a', PAGE);
    station();
    if ((child = fork()) == 0)
        _exit(*map_and_close(open("data", O_RDONLY), PAGE, MAP_SHARED) != 'a');
    reap(child);
    NEED(close(open("data", O_WRONLY | O_NONBLOCK)) == 0);
}

static _Atomic int is_over;

static void *map_again_and_again(void *name)
{
    while (!is_over) {
        char *mapped = map_and_close(open(name, O_RDONLY), 32 * PAGE, MAP_SHARED);

        NEED(munmap(mapped + 8 * PAGE, PAGE) == 0 && mapped[0] == *(char *)name && mapped[31 * PAGE] == *(char *)name);
        NEED(munmap(mapped, 8 * PAGE) == 0 && munmap(mapped + 9 * PAGE, 23 * PAGE) == 0);
    }
    return NULL;
}

/* One thread's next mapping gets the addresses that another has just unmapped. */
CASE(threads_reuse_the_addresses_of_files)
{
    char *names[] = {"a", "b", "c"};
    pthread_t mappers[3];

    for (int at = 0; at < 3; at++) {
        create(names[at], *names[at], 32 * PAGE);
        NEED(pthread_create(&mappers[at], NULL, map_again_and_again, names[at]) == 0);
    }
    EVERYWHERE for (int round = 0; round < 50; round++)
        NEED(munmap(map_and_close(open("a", O_RDONLY), PAGE, MAP_PRIVATE), PAGE) == 0);
    is_over = 1;
    for (int at = 0; at < 3; at++)
        NEED(pthread_join(mappers[at], NULL) == 0);
}

/* Opens the file as truncate(1) does. */
static int write_without_blocking(void)
{
    return write(open("data", O_WRONLY | O_NONBLOCK), "b", 1) == 1;
}

CASE(writer_at_home_that_does_not_block)
{
    volatile char *mapped;
    int go[2];
    pid_t writer;
    char byte;

    create("data", 'a', PAGE);
    NEED(pipe(go) == 0);
    if ((writer = fork()) == 0)
        _exit(read(go[0], &byte, 1) != 1 || *content("data") != 'a' || !write_without_blocking());
    mapped = map_and_close(open("data", O_RDONLY), PAGE, MAP_SHARED);
    station();
    NEED(*mapped == 'a' && write(go[1], "", 1) == 1);
    reap(writer);
    NEED(*mapped == 'b');
}

CASE(own_writer_that_does_not_block)
{
    create("data", 'a', PAGE);
    station();
    volatile char *mapped = map_and_close(open("data", O_RDONLY), PAGE, MAP_SHARED);
    NEED(*mapped == 'a' && write_without_blocking() && *mapped == 'b');
}

/* As joblib hands an array to its workers, one of which is at home. */
CASE(large_read_only_file_in_memory)
{
    int go[2], done[2];
    pid_t reader;
    char byte;

    create("/dev/shm/array", 'a', MIB);
    NEED(pipe(go) == 0 && pipe(done) == 0);
    if ((reader = fork()) == 0) {
        for (close(go[1]); read(go[0], &byte, 1) == 1; NEED(write(done[1], "", 1) == 1))
            NEED(*map_and_close(open("/dev/shm/array", O_RDONLY), MIB, MAP_SHARED) == 'a');
        _exit(0);
    }
    EVERYWHERE {
        NEED(map_and_close(open("/dev/shm/array", O_RDONLY), MIB, MAP_SHARED)[MIB - 1] == 'a');
        NEED(write(go[1], "", 1) == 1 && read(done[0], &byte, 1) == 1);
    }
    close(go[1]);
    reap(reader);
}

CASE(large_file_in_memory_that_is_written_later)
{
    create("/dev/shm/array", 'a', MIB);
    station();
    volatile char *mapped = map_and_close(open("/dev/shm/array", O_RDONLY), MIB, MAP_SHARED);
    NEED(*mapped == 'a' && write(open("/dev/shm/array", O_WRONLY), "b", 1) == 1 && *mapped == 'b');
}

CASE(counters_of_a_java_machine)
{
    char *counters;
    int file;

    mkdir("hsperfdata_worker", 0755);
    station();
    file = open("hsperfdata_worker/4711", O_RDWR | O_CREAT | O_TRUNC, 0600);
    NEED(ftruncate(file, PAGE) == 0 && (counters = mmap(NULL, PAGE, READ_WRITE, MAP_SHARED, file, 0)) != MAP_FAILED);
    strcpy(counters, "counted");
    station();
    station();
    puts(content("hsperfdata_worker/4711"));
}

static int error_of_mmap(size_t bytes, int file)
{
    return mmap(NULL, bytes, PROT_READ, MAP_SHARED, file, 0) == MAP_FAILED ? errno : 0;
}

CASE(errors_of_mmap)
{
    create("data", 'a', PAGE);
    EVERYWHERE {
        int file = open("data", O_RDONLY);

        NEED(error_of_mmap(0, -1) == EBADF && error_of_mmap(PAGE, 99) == EBADF && error_of_mmap(1L << 60, 99) == EBADF);
        NEED(error_of_mmap(0, file) == EINVAL && error_of_mmap(1L << 60, file) == ENOMEM);
    }
}

CASE(sealed_memory_stays_read_only)
{
    int file = memfd_create("case", MFD_ALLOW_SEALING);

    NEED(write(file, "a", 1) == 1 && fcntl(file, F_ADD_SEALS, F_SEAL_FUTURE_WRITE) == 0);
    station();
    char *mapped = map_and_close(file, PAGE, MAP_SHARED);
    NEED(*mapped == 'a' && mprotect(mapped, PAGE, READ_WRITE) == -1 && errno == EACCES);
}

CASE(memory_with_a_sealed_size_ends_within_a_page)
{
    enum { BYTES = PAGE + 10 };
    int seals[] = {F_SEAL_SHRINK, F_SEAL_SHRINK | F_SEAL_GROW}, files[2];
    char *mapped[2];
    struct stat status;

    for (int i = 0; i < 2; i++) {
        files[i] = memfd_create("case", MFD_ALLOW_SEALING);
        NEED(ftruncate(files[i], BYTES) == 0 && fcntl(files[i], F_ADD_SEALS, seals[i]) == 0);
        NEED((mapped[i] = mmap(NULL, BYTES, READ_WRITE, MAP_SHARED, files[i], 0)) != MAP_FAILED);
    }
    EVERYWHERE {
        for (int i = 0; i < 2; i++)
            NEED(mapped[i][BYTES - 1]++ == stop && fstat(files[i], &status) == 0 && status.st_size == BYTES);
    }
}

static void refuse_writes(char *mapped)
{
    NEED(mprotect(mapped, PAGE, READ_WRITE) == -1 && errno == EACCES && *mapped == 'a');
}

/* The mapping is made at home, and the call at a second guest. */
CASE(read_only_file_after_two_moves)
{
    create("data", 'a', PAGE);
    char *mapped = map_and_close(open("data", O_RDONLY), PAGE, MAP_SHARED);
    station();
    station();
    refuse_writes(mapped);
}

static void *refuse_writes_later(void *channel)
{
    char *mapped;

    NEED(read(*(int *)channel, &mapped, sizeof mapped) == sizeof mapped);
    refuse_writes(mapped);
    return NULL;
}

/* The thread is older than the mapping. */
CASE(read_only_file_that_was_mapped_away)
{
    pthread_t thread;
    int channel[2];

    create("data", 'a', PAGE);
    NEED(pipe(channel) == 0 && pthread_create(&thread, NULL, refuse_writes_later, channel) == 0);
    station();
    char *mapped = map_and_close(open("data", O_RDONLY), PAGE, MAP_SHARED);
    NEED(write(channel[1], &mapped, sizeof mapped) == sizeof mapped && pthread_join(thread, NULL) == 0);
}

/* More mappings than can each get their own seccomp filter; a child makes the call. */
CASE(many_read_only_files)
{
    char *mapped;
    pid_t child;

    create("data", 'a', PAGE);
    station();
    for (int count = 0; count < 50; count++)
        mapped = map_and_close(open("data", O_RDONLY), PAGE, MAP_SHARED);
    if ((child = fork()) == 0)
        refuse_writes(mapped), _exit(0);
    reap(child);
}

CASE(memory_near_a_read_only_file_becomes_writable)
{
    create("data", 'a', PAGE);
    EVERYWHERE {
        char *room = memory(3 * PAGE, MAP_PRIVATE), *middle = room + PAGE;
        int file = open("data", O_RDONLY);

        NEED(mmap(middle, PAGE, PROT_READ, MAP_SHARED | MAP_FIXED, file, 0) == middle);
        NEED(mprotect(room, PAGE, READ_WRITE) == 0 && mprotect(middle + PAGE, PAGE, READ_WRITE) == 0);
        NEED(mprotect(room, 3 * PAGE, PROT_NONE) == 0 && mprotect(middle, 0, READ_WRITE) == 0);
        NEED(mmap(middle, PAGE, PROT_READ, MAP_PRIVATE | MAP_FIXED, file, 0) == middle);
        NEED(mprotect(room, 3 * PAGE, READ_WRITE) == 0 && ++*middle == 'b');
        NEED(mmap(middle, PAGE, PROT_READ, MAP_SHARED | MAP_FIXED, file, 0) == middle);
        NEED(mmap(middle, PAGE, PROT_READ, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0) == middle);
        NEED(mprotect(room, 3 * PAGE, READ_WRITE) == 0 && ++*middle == 1 && close(file) == 0);
    }
}

/* Uses the same flags as homing does for its own additional seccomp filters. */
CASE(filter_for_all_threads)
{
    struct sock_filter allow = BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW);
    struct sock_fprog program = {1, &allow};
    int flags = SECCOMP_FILTER_FLAG_TSYNC | SECCOMP_FILTER_FLAG_TSYNC_ESRCH;

    station();
    SHOW(outcome(syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, flags, &program)));
}

/* The headers of SSSD's and nscd's caches, as far as their libraries check them before each lookup. */
static const uint32_t SSSD_ALIVE[6] = {0xf0000001, 1, 1, 1}, NSCD_RUNNING[6] = {2, 120, 0, 1, 1700000000};

/* Run as root: creates both caches and keeps them open for writing until killed. */
CASE(serve_name_caches)
{
    NEED(system("mkdir -p -m 755 /var/lib/sss /var/lib/sss/mc /run/nscd") == 0);
    NEED(write(open("/var/lib/sss/mc/passwd", O_RDWR | O_CREAT, 0644), SSSD_ALIVE, 24) == 24);
    NEED(write(open("/run/nscd/db1234", O_RDWR | O_CREAT, 0644), NSCD_RUNNING, 24) == 24);
    puts("serving");
    pause();
}

CASE(look_into_name_caches)
{
    volatile uint32_t *sssd = (void *)map_and_close(open("/var/lib/sss/mc/passwd", O_RDONLY), 24, MAP_SHARED);
    volatile uint32_t *nscd = (void *)map_and_close(open("/run/nscd/db1234", O_RDONLY), 24, MAP_SHARED);

    EVERYWHERE {
        int error = error_of_mmap(24, open("/var/lib/sss/mc/passwd", O_RDONLY));

        NEED(sssd[1] == 1 && nscd[0] == 2 && error == error_of_mmap(24, open("/run/nscd/db1234", O_RDONLY)));
        printf("status %u, collecting %u, running %u, errno %d\n", sssd[3], nscd[2] & 1, nscd[3], error);
    }
}

/* The remaining cases are for a guest with 16 MiB, where a family may use 80 MiB. The last page of each mebibyte of this file
 * starts with 1. */
static char *map_large_file(long mibs)
{
    int file = open("large", O_RDWR | O_CREAT | O_TRUNC, 0600);

    for (long at = 0; at < mibs; at++)
        NEED(pwrite(file, "\1", 1, (at + 1) * MIB - PAGE) == 1);
    NEED(ftruncate(file, mibs * MIB) == 0 && unlink("large") == 0);
    return map_and_close(file, mibs * MIB, MAP_PRIVATE);
}

static long sum_of_pages(volatile char *mapped, long mibs)
{
    long sum = 0;

    for (long at = 0; at < mibs * MIB; at += PAGE)
        sum += mapped[at];
    return sum;
}

CASE(scan_of_a_large_file)
{
    char *mapped = map_large_file(160);

    station();
    NEED(sum_of_pages(mapped, 160) == 160);
}

enum { SCANNED_MIBS = 88 };

/* Writes to one clean page after the other, each of which it has read a while before. */
static void *mark_pages(void *start)
{
    volatile char *mapped = start;
    long count = 0;

    for (; !is_over && count < 2048; count++) {
        NEED(mapped[(count + 20) * PAGE + 1] == 0);
        mapped[count * PAGE + 1] = 'w';
        usleep(5000);
    }
    return (void *)count;
}

static int channel_to_reader[2];

static void *read_into(void *mapped)
{
    return (void *)read(channel_to_reader[0], (char *)mapped + 5 * MIB + 2, 1);
}

/* Pages that were written at home, here, by another thread or by a waiting call survive the scan, also in a child. */
CASE(scan_of_a_large_file_with_private_pages)
{
    char *mapped = map_large_file(SCANNED_MIBS), *at_home = mapped + 3 * MIB + 3, *here = mapped + 4 * MIB + 3;
    pthread_t writer, reader;
    void *marked, *received;
    pid_t child;

    NEED(mprotect(mapped, SCANNED_MIBS * MIB, READ_WRITE) == 0 && pipe(channel_to_reader) == 0);
    *at_home = 'h';
    station();
    *here = 'g';
    NEED(pthread_create(&writer, NULL, mark_pages, mapped) == 0);
    NEED(pthread_create(&reader, NULL, read_into, mapped) == 0);
    NEED(sum_of_pages(mapped, SCANNED_MIBS) == SCANNED_MIBS);
    is_over = 1;
    NEED(write(channel_to_reader[1], "r", 1) == 1 && pthread_join(reader, &received) == 0);
    NEED(received == (void *)1 && pthread_join(writer, &marked) == 0);
    if ((child = fork()) != 0)
        reap(child);
    else
        NEED(sum_of_pages(mapped, SCANNED_MIBS) == SCANNED_MIBS);
    NEED(*at_home == 'h' && *here == 'g' && mapped[5 * MIB + 2] == 'r');
    for (long page = 0; page < (long)marked; page++)
        NEED(mapped[page * PAGE + 1] == 'w');
}

CASE(scan_of_a_large_file_with_little_room)
{
    char *mapped = map_large_file(SCANNED_MIBS);

    station();
    memset(memory(54 * MIB, MAP_PRIVATE), 1, 54 * MIB);
    NEED(sum_of_pages(mapped, SCANNED_MIBS) == SCANNED_MIBS);
}

CASE(shared_mapping_beside_a_private_one)
{
    int file = memfd_create("both", 0);
    char *private, *shared;

    NEED(ftruncate(file, PAGE) == 0 && (private = mmap(NULL, PAGE, PROT_READ, MAP_PRIVATE, file, 0)) != MAP_FAILED);
    station();
    NEED((shared = mmap(NULL, PAGE, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0)) != MAP_FAILED);
    *(volatile char *)shared = 7;
    NEED(*(volatile char *)private == 7);
}

CASE(lock_ends_when_mremap_replaces_its_mapping)
{
    int file = open("replaced", O_RDONLY | O_CREAT, 0600);
    char *mapped = mmap(NULL, PAGE, PROT_READ, MAP_PRIVATE, file, 0);

    NEED(flock(file, LOCK_EX) == 0 && close(file) == 0);
    station();
    NEED(mremap(memory(PAGE, MAP_PRIVATE), PAGE, PAGE, MREMAP_MAYMOVE | MREMAP_FIXED, mapped) == mapped);
    NEED(flock(open("replaced", O_RDONLY), LOCK_EX | LOCK_NB) == 0);
}
