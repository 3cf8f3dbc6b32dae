// pause_at FLAG CALL TEXT (-p PID | -- COMMAND...)
//
// Traces a process and its new descendants until one of their threads is about to make system call number CALL (or any
// call, for -1) with a string that ends with TEXT among its first four arguments (or with any arguments, for ""). Holds
// that thread, creates the file FLAG, and lets all continue untraced once the file is gone. A test can thus change a path,
// a namespace or a process between a check and a use. With -p it prints "attached" when it is ready. COMMAND keeps the PID.
//
// CALL can be a list, such as 62,424. With a suffix such as +3, that thread is held three lookups of names later instead, or
// when it exits. With a further suffix such as @2, the first two threads that make the call are passed over.
//
// TEXT can also be 1=42, for a call whose argument 1 is the number 42, or file:PATH, for a call that opens that file for I/O
// or connects to it, under any name. +3 then counts only such calls.
#define _GNU_SOURCE
#include <dirent.h>
#include <err.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/ptrace.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

static const long OPTIONS = PTRACE_O_TRACESYSGOOD | PTRACE_O_TRACECLONE | PTRACE_O_TRACEFORK | PTRACE_O_TRACEVFORK;

static void attach(pid_t pid) {
    char path[64];
    snprintf(path, sizeof path, "/proc/%d/task", pid);
    DIR *tasks = opendir(path);
    if (!tasks) err(1, "%s", path);
    for (struct dirent *task; (task = readdir(tasks));) {
        pid_t tid = atoi(task->d_name);
        if (tid && ptrace(PTRACE_SEIZE, tid, 0, OPTIONS) == 0) ptrace(PTRACE_INTERRUPT, tid, 0, 0);
        else if (tid == pid) err(1, "cannot trace %d", pid);
    }
    closedir(tasks);
}

// The result is valid until the next call, and is empty for an invalid address.
static const char *read_string(pid_t tid, unsigned long address) {
    static char found[4096];
    char path[64];
    snprintf(path, sizeof path, "/proc/%d/mem", tid);
    int memory = open(path, O_RDONLY);
    ssize_t count = pread(memory, found, sizeof found - 1, address);
    close(memory);
    found[count > 0 ? count : 0] = 0;
    return found;
}

static int uses_file(pid_t tid, const struct __ptrace_syscall_info *info, const char *file) {
    const __uint64_t *args = info->entry.args;
    const char *name;
    int directory = AT_FDCWD;
    if (info->entry.nr == SYS_connect) name = read_string(tid, args[1] + sizeof(short));
    else if (info->entry.nr == SYS_open && !(args[1] & O_PATH)) name = read_string(tid, args[0]);
    else if (info->entry.nr == SYS_openat && !(args[2] & O_PATH)) name = read_string(tid, args[1]), directory = args[0];
    else return 0;
    char path[4200];
    if (!strncmp(name, "/proc/self/", 11)) snprintf(path, sizeof path, "/proc/%d/%s", tid, name + 11);
    else if (*name == '/') snprintf(path, sizeof path, "%s", name);
    else if (directory == AT_FDCWD) snprintf(path, sizeof path, "/proc/%d/cwd/%s", tid, name);
    else snprintf(path, sizeof path, "/proc/%d/fd/%d/%s", tid, directory, name);
    struct stat used, wanted;
    return !stat(path, &used) && !stat(file, &wanted) && used.st_dev == wanted.st_dev && used.st_ino == wanted.st_ino;
}

static int matches(pid_t tid, const struct __ptrace_syscall_info *info, const char *text) {
    unsigned index, number;
    if (!strncmp(text, "file:", 5)) return uses_file(tid, info, text + 5);
    if (sscanf(text, "%1u=%u", &index, &number) == 2) return index < 6 && (unsigned)info->entry.args[index] == number;
    for (index = 0; index < 4; index++) {
        const char *found = read_string(tid, info->entry.args[index]);
        if (strlen(found) >= strlen(text) && !strcmp(found + strlen(found) - strlen(text), text)) return 1;
    }
    return 0;
}

static int is_listed(const char *calls, long number) {
    for (char *end;; calls = end + 1) {
        long call = strtol(calls, &end, 10);
        if (call < 0 || call == number) return 1;
        if (*end != ',') return 0;
    }
}

static int looks_up_name(const struct __ptrace_syscall_info *info) {
    switch (info->entry.nr) {
    case SYS_statx: case SYS_newfstatat:
        return !(info->entry.args[info->entry.nr == SYS_statx ? 2 : 3] & AT_EMPTY_PATH);
    case SYS_open: case SYS_openat: case SYS_openat2: case SYS_stat: case SYS_lstat: case SYS_access: case SYS_faccessat2:
    case SYS_chdir: case SYS_fchdir: case SYS_execve: case SYS_mkdir: case SYS_mkdirat: case SYS_unlink: case SYS_unlinkat:
    case SYS_rename: case SYS_renameat: case SYS_renameat2: case SYS_linkat: case SYS_chmod: case SYS_truncate:
        return 1;
    }
    return 0;
}

static int is_counted(pid_t tid, const struct __ptrace_syscall_info *info, const char *text) {
    return strncmp(text, "file:", 5) ? looks_up_name(info) : matches(tid, info, text);
}

static int is_wanted(pid_t tid, const char *call, const char *text) {
    static pid_t chosen, passed_over;
    static long lookups_left, passed_count;
    struct __ptrace_syscall_info info;
    if (ptrace(PTRACE_GET_SYSCALL_INFO, tid, sizeof info, &info) < 0 || info.op != PTRACE_SYSCALL_INFO_ENTRY) return 0;
    int exits = info.entry.nr == SYS_exit || info.entry.nr == SYS_exit_group;
    if (chosen) return tid == chosen && (exits || (is_counted(tid, &info, text) && --lookups_left == 0));
    const char *suffix = strchr(call, '+');
    if (tid == passed_over || !is_listed(call, info.entry.nr) || (suffix && atol(call) < 0 && !looks_up_name(&info))) return 0;
    if (matches(tid, &info, text)) chosen = tid;
    if (chosen && strchr(call, '@') && passed_count++ < atol(strchr(call, '@') + 1)) passed_over = chosen, chosen = 0;
    lookups_left = suffix ? atol(suffix) : 0;
    return chosen && lookups_left == 0;
}

static void trace(const char *flag, const char *call, const char *text) {
    for (int is_held = 0, status; !is_held || access(flag, F_OK) == 0;) {
        pid_t tid = waitpid(-1, &status, __WALL | (is_held ? WNOHANG : 0));
        if (tid < 0) errx(1, "no process has made the call");
        if (tid == 0) usleep(1000);
        if (tid == 0 || !WIFSTOPPED(status)) continue;
        int is_call = WSTOPSIG(status) == (SIGTRAP | 0x80);
        if (is_call && !is_held && is_wanted(tid, call, text)) {
            if (close(open(flag, O_WRONLY | O_CREAT, 0666))) err(1, "%s", flag);
            is_held = 1;
        } else {
            ptrace(is_held ? PTRACE_DETACH : PTRACE_SYSCALL, tid, 0, is_call || status >> 16 ? 0 : WSTOPSIG(status));
        }
    }
}

int main(int argc, char **argv) {
    if (argc < 6) errx(2, "usage: pause_at FLAG CALL TEXT (-p PID | -- COMMAND...)");
    pid_t command = getpid();
    int ready[2];
    if (!strcmp(argv[4], "-p")) {
        attach(atoi(argv[5]));
        dprintf(1, "attached\n");
    } else {
        // Without Yama this fails, and is not needed.
        prctl(PR_SET_PTRACER, PR_SET_PTRACER_ANY);
        if (pipe2(ready, O_CLOEXEC)) err(1, "pipe");
        if (fork()) {
            char byte;
            close(ready[1]);
            wait(NULL);
            if (read(ready[0], &byte, 1) != 1) return 1;
            execvp(argv[5], argv + 5);
            err(127, "%s", argv[5]);
        }
        // The command must not find a child that it has not started.
        if (fork()) return 0;
        attach(command);
        if (write(ready[1], "", 1) != 1) return 1;
    }
    trace(argv[1], argv[2], argv[3]);
    return 0;
}
