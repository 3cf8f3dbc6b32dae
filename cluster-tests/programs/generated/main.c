/* Runs programs that are generated from seeds, one process after another, and records the result of each of their calls.
 *
 * usage: generated FIRST COUNT DIRECTORY [SELDOM [resident]]
 *
 * Prints "ready", waits for a line of input, and runs the programs FIRST to FIRST + COUNT - 1, all in DIRECTORY. The file
 * "record" there gets a line "SEED.ACTOR.LINE ..." for each call. A seed gives the same record wherever it runs, except for
 * what also varies natively. SELDOM is a comma-separated list of features that only one program in ten uses.
 *
 * If the input line is "away" or "moving", each program starts away from home: until then this process prints "home" and
 * waits.
 *
 * With "resident", a child shares a page with this process and all programs from before "ready", and works in their pools.
 * It stays at home, with the page, when this process migrates alone.
 */
#define _GNU_SOURCE
#include "play.h"
#include "scenes.h"

#include <dirent.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

/* A program that takes longer than PATIENCE_MS counts as hung. */
enum { PATIENCE_MS = 20000, STEPS = 60, LEADER = ACTORS_MAX - 1, STEPS_PER_SCENE = 12, PROGRAMS_PER_POOL = 3 };

static void play(void)
{
    become(0);
    if (seed % PROGRAMS_PER_POOL == 0)
        play_pool();
    open_world();
    for (int step = 0; step < STEPS; step++) {
        if (chance(STEPS_PER_SCENE) == 0) {
            /* An earlier call may have set a timer slack of hours, and no signal interrupts the waits of a scene. */
            prctl(PR_SET_TIMERSLACK, 0);
            play_scene();
        } else
            play_call();
    }
    note("ends");
    flush();
}

static int by_name(const struct dirent **a, const struct dirent **b)
{
    return strcmp((*a)->d_name, (*b)->d_name);
}

/* Records the contents of a directory and removes them. */
static void clear(const char *directory)
{
    static char bytes[512 * 1024];
    struct dirent **entries;
    struct stat entry;
    char path[600];
    int count;

    chmod(directory, 0700);
    count = scandir(directory, &entries, NULL, by_name);
    for (int i = 0; i < count; i++) {
        const char *name = entries[i]->d_name;
        snprintf(path, sizeof path, "%s/%s", directory, name);
        if (strcmp(name, ".") != 0 && strcmp(name, "..") != 0 && lstat(path, &entry) == 0) {
            ssize_t length = 0;
            int file = S_ISREG(entry.st_mode) && chmod(path, 0600) == 0 ? open(path, O_RDONLY) : -1;
            if (file >= 0) {
                length = read(file, bytes, sizeof bytes);
                close(file);
            }
            note("leaves %s %o %lu %ld %016lx", path, entry.st_mode, entry.st_nlink,
                 S_ISDIR(entry.st_mode) ? 0 : (long)entry.st_size, hash(bytes, length > 0 ? (size_t)length : 0));
            if (S_ISDIR(entry.st_mode))
                clear(path);
            unlink(path);
        }
        free(entries[i]);
    }
    if (count >= 0)
        free(entries);
    rmdir(directory);
}

static void lead(void)
{
    struct pollfd end = {.events = POLLIN};
    int status = 0;
    pid_t child;

    if (mkdir("play", 0700) != 0 || (child = fork()) < 0)
        exit(3);
    if (child == 0) {
        setsid();
        if (chdir("play") != 0)
            _exit(98);
        play();
        _exit(0);
    }
    become(LEADER);
    end.fd = (int)syscall(SYS_pidfd_open, child, 0);
    if (poll(&end, 1, PATIENCE_MS) != 1) {
        note("hangs");
        kill(child, SIGQUIT); /* Makes the child flush its record. */
        poll(&end, 1, PATIENCE_MS / 10);
    }
    kill(-child, SIGKILL);
    kill(child, SIGKILL);
    waitpid(child, &status, 0);
    close(end.fd);
    note("status %x", status);
    clear("play");
    flush();
}

/* A deputy is traced, a program at home is not. */
static int is_away(void)
{
    char status[512] = "";
    int file = open("/proc/self/status", O_RDONLY);

    if (read(file, status, sizeof status - 1) < 0 || close(file) != 0)
        exit(3);
    return !strstr(status, "TracerPid:\t0\n");
}

static void leave_home(void)
{
    if (is_away())
        return;
    puts("home");
    fflush(stdout);
    while (!is_away())
        usleep(1000);
}

int main(int argc, char **argv)
{
    long first = argc > 3 ? atol(argv[1]) : 0, count = argc > 3 ? atol(argv[2]) : 0;
    char travel[16];
    int record;

    if (argc == 2)
        return atoi(argv[1]); /* This process was started by a scene. */
    if (argc < 4 || chdir(argv[3]) != 0)
        return 2;
    close_range(3, RECORD, 0); /* Closes inherited descriptors. */
    record = open("record", O_WRONLY | O_CREAT | O_TRUNC | O_APPEND, 0600);
    if (record < 0 || dup3(record, RECORD, O_CLOEXEC) < 0 || close(record) != 0)
        return 3;
    if (argc > 5)
        start_resident_worker();
    puts("ready");
    fflush(stdout);
    if (!fgets(travel, sizeof travel, stdin))
        return 1;
    int is_moving = strcmp(travel, "moving\n") == 0;
    for (long number = first; number < first + count; number++) {
        seed = (unsigned)number;
        left_out = argc > 4 && number % 10 != 0 ? argv[4] : "";
        if (is_moving || strcmp(travel, "away\n") == 0)
            leave_home();
        lead();
    }
    end_resident_worker();
    printf("%ld programs\n", count);
    return 0;
}
