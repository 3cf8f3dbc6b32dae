/* A file on a user's FUSE file system, which root may not open. */
#include "case.h"

#include <linux/fuse.h>
#include <sys/mount.h>
#include <sys/stat.h>
#include <sys/sysmacros.h>
#include <sys/uio.h>

static void reply(int device, uint64_t request, void *answer, size_t bytes)
{
    struct fuse_out_header header = {.len = (uint32_t)(sizeof header + bytes), .error = answer ? 0 : -ENOSYS, .unique = request};
    struct iovec parts[] = {{&header, sizeof header}, {answer, bytes}};

    /* Some requests expect no reply. */
    NEED(writev(device, parts, 2) > 0 || errno == ENOENT || errno == EINVAL);
}

/* Run as root: mounts a one-file file system at "private", which only user 1000 may open, and serves it until killed. */
static void serve(const char *more_options)
{
    static uint64_t request[FUSE_MIN_READ_BUFFER];
    struct fuse_init_out start = {.major = 7, .minor = 31, .max_write = PAGE};
    struct fuse_attr_out about = {.attr_valid = 1000, .attr = {.ino = 1, .size = PAGE, .mode = S_IFREG | 0400, .nlink = 1}};
    struct fuse_open_out opened = {0};
    struct fuse_in_header header;
    char options[100], page[PAGE] = "private";
    int device;

    NEED(mknod("fuse", S_IFCHR | 0600, makedev(10, 229)) == 0 && mknod("private", S_IFREG | 0600, 0) == 0);
    NEED((device = open("/dev/fuse", O_RDWR)) >= 0 || (device = open("fuse", O_RDWR)) >= 0);
    snprintf(options, sizeof options, "fd=%d,rootmode=100000,user_id=1000,group_id=1000%s", device, more_options);
    NEED(mount("case", "private", "fuse", 0, options) == 0);
    puts("mounted");
    while (read(device, request, sizeof request) > 0) {
        memcpy(&header, request, sizeof header);
        switch (header.opcode) {
        case FUSE_INIT: reply(device, header.unique, &start, sizeof start); break;
        case FUSE_GETATTR: reply(device, header.unique, &about, sizeof about); break;
        case FUSE_OPEN:
            if (header.uid == 1000)
                reply(device, header.unique, &opened, sizeof opened);
            else
                NEED(write(device, &(struct fuse_out_header){16, -EACCES, header.unique}, 16) == 16);
            break;
        case FUSE_READ: reply(device, header.unique, page, sizeof page); break;
        default: reply(device, header.unique, NULL, 0);
        }
    }
}

CASE(serve_private_file)
{
    serve("");
}

/* Root can see the file, but not open it. */
CASE(serve_with_squashed_root)
{
    serve(",allow_other");
}

CASE(private_file_that_is_read_everywhere)
{
    int file = open("private", O_RDONLY);
    char *early = mmap(NULL, PAGE, PROT_READ, MAP_SHARED, file, 0);

    NEED(lseek(file, 0, SEEK_END) == PAGE);
    EVERYWHERE printf("%s %s\n", early, (char *)mmap(NULL, 2 * PAGE, PROT_READ, MAP_PRIVATE, file, 0));
}

static void show_private_file(void)
{
    int file = open("private", O_RDONLY);
    char *mapped = mmap(NULL, PAGE, PROT_READ, MAP_PRIVATE, file, 0);

    NEED(lseek(file, 0, SEEK_END) == PAGE && mapped != MAP_FAILED);
    puts(mapped);
}

CASE(private_file_mapped_at_home)
{
    show_private_file();
    station();
}

CASE(private_file_mapped_away)
{
    station();
    show_private_file();
}
