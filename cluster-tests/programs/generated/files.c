/* Files that several processes use. */
#define _GNU_SOURCE
#include "scenes.h"

#include <fcntl.h>
#include <stdio.h>
#include <string.h>
#include <sys/file.h>
#include <sys/stat.h>
#include <unistd.h>

static int wait_to_lock(void *with)
{
    struct flock whole = {.l_type = F_WRLCK};
    int file = open("locked", O_RDWR), by_flock = *(int *)with;

    note_result("locks", by_flock ? ERR(flock(file, LOCK_EX)) : ERR(fcntl(file, F_SETLKW, &whole)));
    return pwrite(file, "child", 5, 0) == 5 ? 0 : 1;
}

void file_locks(void)
{
    struct flock part = {.l_type = F_WRLCK, .l_start = (off_t)chance(50), .l_len = 10}, seen = {.l_type = F_WRLCK};
    int file = open("locked", O_RDWR | O_CREAT, 0600), by_flock = (int)chance(2);
    char text[8] = "";
    pid_t child;

    note_result("lock", by_flock ? ERR(flock(file, LOCK_EX)) : ERR(fcntl(file, F_SETLK, &part)));
    child = start_process(wait_to_lock, &by_flock);
    note_result("F_GETLK", ERR(fcntl(file, F_GETLK, &seen)));
    note("type %d", seen.l_type);
    note_result("write", ERR(pwrite(file, "parent", 6, 0)));
    part.l_type = F_UNLCK;
    note_result("unlock", by_flock ? ERR(flock(file, LOCK_UN)) : ERR(fcntl(file, F_SETLK, &part)));
    end_process(child);
    note_result("read", ERR(pread(file, text, 7, 0)));
    note("%s", text);
    close(file);
}

static int append(void *unused)
{
    int file = open("appended", O_WRONLY | O_APPEND);
    char line[100];

    (void)unused;
    for (int i = 0; i < 20; i++) {
        size_t length = 1 + chance(99);
        memset(line, 'x', length);
        line[length - 1] = '\n';
        if (write(file, line, length) != (ssize_t)length)
            note("a short write");
    }
    close(file);
    return 0;
}

/* Whatever the order of the lines, none is lost or torn. */
void appends(void)
{
    int file = open("appended", O_RDWR | O_CREAT | O_TRUNC, 0600);
    pid_t one = start_process(append, NULL), other = start_process(append, NULL);
    static char text[5000];
    long lines = 0, count;

    end_process(one);
    end_process(other);
    count = read(file, text, sizeof text);
    for (long i = 0; i < count; i++)
        lines += text[i] == '\n';
    note("%ld bytes, %ld lines", count, lines);
    close(file);
    unlink("appended"); /* The order of the lines must not reach the record. */
}

void positions(void)
{
    static const int whences[] = {SEEK_SET, SEEK_CUR, SEEK_END, SEEK_DATA, SEEK_HOLE};
    int file = open("positions", O_RDWR | O_CREAT, 0600), other = dup(file);
    char bytes[6000];
    struct stat entry = {0};

    memset(bytes, 'p', sizeof bytes);
    for (int i = 0; i < 8; i++) {
        int which = (int)chance(5);
        size_t length = chance(sizeof bytes);
        long result = 0;
        switch (chance(6)) {
        case 0: result = ERR(lseek(chance(2) ? file : other, (off_t)chance(50000), whences[which])); break;
        case 1: result = ERR(write(file, bytes, length)); break;
        case 2: result = ERR(read(other, bytes, length)); break;
        case 3: result = ERR(ftruncate(file, (off_t)chance(60000))); break;
        case 4: result = ERR(fallocate(file, FALLOC_FL_PUNCH_HOLE | FALLOC_FL_KEEP_SIZE, (off_t)chance(30000),
            (off_t)length + 1)); break;
        case 5: result = ERR(copy_file_range(file, &(off_t){0}, file, &(off_t){100000}, length, 0)); break;
        }
        fstat(file, &entry);
        note("%d of %zu = %ld %s, size %ld, at %ld, %016lx", which, length, result < 0 ? -1 : result,
            error_name(result), entry.st_size,
             lseek(other, 0, SEEK_CUR), hash(bytes, sizeof bytes));
    }
    close(file);
    close(other);
}
