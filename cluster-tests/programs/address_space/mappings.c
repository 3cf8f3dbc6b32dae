/* Operations that create, change and remove mappings. The log names pages by their index in the arena. */
#define _GNU_SOURCE
#include "model.h"

#include <errno.h>
#include <string.h>
#include <sys/mman.h>

/* Linux 6.13. */
enum { GUARD_INSTALL = 102, GUARD_REMOVE = 103 };

#define EACH_PAGE(page, range) \
    for (struct page *page = model->pages + (range).first; page < model->pages + (range).first + (range).count; page++)

static int any_protection(void)
{
    static const int unusual[] = {PROT_NONE, PROT_NONE, PROT_WRITE, PROT_READ | PROT_EXEC, PROT_READ | PROT_WRITE | PROT_EXEC};

    if (uses(PROTECT) && one_in(3))
        return unusual[below(sizeof unusual / sizeof *unusual)];
    return one_in(3) ? PROT_READ : PROT_READ | PROT_WRITE;
}

static bool is_free(struct range range)
{
    EACH_PAGE(page, range)
        if (page->is.kind != HOLE)
            return false;
    return true;
}

static void map(struct range range, struct attributes is, int fd, const char *what)
{
    int flags = (is.kind == SHARED ? MAP_SHARED : MAP_PRIVATE) | (fd < 0 ? MAP_ANONYMOUS : 0);
    void *at;

    /* The kernel follows a mere hint if the range is free. */
    flags |= is_free(range) && one_in(2) ? 0 : one_in(10) ? MAP_FIXED_NOREPLACE : MAP_FIXED;
    flags |= one_in(10) ? MAP_POPULATE : one_in(10) ? MAP_NORESERVE : 0;
    at = mmap(address(range.first), range.count * PAGE, is.protection, flags, fd, (off_t)is.offset);
    if (!note_call(at == MAP_FAILED ? -1 : 0, "mmap %zu+%zu, protection %d, flags %#x, %s from page %zu%s", range.first,
                   range.count, is.protection, flags, what, is.offset / PAGE, is.by_writer ? ", O_RDWR" : ""))
        return;
    if (at != address(range.first))
        wrong("mmap chose the address %p", at);
    is.mapping = ++model->mappings;
    set_pages(range, is);
}

void map_anonymous(void)
{
    struct range range = any_range();

    map(range, (struct attributes){.kind = ANONYMOUS, .protection = any_protection()}, -1, "anonymous");
}

static void map_file(struct file *file, enum kind kind, bool by_writer)
{
    struct range range = any_range();
    struct attributes is = {.kind = kind, .protection = any_protection(), .file = file, .by_writer = by_writer};

    is.offset = below(FILE_PAGES - range.count + 1) * PAGE;
    /* Otherwise most shared mappings would fail, or be made at home. */
    if (kind == SHARED && file < model->files + REGULAR_FILES && !one_in(4))
        is.protection = PROT_READ;
    map(range, is, by_writer ? writer(file) : file->reader, file->name);
    /* Homing's handling of a new mapping must be in effect when mmap returns. */
    if (uses(FILE_WRITES) && file->writer >= 0 && one_in(2))
        write_from(file, is.offset + below(PAGE));
}

void map_private_file(void)
{
    struct file *file = &model->files[below(REGULAR_FILES)];

    map_file(file, PRIVATE, uses(FILE_WRITES) && one_in(4));
}

void map_shared_file(void)
{
    struct file *file = &model->files[below(REGULAR_FILES)];

    map_file(file, SHARED, uses(FILE_WRITES) && one_in(2));
}

void map_memfd(void)
{
    map_file(&model->files[MEMFD_FILE], one_in(6) ? PRIVATE : SHARED, true);
}

void map_shared_memory(void)
{
    struct file *file = &model->files[FIRST_SHARED_MEMORY + below(FILES - FIRST_SHARED_MEMORY)];
    struct range range = any_range();

    if (is_mapped(file))
        return;
    file->size = range.count * PAGE;
    memset(file->bytes, 0, FILE_BYTES);
    map(range, (struct attributes){.kind = SHARED, .protection = any_protection(), .file = file}, -1, "anonymous");
}

void unmap(void)
{
    struct range range = any_range();

    if (note_call(munmap(address(range.first), range.count * PAGE), "munmap %zu+%zu", range.first, range.count))
        set_pages(range, (struct attributes){.kind = HOLE});
}

/* A shared mapping of a descriptor that is not open for writing cannot become writable. */
static bool denies(const struct page *page, int protection)
{
    return protection & PROT_WRITE && page->is.kind == SHARED && page->is.file < model->files + REGULAR_FILES && !page->is.by_writer;
}

void protect(void)
{
    struct range range = any_range();
    int protection = any_protection();

    EACH_PAGE(page, range)
        if (denies(page, protection) && !uses(DENIED_PROTECT))
            return;
    note_call(mprotect(address(range.first), range.count * PAGE, protection), "mprotect %zu+%zu, protection %d", range.first,
              range.count, protection);
    split_mappings(range);
    /* A call that fails has changed the pages before the one at which it failed. */
    EACH_PAGE(page, range) {
        if (page->is.kind == HOLE || denies(page, protection))
            break;
        page->is.protection = protection;
    }
}

/* Moves, grows or shrinks a part of one mapping. */
void remap(void)
{
    struct range wanted = any_range(), from = {wanted.first, 1}, to = any_range();
    struct attributes is = model->pages[from.first].is;
    int flags = one_in(3) ? 0 : MREMAP_MAYMOVE | MREMAP_FIXED;
    void *at;

    if (is.kind == HOLE || (is.kind != ANONYMOUS && !uses(FILE_REMAP)))
        return;
    while (from.count < wanted.count && model->pages[from.first + from.count].is.mapping == is.mapping)
        from.count++;
    if (flags == 0)
        to.first = from.first;
    else if (is.kind == ANONYMOUS && one_in(4))
        flags |= MREMAP_DONTUNMAP, to.count = from.count;
    if (to.first + to.count > PAGES || (flags != 0 && to.first < from.first + from.count && from.first < to.first + to.count))
        return;
    at = mremap(address(from.first), from.count * PAGE, to.count * PAGE, flags, address(to.first));
    if (!note_call(at == MAP_FAILED ? -1 : 0, "mremap %zu+%zu to %zu+%zu, flags %d", from.first, from.count, to.first, to.count,
                   flags))
        return;

    size_t kept = from.count < to.count ? from.count : to.count;
    is.is_guard = false;
    memmove(model->pages + to.first, model->pages + from.first, kept * sizeof(struct page));
    if (flags == 0)
        from = (struct range){from.first + kept, from.count - kept};
    set_pages(from, flags & MREMAP_DONTUNMAP ? is : (struct attributes){.kind = HOLE});
    is.offset += kept * PAGE;
    set_pages((struct range){to.first + kept, to.count - kept}, is);
    split_mappings(to);
}

/* Returns whether the model covers the effect of this advice on the page. */
static bool is_modelled(int advice, const struct page *page)
{
    switch (advice) {
    case MADV_FREE:
    case MADV_WIPEONFORK:
        return page->is.kind == ANONYMOUS || page->is.kind == HOLE;
    case MADV_POPULATE_READ:
    case MADV_POPULATE_WRITE:
        return may_store(page);
    default:
        return true;
    }
}

static void apply(int advice, struct page *page)
{
    switch (advice) {
    case GUARD_INSTALL:
        page->is.is_guard = true;
        /* fall through */
    case MADV_DONTNEED:
        return discard(page);
    case GUARD_REMOVE:
        page->is.is_guard = false;
        return;
    case MADV_FREE:
        /* The kernel may replace the page by zeros until the next store. */
        for (size_t i = 0; i < PAGE; i++)
            page->unspecified[i] |= page->bytes[i] != 0;
        return;
    case MADV_DONTFORK:
    case MADV_DOFORK:
        page->is.dont_fork = advice == MADV_DONTFORK;
        return;
    case MADV_WIPEONFORK:
    case MADV_KEEPONFORK:
        page->is.wipe_on_fork = advice == MADV_WIPEONFORK;
        return;
    }
}

static void give_advice(int advice, struct range range)
{
    size_t count = 0;

    while (count < range.count && is_modelled(advice, &model->pages[range.first + count]))
        count++;
    range.count = count;
    int result = madvise(address(range.first), count * PAGE, advice), error = errno;
    note_call(result, "madvise %zu+%zu, advice %d", range.first, count, advice);
    split_mappings(range);
    /* ENOMEM reports a hole, after the advice was applied to all that is mapped. */
    if (result == 0 || error == ENOMEM)
        EACH_PAGE(page, range)
            if (page->is.kind != HOLE)
                apply(advice, page);
}

void advise(void)
{
    static const int advice[] = {
        MADV_DONTNEED, MADV_DONTNEED, MADV_DONTNEED, MADV_DONTNEED, MADV_FREE, MADV_WILLNEED, MADV_RANDOM, MADV_COLD,
        MADV_PAGEOUT, MADV_POPULATE_READ, MADV_POPULATE_WRITE, MADV_DONTDUMP,
    };
    struct range range = any_range();

    give_advice(advice[below(sizeof advice / sizeof *advice)], range);
}

void advise_on_fork(void)
{
    static const int advice[] = {MADV_DONTFORK, MADV_DOFORK, MADV_WIPEONFORK, MADV_KEEPONFORK};
    struct range range = any_range();

    give_advice(advice[below(sizeof advice / sizeof *advice)], range);
}

/* One page at a time, since kernels differ in the kinds of mappings that may have guard pages. */
void guard(void)
{
    struct range range = any_range();

    if (one_in(2))
        return give_advice(GUARD_INSTALL, (struct range){range.first, 1});
    for (size_t i = range.first; i < range.first + range.count; i++)
        if (model->pages[i].is.is_guard)
            give_advice(GUARD_REMOVE, (struct range){i, 1});
}
