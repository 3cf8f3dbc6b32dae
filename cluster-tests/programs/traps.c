/* Runs a program at home, traps getppid and the calls that a direct channel would serve, and lets the kernel continue each
 * immediately. This gives the base cost of a trap, to which any handling adds.
 *
 * With TRAP_FILES in the environment it also traps the calls that the file cache answers.
 *
 * usage: traps PROGRAM [ARGUMENT...]
 */
#define _GNU_SOURCE
#include <linux/filter.h>
#include <linux/seccomp.h>
#include <pthread.h>
#include <signal.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

#define TRAP(call) BPF_JUMP(BPF_JMP | BPF_JEQ | BPF_K, call, 0, 1), BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_USER_NOTIF)

/* SECCOMP_IOCTL_NOTIF_SET_FLAGS with SECCOMP_USER_NOTIF_FD_SYNC_WAKE_UP, of Linux 6.6. */
enum { SET_FLAGS = 0x40082104, WAKE_ON_THIS_CPU = 1 };

static void *answer(void *listener)
{
    for (;;) {
        struct seccomp_notif call = {0};

        if (ioctl(*(int *)listener, SECCOMP_IOCTL_NOTIF_RECV, &call) == 0) {
            struct seccomp_notif_resp go_on = {.id = call.id, .flags = SECCOMP_USER_NOTIF_FLAG_CONTINUE};

            ioctl(*(int *)listener, SECCOMP_IOCTL_NOTIF_SEND, &go_on);
        }
    }
    return NULL;
}

int main(int argc, char **argv)
{
    struct sock_filter steps[] = {
        BPF_STMT(BPF_LD | BPF_W | BPF_ABS, offsetof(struct seccomp_data, nr)),
        TRAP(SYS_read),
        TRAP(SYS_write),
        TRAP(SYS_recvfrom),
        TRAP(SYS_sendto),
        TRAP(SYS_epoll_ctl),
        TRAP(SYS_epoll_wait),
        TRAP(SYS_getppid),
        BPF_STMT(BPF_JMP | BPF_JA, getenv("TRAP_FILES") ? 1 : 0),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
        TRAP(SYS_openat),
        TRAP(SYS_close),
        TRAP(SYS_newfstatat),
        TRAP(SYS_lseek),
        TRAP(SYS_pread64),
        TRAP(SYS_getdents64),
        TRAP(SYS_readlink),
        TRAP(SYS_access),
        TRAP(SYS_getcwd),
        TRAP(SYS_fcntl),
        TRAP(SYS_dup2),
        TRAP(SYS_ftruncate),
        BPF_STMT(BPF_RET | BPF_K, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog filter = {sizeof steps / sizeof *steps, steps};
    pthread_t supervisor;
    int listener = -1, status;

    /* The filter also applies to this process, which makes none of these calls. */
    if (argc > 1 && prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0)
        listener = (int)syscall(SYS_seccomp, SECCOMP_SET_MODE_FILTER, SECCOMP_FILTER_FLAG_NEW_LISTENER, &filter);
    if (listener < 0)
        return perror("traps"), 2;
    ioctl(listener, SET_FLAGS, WAKE_ON_THIS_CPU);
    if (fork() == 0) {
        prctl(PR_SET_PDEATHSIG, SIGKILL);
        execvp(argv[1], argv + 1);
        _exit(127);
    }
    return pthread_create(&supervisor, NULL, answer, &listener) || wait(&status) < 0 || status != 0;
}
