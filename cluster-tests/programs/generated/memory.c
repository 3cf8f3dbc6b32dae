/* Maps, remaps, protects and discards memory, and records the resulting contents page by page. */
#define _GNU_SOURCE
#include "scenes.h"

#include <fcntl.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { PAGES = 32, STEPS = 25 };
#define GROUND ((unsigned char *)0x200000000000ul)

/* The state of each page: HOLE or its protection, and the mapping that it belongs to. */
enum { HOLE = -1 };
static int pages[PAGES], mappings_of[PAGES], mapping;

static void set(unsigned from, unsigned count, int protection)
{
    mapping++;
    for (unsigned i = from; i < from + count && i < PAGES; i++) {
        pages[i] = protection;
        mappings_of[i] = mapping;
    }
}

static void note_pages(const char *what, long result)
{
    uint64_t sum = 0;

    for (unsigned i = 0; i < PAGES; i++)
        sum = sum * 31 + (pages[i] != HOLE && pages[i] & PROT_READ ? hash(GROUND + i * PAGE,
            PAGE) : (uint64_t)pages[i]);
    if (result >= (long)GROUND && result < (long)GROUND + PAGES * PAGE)
        result -= (long)GROUND;
    note("%s = %ld %s, %016lx", what, result < 0 ? -1 : result, error_name(result), sum);
}

static void change(int file)
{
    static const int protections[] = {PROT_READ, PROT_READ | PROT_WRITE, PROT_NONE, PROT_READ | PROT_WRITE | PROT_EXEC};
    static const int advice[] = {MADV_DONTNEED, MADV_NORMAL, MADV_WILLNEED, MADV_FREE + 100, MADV_DONTFORK + 1,
        MADV_SEQUENTIAL, MADV_POPULATE_READ, MADV_POPULATE_WRITE};
    unsigned from = (unsigned)chance(PAGES), count = 1 + (unsigned)chance(PAGES - from), to = (unsigned)chance(PAGES),
        former;
    unsigned char *at = GROUND + from * PAGE, in_core[PAGES];
    int protection = protections[chance(4)];
    long result;

    switch (chance(9)) {
    case 0: case 1:
        result = call(SYS_mmap, at, count * PAGE, protection, MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED, -1, 0);
        if (result > 0)
            set(from, count, protection);
        return note_pages("mmap", result);
    case 2:
        if (file < 0)
            return;
        count = count > 2 ? 2 : count; /* The file has two pages; nothing beyond them is readable. */
        result = call(SYS_mmap, at, count * PAGE, protection, MAP_PRIVATE | MAP_FIXED, file, 0);
        if (result > 0)
            set(from, count, protection);
        return note_pages("mmap of a file", result);
    case 3:
        result = call(SYS_munmap, at, count * PAGE);
        if (result == 0)
            set(from, count, HOLE);
        return note_pages("munmap", result);
    case 4:
        result = call(SYS_mprotect, at, count * PAGE, protection);
        for (unsigned i = from; i < from + count && pages[i] != HOLE; i++)
            pages[i] = protection; /* The call applies up to the first hole, where it fails. */
        return note_pages("mprotect", result);
    case 5:
        former = 1;
        /* Stays within one mapping: kernels differ in whether they move several mappings and merge them. */
        while (former < count && pages[from + former] == pages[from] && mappings_of[from + former] == mappings_of[from])
            former++;
        if (to + former > PAGES || (to < from + former && from < to + former))
            return;
        result = call(SYS_mremap, at, former * PAGE, former * PAGE, MREMAP_MAYMOVE | MREMAP_FIXED, GROUND + to * PAGE);
        if (result > 0) {
            set(to, former, pages[from]);
            set(from, former, HOLE);
        } else {
            set(to, former, HOLE); /* The kernel unmaps the destination before it checks the source. */
            call(SYS_munmap, GROUND + to * PAGE, former * PAGE);
        }
        return note_pages("mremap", result);
    case 6:
        return note_pages("madvise", call(SYS_madvise, at, count * PAGE, advice[chance(8)]));
    case 7:
        return note_pages("mincore", call(SYS_mincore, at, count * PAGE, in_core));
    default:
        for (unsigned i = from; i < from + count; i++)
            if (pages[i] != HOLE && pages[i] & PROT_WRITE && pages[i] & PROT_READ)
                memset(GROUND + i * PAGE + chance(PAGE), (int)chance(256), 1);
        return note_pages("writes", 0);
    }
}

static void map(int with_file)
{
    char bytes[2 * PAGE];
    int file = open("mapped", O_RDWR | O_CREAT, 0600);

    memset(bytes, 'm', sizeof bytes);
    if (file < 0 || write(file, bytes, sizeof bytes) != (ssize_t)sizeof bytes)
        note("no file");
    set(0, PAGES, HOLE);
    for (int step = 0; step < STEPS; step++)
        change(with_file ? file : -1);
    munmap(GROUND, PAGES * PAGE);
    if (file >= 0)
        close(file);
}

/* Anonymous mappings. */
void mappings(void)
{
    map(0);
}

void file_mappings(void)
{
    map(1);
}

/* System calls write to memory that is backed by the executable and has not been touched yet. */
void untouched(void)
{
    static unsigned char pages[64 * PAGE] = {1};
    int pipes[2];

    for (int i = 0; i < 5; i++) {
        unsigned char *at = pages + chance(sizeof pages - 3 * PAGE);
        size_t length = 1 + chance(2 * PAGE);
        if (pipe(pipes) || write(pipes[1], arena, length) != (ssize_t)length)
            return note("no pipe");
        note_result("read", ERR(read(pipes[0], at, length)));
        note("%016lx", hash(at, length + PAGE));
        close(pipes[0]);
        close(pipes[1]);
    }
}

void breaks(void)
{
    char *start = sbrk(0);

    for (int i = 0; i < 5; i++) {
        long change = (long)chance(20000) - 5000;
        char *now = sbrk(0);
        if (now + change < start)
            continue;
        long result = ERR(sbrk(change));
        note("sbrk %ld: %ld, %ld", change, result - (long)start, (char *)sbrk(0) - start);
    }
    if (sbrk(0) > (void *)start)
        memset(start, 1, (size_t)((char *)sbrk(0) - start));
    note_result("brk", ERR(brk(start)));
}
