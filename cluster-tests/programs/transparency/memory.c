/* Mappings, their attributes, and what /proc reports about them. */
#include "case.h"

CASE(file_that_others_write)
{
    int file = open("news", O_WRONLY | O_CREAT | O_TRUNC, 0600), go[2];
    volatile char *mapped;
    pid_t writer;
    char byte;

    NEED(write(file, "a", 1) == 1 && close(file) == 0 && pipe(go) == 0);
    if ((writer = fork()) == 0)
        _exit(read(go[0], &byte, 1) != 1 || write(open("news", O_WRONLY), "b", 1) != 1);
    mapped = mmap(NULL, 1, PROT_READ, MAP_SHARED, open("news", O_RDONLY), 0);
    station();
    NEED(*mapped == 'a' && write(go[1], "", 1) == 1);
    reap(writer);
    NEED(*mapped == 'b');
}

CASE(own_memory_as_a_file)
{
    static volatile char cell = 'a';

    station();
    NEED(pwrite(open("/proc/self/mem", O_RDWR), "b", 1, (off_t)&cell) == 1 && cell == 'b');
}

/* On a kernel without mseal(2), the call must fail as it does natively. */
CASE(sealed_memory)
{
    char *page = memory(PAGE, MAP_PRIVATE);

    station();
    SHOW(syscall(462, page, PAGE, 0));
    SHOW(munmap(page, PAGE));
}

CASE(sparse_memory)
{
    size_t bytes = 200ul << 30;
    char *sparse = memory(bytes, MAP_PRIVATE | MAP_NORESERVE);

    NEED(mmap(NULL, bytes, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0) != MAP_FAILED);
    EVERYWHERE NEED(sparse[bytes - 1]++ == stop);
}

static char *stripes(long count)
{
    char *pages = memory((size_t)count * PAGE, MAP_PRIVATE);

    for (long i = 0; i < count; i += 2)
        NEED(mprotect(pages + i * PAGE, PAGE, PROT_READ) == 0);
    return pages;
}

CASE(too_many_mappings)
{
    stripes(60000);
    station();
}

/* The list of mappings does not fit in one message. */
CASE(too_many_mappings_that_were_made_away)
{
    enum { COUNT = 40000 };

    station();
    char *pages = stripes(COUNT);
    for (long i = 1; i < COUNT; i += 200)
        pages[i * PAGE] = 'a';
    SHOW(outcome(syscall(SYS_shmdt, NULL)));
    for (long i = 1; i < COUNT; i += 200)
        NEED(pages[i * PAGE] == 'a' && syscall(SYS_getrandom, pages + (i - 1) * PAGE, 1, 0) == -1);
}

CASE(many_mappings)
{
    long count = by_tier(5000, 29000);
    char *pages = stripes(count);

    EVERYWHERE {
        for (long i = 1; i < count; i += 200) {
            NEED(pages[i * PAGE]++ == stop);
            NEED(syscall(SYS_getrandom, pages + (i - 1) * PAGE, 1, 0) == -1);
        }
    }
}

static _Atomic int has_to_grow = 1;

/* Extends a mapping downwards page by page, so that its start differs between any two reads of /proc, and checks the pages. */
static void *grow_downwards(void *unused)
{
    const long pages = 32768, step = PAGE / sizeof(long);

    while (has_to_grow) {
        int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_GROWSDOWN | MAP_FIXED_NOREPLACE;
        long *top = mmap((void *)(1ul << 40), PAGE, READ_WRITE, flags, -1, 0), count = 0;

        NEED(top != MAP_FAILED);
        for (; count < pages && has_to_grow; count++) {
            top[-count * step] = count + 1;
            for (volatile int spin = 0; spin < 100000; spin++)
                ;
        }
        for (long page = 0; page < count; page++)
            NEED(top[-page * step] == page + 1);
        NEED(munmap(top - count * step, (count + 1) * PAGE) == 0);
    }
    return unused;
}

CASE(stack_that_grows_during_a_move)
{
    pthread_t thread;

    NEED(setrlimit(RLIMIT_STACK, &(struct rlimit){256 * MIB, 256 * MIB}) == 0);
    NEED(pthread_create(&thread, NULL, grow_downwards, NULL) == 0);
    EVERYWHERE;
    has_to_grow = 0;
    NEED(pthread_join(thread, NULL) == 0);
}

/* MADV_GUARD_INSTALL, where the kernel has it. */
CASE(guard_pages)
{
    char *pages = memory(3 * PAGE, MAP_PRIVATE);

    SHOW(madvise(pages + PAGE, PAGE, 102));
    EVERYWHERE SHOW(syscall(SYS_getrandom, pages + PAGE, 1, 0));
}

/* The same in mappings that a deputy keeps. Each stop removes one guard page, which must not come back. */
CASE(guard_pages_in_files)
{
    int file = open("guarded", O_RDWR | O_CREAT, 0600), removed = 0;
    char *mappings[2];

    NEED(file >= 0 && ftruncate(file, 4 * PAGE) == 0);
    mappings[0] = mmap(NULL, 4 * PAGE, READ_WRITE, MAP_PRIVATE, file, 0);
    mappings[1] = memory(4 * PAGE, MAP_SHARED);
    for (int i = 0; i < 2; i++)
        SHOW(madvise(mappings[i], 4 * PAGE, 102));
    EVERYWHERE {
        for (int i = 0; i < 2; i++) {
            for (int page = 0; page < 4; page++)
                SHOW(syscall(SYS_getrandom, mappings[i] + page * PAGE, 1, 0));
            SHOW(madvise(mappings[i] + removed * PAGE, PAGE, 103));
        }
        removed++;
    }
}

/* Truncation discards the written page beyond the new end and keeps the one before it. */
CASE(private_pages_of_a_truncated_file)
{
    int file = open("truncated", O_RDWR | O_CREAT, 0600);
    char *pages;

    NEED(file >= 0 && ftruncate(file, 2 * PAGE) == 0);
    pages = mmap(NULL, 2 * PAGE, READ_WRITE, MAP_PRIVATE, file, 0);
    EVERYWHERE {
        if (stop == 0) {
            pages[0] = pages[PAGE] = 'w';
            NEED(ftruncate(file, 1) == 0);
        }
        SHOW(pages[0]);
    }
    NEED(ftruncate(file, 2 * PAGE) == 0);
    SHOW(pages[PAGE]);
}

CASE(advice_and_copies_at_fork)
{
    char *wiped = memory(PAGE, MAP_PRIVATE), *missing = memory(PAGE, MAP_PRIVATE), *copied = memory(PAGE, MAP_PRIVATE);
    pid_t child;

    *wiped = *copied = 1;
    NEED(madvise(wiped, PAGE, MADV_WIPEONFORK) == 0 && madvise(missing, PAGE, MADV_DONTFORK) == 0);
    EVERYWHERE {
        if ((child = fork()) == 0)
            _exit(*wiped != 0 || (*copied)++ != 1 || msync(missing, PAGE, MS_ASYNC) == 0);
        reap(child);
        NEED(*wiped == 1 && *copied == 1);
    }
}

/* The C library keeps the state of getrandom(3) in such memory, so a child must never inherit its content. */
CASE(droppable_memory)
{
    enum { DROPPABLE = 8 };
    char *earlier = memory(PAGE, DROPPABLE);
    pid_t child;

    EVERYWHERE {
        *earlier = 1;
        if ((child = fork()) == 0)
            _exit(*earlier);
        reap(child);
        *(earlier = memory(PAGE, DROPPABLE)) = 1;
    }
}

static void show_whether_new_memory_is_locked(void)
{
    /* MADV_COLD fails only for locked memory. */
    SHOW(outcome(madvise(memory(PAGE, MAP_PRIVATE), PAGE, 20)));
}

CASE(future_locks_away)
{
    station();
    NEED(mlockall(MCL_FUTURE) == 0);
    show_whether_new_memory_is_locked();
}

CASE(future_locks_at_home)
{
    NEED(mlockall(MCL_FUTURE) == 0);
    station();
    show_whether_new_memory_is_locked();
}

/* V8 protects the code of WebAssembly like this. A CPU without keys gets the default one. */
CASE(code_with_a_protection_key)
{
    char *code = mmap(NULL, 3 * PAGE, PROT_READ | PROT_EXEC, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    int unused = pkey_alloc(0, 0), key = pkey_alloc(0, PKEY_DISABLE_ACCESS);

    NEED(key < 0 || pkey_mprotect(code + PAGE, PAGE, PROT_READ | PROT_EXEC, key) == 0);
    EVERYWHERE {
        /* FUTEX_WAIT_PRIVATE reads the word. */
        for (int page = 0; page < 3; page++)
            SHOW(outcome(syscall(SYS_futex, code + page * PAGE, 128, 1, NULL)));
    }
    SHOW(unused < 0 ? 0 : outcome(pkey_free(unused)));
    SHOW(outcome(pkey_alloc(0, 0)));
    SHOW(outcome(pkey_alloc(0, 0)));
}

/* The mapping is never touched, so the machine needs no pool of huge pages. */
CASE(part_of_a_huge_page)
{
    int file = memfd_create("huge", MFD_HUGETLB);
    char *start;

    NEED(ftruncate(file, 2 * MIB) == 0);
    station();
    NEED((start = mmap(NULL, 2 * MIB, READ_WRITE, MAP_PRIVATE | MAP_NORESERVE, file, 0)) != MAP_FAILED);
    SHOW(outcome(munmap(start + PAGE, PAGE)));
}

CASE(advice_given_and_withdrawn)
{
    static const int given[] = {MADV_DONTFORK, MADV_DONTDUMP, MADV_SEQUENTIAL, MADV_RANDOM, MADV_MERGEABLE, MADV_NOHUGEPAGE};
    static const int withdrawn[] = {MADV_DOFORK, MADV_DODUMP, MADV_NORMAL, MADV_NORMAL, MADV_UNMERGEABLE, MADV_HUGEPAGE};
    static const char *const flags[] = {" dc", " dd", " sr", " rr", " mg", " nh", " hg"};
    char *all[2] = {memory(18 * PAGE, MAP_PRIVATE), mmap(NULL, 18 * PAGE, PROT_READ, MAP_PRIVATE, open("/usr/bin/bash", O_RDONLY), 0)};

    /* Of each three pages the first keeps its advice, the second gets it away, and the third loses it there. */
    for (int is_away = 0; is_away < 2; is_away++) {
        for (int i = 0; i < 12; i++) {
            char *pages = all[i / 6] + i % 6 * 3 * PAGE;
            madvise(pages + is_away * PAGE, PAGE, given[i % 6]);
            madvise(pages + 2 * PAGE, PAGE, (is_away ? withdrawn : given)[i % 6]);
        }
        station();
    }
    station();
    const char *smaps = content("/proc/self/smaps");
    for (int i = 0; i < 36; i++) {
        unsigned long page = (unsigned long)all[i / 18] + i % 18 * PAGE, start, end;
        const char *line = smaps;
        char shown[200];
        while (sscanf(line, "%lx-%lx ", &start, &end) != 2 || end <= page)
            line = strchr(line, '\n') + 1;
        NEED(sscanf(strstr(line, "VmFlags:"), "%199[^\n]", shown) == 1);
        printf("page %d:", i);
        for (int flag = 0; flag < 7; flag++)
            printf("%s", strstr(shown, flags[flag]) ? flags[flag] : "");
        puts("");
    }
}

/* Linux 6.11 and later support querying /proc/PID/maps for a single address. */
CASE(query_of_a_mapping)
{
    uint64_t query[13] = {sizeof query, 0, (uint64_t)query};
    int list;

    station();
    list = open("/proc/self/maps", O_RDONLY);
    SHOW(outcome(syscall(SYS_ioctl, list, 0xc0686611, query)));
    SHOW(query[3] <= (uint64_t)query && (uint64_t)query < query[4]);
}

/* The kernel refuses to drop pages that are locked. */
CASE(locked_memory)
{
    char *page = memory(PAGE, MAP_PRIVATE);

    NEED(mlock(page, PAGE) == 0);
    EVERYWHERE NEED(madvise(page, PAGE, MADV_DONTNEED) == -1 && errno == EINVAL);
}

CASE(limit_on_locked_memory)
{
    struct rlimit little = {16 * PAGE, 16 * PAGE};
    char *pages = memory(MIB, MAP_PRIVATE);

    NEED(setrlimit(RLIMIT_MEMLOCK, &little) == 0);
    EVERYWHERE NEED(mlock(pages, MIB) == -1 && mlock(pages, 16 * PAGE) == 0);
}

static void *read_all(void *file)
{
    long sum = 0;

    for (int at = 0; at < MIB; at += PAGE)
        sum += ((char *)file)[at];
    return (void *)sum;
}

/* A page cannot be installed while the kernel waits to report a fork. */
CASE(forks_while_pages_come)
{
    station();
    for (int round = 0; round < 20; round++) {
        char *file = mmap(NULL, MIB, PROT_READ, MAP_PRIVATE, open("/usr/bin/bash", O_RDONLY), 0);
        pthread_t reader;
        void *sum;
        pid_t child;

        NEED(pthread_create(&reader, NULL, read_all, file) == 0);
        if ((child = fork()) == 0)
            _exit(0);
        reap(child);
        NEED(pthread_join(reader, &sum) == 0);
        SHOW(sum);
    }
}

/* The C library looks up the main thread's stack in /proc/self/maps. The test passes a large environment. */
CASE(bounds_of_the_stack)
{
    pthread_attr_t attributes;
    size_t bytes;
    void *start;

    EVERYWHERE {
        NEED(pthread_getattr_np(pthread_self(), &attributes) == 0 && pthread_attr_getstack(&attributes, &start, &bytes) == 0);
        NEED((size_t)((char *)&bytes - (char *)start) < bytes);
    }
}

CASE(list_of_mappings)
{
    static char before[MIB];
    char line[64], *gone;

    puts("the heap is in use");
    strcpy(before, content("/proc/self/maps"));
    station();
    gone = mmap(NULL, PAGE, PROT_READ, MAP_PRIVATE, open("/usr/bin/bash", O_RDONLY), 0);
    snprintf(line, sizeof line, "%lx-%lx r--p", (long)gone, (long)gone + PAGE);
    NEED(strstr(content("/proc/self/maps"), line) && strstr(content("/proc/self/smaps"), "/usr/bin/bash\nSize:"));
    NEED(munmap(gone, PAGE) == 0);
    if (strcmp(before, content("/proc/self/maps")) != 0)
        printf("before:\n%safter:\n%s", before, content("/proc/self/maps"));
}

CASE(resident_memory)
{
    enum { BYTES = 32 * MIB };
    int kept = open("/proc/self/statm", O_RDONLY);
    char text[128] = "";
    const char *field;

    memset(memory(BYTES, MAP_PRIVATE), 1, BYTES);
    EVERYWHERE {
        NEED(atol(strstr(content("/proc/self/status"), "VmRSS:") + 6) > BYTES / 1024 * 3 / 4);
        NEED(pread(kept, text, sizeof text - 1, 0) > 0 && atol(strchr(text, ' ')) > BYTES / PAGE * 3 / 4);
        field = content("/proc/self/stat");
        NEED(atol(field) == getpid());
        for (int number = 1; number < 24; number++)
            field = strchr(field, ' ') + 1;
        NEED(atol(field) > BYTES / PAGE * 3 / 4);
    }
}
