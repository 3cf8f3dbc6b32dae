/* Updates and queries of the model. Nothing here makes a system call. */
#include "model.h"

#include <string.h>
#include <sys/mman.h>

__thread struct model *model;

/* Returns a random range, usually a short one so that many mappings coexist. */
struct range any_range(void)
{
    size_t first = below(PAGES), count = 1 + below(one_in(3) ? 24 : 6);

    return (struct range){first, count < PAGES - first ? count : PAGES - first};
}

/* Gives the pages of a range the state of a new mapping. */
void set_pages(struct range range, struct attributes first)
{
    for (size_t i = 0; i < range.count; i++) {
        struct page *page = &model->pages[range.first + i];
        page->is = first;
        page->is.offset += i * PAGE;
        memset(page->unspecified, false, PAGE);
        discard(page);
    }
}

/* Models MADV_DONTNEED. */
void discard(struct page *page)
{
    page->is.is_copied = false;
    if (page->is.kind == PRIVATE && page->is.offset < FILE_BYTES)
        memcpy(page->bytes, page->is.file->bytes + page->is.offset, PAGE);
    else
        memset(page->bytes, 0, PAGE);
    if (page->is.kind != PRIVATE)
        memset(page->unspecified, false, PAGE);
}

/* The kernel may have split mappings at both ends of this range. */
void split_mappings(struct range range)
{
    unsigned previous = 0;

    for (size_t i = range.first; i < range.first + range.count; i++) {
        struct attributes *is = &model->pages[i].is;
        model->mappings += i == range.first || is->mapping != previous;
        previous = is->mapping;
        is->mapping = model->mappings;
    }
}

/* On x86, write permission implies read permission. */
bool is_readable(const struct page *page)
{
    return page->is.kind != HOLE && !page->is.is_guard && page->is.protection & (PROT_READ | PROT_WRITE);
}

bool is_writable(const struct page *page)
{
    return is_readable(page) && page->is.protection & PROT_WRITE;
}

/* Such a page raises SIGBUS at home and reads as zeros away, as the manual says. Programs never touch one. */
bool is_beyond_file(const struct page *page)
{
    return page->is.file && page->is.offset >= page->is.file->size;
}

/* Returns whether a store has a specified outcome. A store to the end of a shared file's last page does not. */
bool may_store(const struct page *page)
{
    return page->is.kind == SHARED ? page->is.offset + PAGE <= page->is.file->size : !is_beyond_file(page);
}

/* Records a store at this offset in the arena. */
void stored(size_t at, const unsigned char *bytes, size_t length)
{
    while (length > 0) {
        struct page *page = &model->pages[at / PAGE];
        size_t start = at % PAGE, count = length < PAGE - start ? length : PAGE - start;
        if (page->is.kind == SHARED) {
            size_t offset = page->is.offset + start;
            memcpy(page->is.file->bytes + offset, bytes, count);
            file_changed(page->is.file, offset, offset + count, false);
        } else {
            memcpy(page->bytes + start, bytes, count);
            memset(page->unspecified + start, false, count);
            page->is.is_copied = true;
        }
        at += count, bytes += count, length -= count;
    }
}

/* mmap(2) leaves unspecified whether a private mapping shows later changes of its file, and what becomes of pages that are
 * added to the file or removed from it. */
void file_changed(struct file *file, size_t from, size_t to, bool is_resized)
{
    for (struct page *page = model->pages; page < model->pages + PAGES; page++) {
        if (page->is.kind != PRIVATE || page->is.file != file || (page->is.is_copied && !is_resized))
            continue;
        size_t start = from > page->is.offset ? from : page->is.offset;
        size_t end = to < page->is.offset + PAGE ? to : page->is.offset + PAGE;
        if (start < end)
            memset(page->unspecified + (start - page->is.offset), true, end - start);
        if (is_beyond_file(page))
            page->is.is_copied = false;
    }
}

bool is_mapped(const struct file *file)
{
    for (size_t i = 0; i < PAGES; i++)
        if (model->pages[i].is.file == file)
            return true;
    return false;
}

/* A process cannot leave while it has a shared mapping of a regular file that is open for writing, or both a shared and a
 * private mapping of a memfd. */
bool is_tied_to_home(void)
{
    for (struct file *file = model->files; file <= model->files + MEMFD_FILE; file++) {
        bool is_shared = false, is_private = false, has_writer = file->writer >= 0;
        for (struct page *page = model->pages; page < model->pages + PAGES; page++) {
            is_shared |= page->is.file == file && page->is.kind == SHARED;
            is_private |= page->is.file == file && page->is.kind == PRIVATE;
            has_writer |= page->is.file == file && page->is.by_writer;
        }
        if (is_shared && (file == model->files + MEMFD_FILE ? is_private : has_writer))
            return true;
    }
    return false;
}
