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
