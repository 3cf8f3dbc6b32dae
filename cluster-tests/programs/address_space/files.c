/* The files that programs map, and the calls that change them behind their mappings. */
#define _GNU_SOURCE
#include "model.h"

#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

static void fill(struct file *file, int fd)
{
    file->size = FILE_BYTES - below(4 * PAGE);
    randomize(file->bytes, file->size);
    must(write(fd, file->bytes, file->size) == (ssize_t)file->size ? 0 : -1, "write");
}

void create_files(unsigned thread)
{
    struct file *memfd = &model->files[MEMFD_FILE];

    model->scratch = -1;
    for (struct file *file = model->files; file < model->files + FILES; file++)
        file->reader = file->writer = -1;
    model->scratch = (int)must(open(".", O_RDWR | O_TMPFILE, 0600), "open");
    for (struct file *file = model->files; file < model->files + REGULAR_FILES; file++) {
        sprintf(file->name, "file-%u%c", thread, (char)('a' + (file - model->files)));
        file->reader = (int)must(open(file->name, O_RDONLY | O_CREAT | O_EXCL, 0600), "open");
        fill(file, writer(file));
        close(file->writer);
        file->writer = -1;
    }
    if (uses(MEMFD)) {
        strcpy(memfd->name, "memfd");
        memfd->writer = (int)must(memfd_create("memfd", 0), "memfd_create");
        memfd->reader = (int)must(dup(memfd->writer), "dup");
        fill(memfd, memfd->writer);
    }
}

void remove_files(void)
{
    close(model->scratch);
    for (struct file *file = model->files; file < model->files + FILES; file++) {
        if (file->reader >= 0)
            close(file->reader);
        if (file->writer >= 0)
            close(file->writer);
        if (file < model->files + REGULAR_FILES)
            unlink(file->name);
    }
}

/* Returns the descriptor that is open for writing. */
int writer(struct file *file)
{
    if (file->writer < 0) {
        note("open %s for writing", file->name);
        file->writer = (int)must(open(file->name, O_RDWR), "open");
    }
    return file->writer;
}

void close_writer(void)
{
    struct file *file = &model->files[below(REGULAR_FILES)];

    if (file->writer >= 0)
        note_call(close(file->writer), "close the writer of %s", file->name);
    file->writer = -1;
}

static struct file *any_file(void)
{
    return &model->files[below(REGULAR_FILES + uses(MEMFD))];
}

static void resized(struct file *file, size_t size)
{
    size_t low = size < file->size ? size : file->size, high = size + file->size - low;

    memset(file->bytes + low, 0, high - low);
    file->size = size;
    /* The whole of the last page changes from accessible to inaccessible, or back. */
    file_changed(file, low, (high + PAGE - 1) / PAGE * PAGE, true);
}

static void check_mappings_of(const struct file *file)
{
    note("load the pages of %s", file->name);
    for (size_t i = 0; i < PAGES; i++)
        if (model->pages[i].is.file == file && is_readable(&model->pages[i]))
            check_page(i);
}

/* Writes to a file or punches a hole in it, often between two loads of its mappings. */
void write_from(struct file *file, size_t start)
{
    size_t length = 1 + below(one_in(2) ? FILE_BYTES - start : PAGE - start % PAGE);
    bool punches = one_in(5), loads = !one_in(4);
    unsigned char bytes[FILE_BYTES];
    int fd = writer(file);

    if (loads)
        check_mappings_of(file);
    if (punches) {
        memset(bytes, 0, length);
        if (!note_call(fallocate(fd, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, (off_t)start, (off_t)length),
                       "punch a hole in %s, bytes %zu+%zu", file->name, start, length))
            return;
    } else {
        randomize(bytes, length);
        if (!note_call(pwrite(fd, bytes, length, (off_t)start), "pwrite %s, bytes %zu+%zu", file->name, start, length))
            return;
        if (start + length > file->size)
            resized(file, start + length);
    }
    memcpy(file->bytes + start, bytes, length);
    file_changed(file, start, start + length, false);
    if (loads)
        check_mappings_of(file);
}

void write_file(void)
{
    struct file *file = any_file();

    write_from(file, below(FILE_BYTES));
}

void resize_file(void)
{
    struct file *file = any_file();
    size_t size = one_in(2) ? FILE_BYTES : below(FILE_BYTES);
    bool by_name = file < model->files + REGULAR_FILES && one_in(2);
    int result = by_name ? truncate(file->name, (off_t)size) : ftruncate(writer(file), (off_t)size);

    if (note_call(result, "%s %s to %zu", by_name ? "truncate" : "ftruncate", file->name, size) && size != file->size)
        resized(file, size);
}

static void compare_file(const struct file *file)
{
    unsigned char seen[FILE_BYTES + 1];
    ssize_t size = pread(file->reader, seen, sizeof seen, 0);

    note_call(size, "pread %s", file->name);
    if (size != (ssize_t)file->size)
        wrong("%s has %zd bytes, not %zu", file->name, size, file->size);
    if (memcmp(seen, file->bytes, file->size) != 0)
        for (size_t i = 0;; i++)
            if (seen[i] != file->bytes[i])
                wrong("byte %zu of %s is %#x, not %#x", i, file->name, seen[i], file->bytes[i]);
}

void check_file(void)
{
    struct range range = any_range();

    note_call(msync(address(range.first), range.count * PAGE, MS_SYNC), "msync %zu+%zu", range.first, range.count);
    compare_file(any_file());
}

void check_files(void)
{
    for (int i = 0; i < REGULAR_FILES + uses(MEMFD); i++)
        compare_file(&model->files[i]);
}
