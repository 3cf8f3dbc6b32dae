/* The restrictions under which a test can run any case. It selects one by creating the file /tmp/under_NAME. */
#include "case.h"

#include <linux/landlock.h>
#include <sys/prctl.h>

#define IS_UNDER(name) (access("/tmp/under_" name, F_OK) == 0)

static void enter_landlock_domain(void)
{
    static const char *const writable[] = {"/tmp", "/dev", "/proc"};
    struct landlock_ruleset_attr rules = {.handled_access_fs = LANDLOCK_ACCESS_FS_WRITE_FILE};
    int domain = syscall(SYS_landlock_create_ruleset, &rules, sizeof rules, 0);

    for (size_t i = 0; i < sizeof writable / sizeof *writable; i++) {
        struct landlock_path_beneath_attr rule = {rules.handled_access_fs, open(writable[i], O_PATH)};

        NEED(syscall(SYS_landlock_add_rule, domain, LANDLOCK_RULE_PATH_BENEATH, &rule, 0) == 0);
        close(rule.parent_fd);
    }
    NEED(prctl(PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0 && syscall(SYS_landlock_restrict_self, domain, 0) == 0);
    close(domain);
}

void restrict_self(void)
{
    /* Root runs only the servers that some cases use. */
    if (getuid() == 0)
        return;
    if (IS_UNDER("undumpable"))
        NEED(prctl(PR_SET_DUMPABLE, 0) == 0);
    /* A new program inherits the others. */
    if (getenv("IS_RESTRICTED"))
        return;
    NEED(putenv("IS_RESTRICTED=1") == 0);
    if (IS_UNDER("landlock"))
        enter_landlock_domain();
    if (IS_UNDER("mdwe"))
        NEED(prctl(SET_MDWE, 1L, 0L, 0L, 0L) == 0);
}

CASE(check_restrictions)
{
    int file = open("code", O_RDWR | O_CREAT, 0600);

    NEED((prctl(PR_GET_DUMPABLE) != 1) == (IS_UNDER("undumpable") || IS_UNDER("mode711")));
    NEED((open("/proc/self/exe", O_RDONLY) < 0) == IS_UNDER("mode711"));
    NEED((open(getenv("HOME"), O_WRONLY | O_TMPFILE, 0600) < 0) == IS_UNDER("landlock"));
    NEED((mprotect(memory(PAGE, MAP_PRIVATE), PAGE, PROT_READ | PROT_EXEC) < 0) == IS_UNDER("mdwe"));
    NEED(ftruncate(file, PAGE) == 0);
    NEED((mmap(NULL, PAGE, PROT_READ | PROT_EXEC, MAP_PRIVATE, file, 0) == MAP_FAILED) == IS_UNDER("noexec"));
}

CASE(restrictions_hold)
{
    pid_t child;

    EVERYWHERE {
        check_restrictions();
        if ((child = fork()) == 0)
            _exit(execl("transparency", "transparency", "check_restrictions", NULL));
        reap(child);
    }
}
