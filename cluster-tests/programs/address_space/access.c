/* Loads and stores, and the comparison of memory with the model. */
#define _GNU_SOURCE
#include "model.h"

#include <setjmp.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

static __thread sigjmp_buf *recovery;

static void on_fault(int number)
{
    if (recovery)
        siglongjmp(*recovery, number);
    signal(number, SIG_DFL);
}

void catch_faults(void)
{
    struct sigaction action = {.sa_handler = on_fault, .sa_flags = SA_NODEFER};

    sigaction(SIGSEGV, &action, NULL);
    sigaction(SIGBUS, &action, NULL);
}

/* Returns the signal that the copy raised, or 0. */
static int copy(void *to, const void *from, size_t length)
{
    sigjmp_buf here;
    int number = sigsetjmp(here, 0);

    if (number == 0) {
        recovery = &here;
        __asm__ volatile("" ::: "memory");
        memcpy(to, from, length);
        __asm__ volatile("" ::: "memory");
    }
    recovery = NULL;
    return number;
}

static const char *kind_name(const struct page *page)
{
    static const char *const names[] = {"unmapped", "anonymous", "private file", "shared"};

    return names[page->is.kind];
}

/* Compares bytes that came from this offset in the arena. */
void compare(size_t at, const unsigned char *seen, size_t length, const char *source)
{
    while (length > 0) {
        const struct page *page = &model->pages[at / PAGE];
        const unsigned char *expected = page->is.kind == SHARED ? page->is.file->bytes + page->is.offset : page->bytes;
        size_t start = at % PAGE, count = length < PAGE - start ? length : PAGE - start;
        if (memcmp(seen, expected + start, count) != 0)
            for (size_t i = start; i < start + count; i++)
                if (seen[i - start] != expected[i] && !page->unspecified[i])
                    wrong("%s of %s page %zu: byte %zu is %#x, not %#x", source, kind_name(page), at / PAGE, i, seen[i - start],
                          expected[i]);
        at += count, seen += count, length -= count;
    }
}

void check_page(size_t index)
{
    const struct page *page = &model->pages[index];
    unsigned char seen[PAGE];

    if (is_beyond_file(page))
        return;
    int number = copy(seen, address(index), PAGE);
    if (number != (is_readable(page) ? 0 : SIGSEGV))
        wrong("load of %s page %zu with protection %d: signal %d", kind_name(page), index, page->is.protection, number);
    if (number == 0)
        compare(index * PAGE, seen, PAGE, "load");
}

/* Checks which pages are mapped. Reads all readable pages but only a sample of the others, since signals are slow away from
 * home. */
void check_memory(void)
{
    size_t first = below(PAGES);

    note("check all pages, from %zu", first);
    for (size_t i = 0; i < PAGES; i++)
        if ((msync(address(i), PAGE, MS_ASYNC) == 0) != (model->pages[i].is.kind != HOLE))
            wrong("%s page %zu is %s", kind_name(&model->pages[i]), i, model->pages[i].is.kind == HOLE ? "mapped" : "missing");
    for (size_t i = first; i < first + PAGES; i++)
        if (is_readable(&model->pages[i % PAGES]) || one_in(8))
            check_page(i % PAGES);
}

void load(void)
{
    struct range range = any_range();

    note("load %zu+%zu", range.first, range.count);
    for (size_t i = range.first; i < range.first + range.count; i++)
        if (is_readable(&model->pages[i]) || i == range.first)
            check_page(i);
}

void store(void)
{
    size_t first = below(PAGES), count = 1 + below(4);
    unsigned char bytes[PAGE];

    for (size_t i = first; i < first + count && i < PAGES; i++) {
        const struct page *page = &model->pages[i];
        size_t start = below(PAGE), length = 1 + below(PAGE - start);
        if (!may_store(page) || (!is_writable(page) && i > first))
            continue;
        /* A page that is overwritten with zeros must not be mistaken for one that was never written. */
        if (one_in(8))
            memset(bytes, 0, PAGE), start = 0, length = PAGE;
        else
            randomize(bytes, length);
        note("store %zu, bytes %zu+%zu", i, start, length);
        int number = copy(address(i) + start, bytes, length);
        if (number != (is_writable(page) ? 0 : SIGSEGV))
            wrong("store to %s page %zu with protection %d: signal %d", kind_name(page), i, page->is.protection, number);
        if (number == 0)
            stored(i * PAGE + start, bytes, length);
    }
}

static bool child_stores_to(const struct page *page)
{
    return is_writable(page) && may_store(page) && !page->is.dont_fork;
}

/* A child checks its copy of the memory and stores to it. The parent must see those stores in shared pages only. */
void check_in_child(void)
{
    unsigned char mark[8];
    size_t start = below(PAGE - sizeof mark);
    int status;

    randomize(mark, sizeof mark);
    note("fork");
    pid_t child = (pid_t)must(fork(), "fork");
    if (child == 0) {
        for (size_t i = 0; i < PAGES; i++)
            if (model->pages[i].is.dont_fork)
                set_pages((struct range){i, 1}, (struct attributes){.kind = HOLE});
            else if (model->pages[i].is.wipe_on_fork)
                discard(&model->pages[i]), model->pages[i].is.is_guard = false;
        check_memory();
        for (size_t i = 0; i < PAGES; i++)
            if (child_stores_to(&model->pages[i]))
                memcpy(address(i) + start, mark, sizeof mark);
        _exit(0);
    }
    must(waitpid(child, &status, 0), "waitpid");
    if (status != 0)
        wrong("the child ended with status %#x", status);
    for (size_t i = 0; i < PAGES; i++)
        if (model->pages[i].is.kind == SHARED && child_stores_to(&model->pages[i]))
            stored(i * PAGE + start, mark, sizeof mark);
}

/* Compares /proc/self/maps with the model, page by page. */
void check_maps(void)
{
    char listed[PAGES][64] = {0}, line[512], permissions[5];
    unsigned long start, end, offset, inode;
    FILE *maps = fopen("/proc/self/maps", "re");

    note("read /proc/self/maps");
    must(maps ? 0 : -1, "fopen");
    while (fgets(line, sizeof line, maps))
        if (sscanf(line, "%lx-%lx %4s %lx %*s %lu", &start, &end, permissions, &offset, &inode) == 5)
            for (size_t i = 0; i < PAGES; i++) {
                unsigned long at = (unsigned long)address(i);
                if (start <= at && at < end)
                    sprintf(listed[i], "%s %ld", permissions, inode ? (long)(offset + at - start) / PAGE : -1);
            }
    fclose(maps);
    for (size_t i = 0; i < PAGES; i++) {
        const struct attributes *is = &model->pages[i].is;
        char expected[64] = "";
        if (is->kind != HOLE)
            sprintf(expected, "%c%c%c%c %ld", is->protection & PROT_READ ? 'r' : '-', is->protection & PROT_WRITE ? 'w' : '-',
                    is->protection & PROT_EXEC ? 'x' : '-', is->kind == SHARED ? 's' : 'p', is->file ? (long)is->offset / PAGE : -1);
        if (strcmp(listed[i], expected) != 0)
            wrong("page %zu is listed with permissions and file page \"%s\", not \"%s\"", i, listed[i], expected);
    }
}
