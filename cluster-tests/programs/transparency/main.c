/* usage: transparency CASE */
#include "case.h"

extern const struct test_case __start_cases[], __stop_cases[];

void need(int condition, const char *text)
{
    if (!condition) {
        printf("wrong: %s (%s)\n", text, strerror(errno));
        _exit(1);
    }
}

void station(void)
{
    char byte;

    puts("station");
    NEED(read(0, &byte, 1) == 1);
}

char *memory(size_t bytes, int flags)
{
    char *start = mmap(NULL, bytes, READ_WRITE, flags | MAP_ANONYMOUS, -1, 0);

    NEED(start != MAP_FAILED);
    return start;
}

void reap(pid_t child)
{
    int status;

    NEED(waitpid(child, &status, 0) == child && status == 0);
}

const char *content(const char *path)
{
    static char text[MIB];
    int file = open(path, O_RDONLY);
    ssize_t length = 0, count;

    NEED(file >= 0);
    while ((count = read(file, text + length, 1024)) > 0)
        length += count;
    text[length] = 0;
    close(file);
    return text;
}

int main(int argc, char **argv)
{
    setvbuf(stdout, NULL, _IOLBF, 0);
    NEED(chdir("/tmp") == 0);
    restrict_self();
    for (const struct test_case *one = __start_cases; argc == 2 && one < __stop_cases; one++) {
        if (strcmp(one->name, argv[1]) == 0) {
            one->play();
            return 0;
        }
    }
    return 2;
}
