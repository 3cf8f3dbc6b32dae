/* Scenes with child processes: how they exit, what they execute, and which process is notified. */
#define _GNU_SOURCE
#include "scenes.h"

#include <signal.h>
#include <spawn.h>
#include <stdio.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

static int end_somehow(void *way)
{
    static const int signals[] = {SIGTERM, SIGKILL, SIGHUP, SIGVTALRM, 40, SIGXCPU};
    int code = *(int *)way;

    if (code >= 256) {
        flush();
        signal(signals[code % 6], SIG_DFL);
        kill(getpid(), signals[code % 6]);
    }
    return code;
}

static void note_info(const char *what, long result, const siginfo_t *info, pid_t child)
{
    note("%s = %ld %s: signal %d, code %d, status %d%s", what, result < 0 ? -1 : result, error_name(result),
        info->si_signo,
         info->si_code, info->si_status, info->si_pid == child ? ", the child" : "");
}

void children(void)
{
    int codes[3], count = 1 + (int)chance(3);
    pid_t them[3];

    for (int i = 0; i < count; i++) {
        codes[i] = (int)chance(512);
        them[i] = start_process(end_somehow, &codes[i]);
    }
    for (int i = 0; i < count; i++) {
        siginfo_t info = {0};
        struct rusage usage;
        int status = 0;
        if (chance(2)) {
            long result = ERR(waitid(P_PID, (id_t)them[i], &info, WEXITED | WNOWAIT));
            note_info("waitid", result, &info, them[i]);
            note_result("waitid WSTOPPED", ERR(waitid(P_PID, (id_t)them[i], &info, WSTOPPED | WNOHANG)));
        }
        long result = ERR(wait4(them[i], &status, chance(2) ? __WALL : 0, &usage));
        note("wait4 = %s %s, %x", result == them[i] ? "the child" : "", error_name(result), status);
    }
    note_result("wait4 of nobody", ERR(wait4(-1, NULL, WNOHANG, NULL)));
}

void programs(void)
{
    char code[16], *arguments[] = {"generated", code, NULL}, *environment[] = {"A=b", NULL};
    const char *paths[] = {"/proc/self/exe", "nowhere", "file", "sub", "/bin/true"};
    const char *path = paths[chance(5)];
    int spawned = chance(2) == 0;
    pid_t child;

    snprintf(code, sizeof code, "%lu", chance(200));
    if (spawned) {
        int error = posix_spawn(&child, path, NULL, NULL, arguments, environment);
        note("posix_spawn of %s: %s", path, error_name(-error));
        if (error == 0)
            end_process(child);
        return;
    }
    child = fork();
    if (child == 0) {
        execve(path, arguments, environment);
        _exit(200 + errno % 50);
    }
    note("execve of %s", path);
    end_process(child);
}

static int stop_self(void *unused)
{
    (void)unused;
    raise(SIGSTOP);
    return 3;
}

void stops(void)
{
    siginfo_t info = {0};
    int status = 0;
    long result;
    pid_t child = start_process(stop_self, NULL);

    if (child < 0)
        return;
    result = ERR(waitpid(child, &status, WUNTRACED));
    note("waitpid = %s %s, %x", result == child ? "the child" : "", error_name(result), status);
    note_result("kill", ERR(kill(child, SIGCONT)));
    result = ERR(waitid(P_PID, (id_t)child, &info, WCONTINUED | WEXITED | WNOWAIT));
    note("waitid = %ld", result);
    end_process(child);
}

static int leave_child(void *unused)
{
    int code = 7;

    (void)unused;
    return start_process(end_somehow, &code) > 0 ? 1 : 2;
}

/* A subreaper inherits the children of processes that have exited. */
void orphans(void)
{
    int status, seen = 0, ended = 0;

    note_result("prctl", ERR(prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)));
    start_process(leave_child, NULL);
    while (waitpid(-1, &status, 0) > 0) {
        ended++;
        seen += WEXITSTATUS(status);
    }
    note("%d children, codes %d", ended, seen);
    prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0);
}
