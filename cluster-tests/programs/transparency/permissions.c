/* Restrictions that only home's kernel knows of. */
#include "case.h"

#include <linux/landlock.h>
#include <sys/prctl.h>
#include <sys/uio.h>

static char word[] = "before";

static void show_access(pid_t other)
{
    char copy[sizeof word] = "";
    struct iovec local = {copy, sizeof copy}, remote = {word, sizeof word};

    SHOW(outcome(process_vm_readv(other, &local, 1, &remote, 1, 0)));
    SHOW(outcome(process_vm_writev(other, &local, 1, &remote, 1, 0)));
    SHOW(outcome(process_vm_readv(other, &local, 0, &remote, 1, 0)));
    SHOW(outcome(process_vm_readv(other, &local, 1, &remote, 1, 1)));
    SHOW(outcome(process_vm_readv(getpid(), &local, 1, &remote, 1, 0)));
}

CASE(memory_of_a_child_that_becomes_undumpable)
{
    int down[2], up[2];
    char byte;
    pid_t child;

    station();
    NEED(pipe(down) == 0 && pipe(up) == 0);
    if ((child = fork()) == 0) {
        NEED(read(down[0], &byte, 1) == 1 && prctl(PR_SET_DUMPABLE, 0) == 0);
        _exit(write(up[1], "", 1) != 1 || read(down[0], &byte, 1) != 1);
    }
    show_access(child);
    NEED(write(down[1], "", 1) == 1 && read(up[0], &byte, 1) == 1);
    show_access(child);
    NEED(write(down[1], "", 1) == 1);
    reap(child);
}

/* On a kernel without Landlock, the child is not restricted at home either. */
CASE(memory_of_a_parent_outside_a_landlock_domain)
{
    struct landlock_ruleset_attr rules = {.handled_access_fs = LANDLOCK_ACCESS_FS_MAKE_FIFO};
    int down[2], up[2];
    char byte;
    pid_t child;

    /* The shared page makes the two migrate together. */
    memory(PAGE, MAP_SHARED);
    NEED(pipe(down) == 0 && pipe(up) == 0);
    if ((child = fork()) == 0) {
        long domain = syscall(SYS_landlock_create_ruleset, &rules, sizeof rules, 0);

        NEED(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0);
        NEED(domain < 0 || syscall(SYS_landlock_restrict_self, domain, 0) == 0);
        NEED(write(up[1], "", 1) == 1 && read(down[0], &byte, 1) == 1);
        show_access(getppid());
        _exit(0);
    }
    NEED(read(up[0], &byte, 1) == 1);
    station();
    NEED(write(down[1], "", 1) == 1);
    reap(child);
}

CASE(show_executable_memory)
{
    SHOW(outcome(prctl(GET_MDWE, 0L, 0L, 0L, 0L)));
    SHOW(outcome(mprotect(memory(PAGE, MAP_PRIVATE), PAGE, PROT_READ | PROT_EXEC)));
    SHOW(mmap(NULL, PAGE, READ_WRITE | PROT_EXEC, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0) == MAP_FAILED);
}

CASE(memory_deny_write_execute)
{
    pid_t child;

    SHOW(outcome(prctl(SET_MDWE, 1L, 0L, 0L, 0L)));
    EVERYWHERE {
        show_executable_memory();
        if ((child = fork()) == 0)
            _exit(execl("transparency", "transparency", "show_executable_memory", NULL));
        reap(child);
    }
}

static void run_generated_code(int protection, int stations)
{
    /* mov $42, %eax; ret */
    char *code = memcpy(memory(3 * PAGE, MAP_PRIVATE), "\xb8\x2a\0\0\0\xc3", 6);

    NEED(mprotect(code, 2 * PAGE, protection) == 0 && prctl(SET_MDWE, 1L, 0L, 0L, 0L) == 0);
    while (stations-- > 0) {
        station();
        SHOW(((int (*)(void))code)());
    }
}

CASE(generated_code_before_mdwe)
{
    run_generated_code(PROT_READ | PROT_EXEC, 3);
}

CASE(writable_code_before_mdwe)
{
    run_generated_code(READ_WRITE | PROT_EXEC, 1);
}

static char *map_new_file(const char *path)
{
    int file = open(path, O_RDWR | O_CREAT, 0600);
    char *start;

    NEED(ftruncate(file, PAGE) == 0 && (start = mmap(NULL, PAGE, PROT_READ, MAP_PRIVATE, file, 0)) != MAP_FAILED);
    close(file);
    return start;
}

CASE(mapped_file_becomes_executable)
{
    EVERYWHERE SHOW(outcome(mprotect(map_new_file("code"), PAGE, PROT_READ | PROT_EXEC)));
}

CASE(noexec_file_mapped_at_home)
{
    char *start = map_new_file("noexec/code");

    station();
    SHOW(outcome(mprotect(start, PAGE, PROT_READ | PROT_EXEC)));
}

CASE(noexec_file_mapped_away)
{
    station();
    SHOW(outcome(mprotect(map_new_file("noexec/code"), PAGE, PROT_READ | PROT_EXEC)));
}
