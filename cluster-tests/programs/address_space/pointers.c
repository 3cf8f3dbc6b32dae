/* System calls whose arguments point into the arena: into accessible pages, into unmapped or protected ones, or into both. */
#define _GNU_SOURCE
#include "model.h"

#include <signal.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

enum { LENGTH_MAX = 3 * PAGE, ATTEMPTS = 20 };

/* How much of a buffer the kernel can use. A buffer of which it can use a part begins in an accessible page. */
enum usable { ALL, NOTHING, PART, UNSUITABLE };

struct buffer {
    size_t at, length;
    bool is_output; /* the kernel writes to it */
};

static enum usable usable(struct buffer buffer)
{
    size_t first = buffer.at / PAGE, last = (buffer.at + buffer.length - 1) / PAGE, accessible = 0;
    bool (*is_accessible)(const struct page *) = buffer.is_output ? is_writable : is_readable;

    if (last >= PAGES)
        return UNSUITABLE;
    for (size_t i = first; i <= last; i++) {
        if (!may_store(&model->pages[i]))
            return UNSUITABLE;
        accessible += is_accessible(&model->pages[i]);
    }
    if (accessible == 0)
        return NOTHING;
    return accessible == last - first + 1 ? ALL : is_accessible(&model->pages[first]) ? PART : UNSUITABLE;
}

static bool find(struct buffer *buffer, enum usable wanted)
{
    buffer->is_output = one_in(2);
    for (int attempt = 0; attempt < ATTEMPTS; attempt++) {
        buffer->at = below(PAGES * PAGE);
        buffer->length = sizeof(struct stat) + below(one_in(2) ? LENGTH_MAX - sizeof(struct stat) : 100);
        /* Holes are common, and protected pages are the harder case. */
        if (usable(*buffer) == wanted && (model->pages[buffer->at / PAGE].is.kind != HOLE || one_in(4)))
            return true;
    }
    return false;
}

/* Copies between the buffer and the scratch file, and checks or records the bytes that were copied. */
static void transfer(struct buffer buffer)
{
    unsigned char bytes[LENGTH_MAX], *start = model->arena + buffer.at;
    size_t split = below(buffer.length);
    struct iovec parts[] = {{start, split}, {start + split, buffer.length - split}};
    bool is_vector = one_in(3);
    int fd = model->scratch;
    ssize_t count;

    if (buffer.is_output) {
        randomize(bytes, buffer.length);
        must(pwrite(fd, bytes, buffer.length, 0), "pwrite");
        count = is_vector ? preadv(fd, parts, 2, 0) : pread(fd, start, buffer.length, 0);
    } else
        count = is_vector ? pwritev(fd, parts, 2, 0) : pwrite(fd, start, buffer.length, 0);
    if (!note_call(count, "%s%s page %zu, bytes %zu+%zu", buffer.is_output ? "pread" : "pwrite", is_vector ? "v" : "",
                   buffer.at / PAGE, buffer.at % PAGE, buffer.length))
        return;
    if (count > 0 && usable((struct buffer){buffer.at, (size_t)count, buffer.is_output}) != ALL)
        wrong("the call used a page that the program cannot access");
    if (buffer.is_output)
        return stored(buffer.at, bytes, (size_t)count);
    must(pread(fd, bytes, (size_t)count, 0), "pread");
    compare(buffer.at, bytes, (size_t)count, "pwrite");
}

void pass_pointer(void)
{
    struct buffer buffer;

    if (find(&buffer, ALL))
        transfer(buffer);
}

void pass_partial_buffer(void)
{
    struct buffer buffer;

    if (find(&buffer, PART))
        transfer(buffer);
}

/* Each of these calls must fail with EFAULT. */
void pass_bad_pointer(void)
{
    static const struct timespec no_wait;
    struct buffer buffer;

    if (!find(&buffer, NOTHING))
        return;
    void *pointer = model->arena + buffer.at;
    size_t page = buffer.at / PAGE;
    if (one_in(2))
        transfer(buffer);
    else if (buffer.is_output && one_in(2))
        note_call(syscall(SYS_fstat, model->scratch, pointer), "fstat to page %zu", page);
    else if (buffer.is_output)
        note_call(syscall(SYS_rt_sigprocmask, SIG_BLOCK, NULL, pointer, 8), "sigprocmask to page %zu", page);
    else if (one_in(2))
        note_call(syscall(SYS_access, pointer, F_OK), "access with a path in page %zu", page);
    else
        note_call(syscall(SYS_rt_sigtimedwait, pointer, NULL, &no_wait, 8), "sigtimedwait with a set in page %zu", page);
}
