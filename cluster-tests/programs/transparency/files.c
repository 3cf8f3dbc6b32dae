/* File mappings that are made away from home. */
#include "case.h"

enum { WINDOW = 16 * PAGE };

/* Creates a file that is filled with one letter, and leaves it closed. */
static void fill(const char *path, char letter)
{
    static char bytes[WINDOW];
    int file = open(path, O_WRONLY | O_CREAT | O_TRUNC, 0600);

    memset(bytes, letter, sizeof bytes);
    NEED(write(file, bytes, sizeof bytes) == sizeof bytes && close(file) == 0);
}

/* As the dynamic linker maps .bss. The second move fails, and leaves the anonymous half registered for write tracking. */
CASE(anonymous_memory_over_a_file)
{
    volatile char *window;

    fill("data", 'F');
    station();
    window = (char *)(((uintptr_t)memory(2 * WINDOW, MAP_PRIVATE) + WINDOW - 1) & -(uintptr_t)WINDOW);
    NEED(mmap((char *)window, WINDOW, PROT_READ, MAP_PRIVATE | MAP_FIXED, open("data", O_RDONLY), 0) == window);
    NEED(mmap((char *)window + PAGE, WINDOW - PAGE, READ_WRITE, MAP_PRIVATE | MAP_FIXED | MAP_ANONYMOUS, -1, 0) != MAP_FAILED);
    station();
    NEED(window[0] == 'F');
    /* The guest warden answers this call only after it has placed all fetched pages. */
    getppid();
    for (int at = PAGE; at < WINDOW; at += PAGE)
        NEED(window[at] == 0);
}

static volatile char *map_to_read(int file)
{
    char *mapped = mmap(NULL, WINDOW, PROT_READ, MAP_SHARED, file, 0);

    NEED(mapped != MAP_FAILED && *mapped == 'a');
    return mapped;
}

/* As LMDB and bbolt do. */
CASE(write_behind_a_mapping)
{
    fill("data", 'a');
    station();
    int file = open("data", O_RDWR);
    volatile char *mapped = map_to_read(file);
    NEED(pwrite(file, "b", 1, 0) == 1 && *mapped == 'b');
}

CASE(store_after_mprotect)
{
    fill("data", 'a');
    station();
    volatile char *mapped = map_to_read(open("data", O_RDWR));
    NEED(mprotect((char *)mapped, WINDOW, READ_WRITE) == 0);
    *mapped = 'b';
    NEED(*content("data") == 'b');
}

CASE(write_through_an_earlier_descriptor)
{
    fill("data", 'a');
    station();
    int writer = open("data", O_WRONLY);
    volatile char *mapped = map_to_read(open("data", O_RDONLY));
    NEED(write(writer, "b", 1) == 1 && *mapped == 'b');
}

CASE(write_through_a_later_descriptor)
{
    fill("data", 'a');
    station();
    volatile char *mapped = map_to_read(open("data", O_RDONLY));
    NEED(write(open("data", O_WRONLY), "b", 1) == 1 && *mapped == 'b');
}

CASE(write_by_a_child_behind_a_mapping)
{
    int go[2], done[2], writer;
    pid_t child;
    char byte;

    fill("data", 'a');
    station();
    NEED(pipe(go) == 0 && pipe(done) == 0 && (writer = open("data", O_WRONLY)) >= 0);
    if ((child = fork()) == 0)
        _exit(read(go[0], &byte, 1) != 1 || write(writer, "b", 1) != 1 || write(done[1], "", 1) != 1);
    NEED(close(writer) == 0);
    volatile char *mapped = map_to_read(open("data", O_RDONLY));
    NEED(write(go[1], "", 1) == 1 && read(done[0], &byte, 1) == 1 && *mapped == 'b');
    reap(child);
}

CASE(shared_mapping_of_a_file_without_writers)
{
    fill("data", 'a');
    EVERYWHERE NEED(map_to_read(open("data", O_RDONLY))[WINDOW - 1] == 'a');
}
