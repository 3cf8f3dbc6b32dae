/* Small programs that each show one way in which a moved program could differ from a native one. */
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

struct test_case {
    const char *name;
    void (*play)(void);
};

/* Defines a test case. The linker collects all cases in one section. */
#define CASE(name)                                                                                                     \
    static void name(void);                                                                                            \
    static const struct test_case case_##name __attribute__((used, section("cases"), aligned(16))) = {#name, name};    \
    static void name(void)

/* Exits with status 1 unless the condition holds. */
#define NEED(condition) need(!!(condition), #condition)

/* Prints a value, which must be the same as in a native run. */
#define SHOW(value) printf("%s = %ld\n", #value, (long)(value))

/* Runs the following statement at a guest, at another guest, and back at home. */
#define EVERYWHERE for (int stop = 0; stop < 3 && (station(), 1); stop++)

enum { PAGE = 4096, MIB = 1 << 20, READ_WRITE = PROT_READ | PROT_WRITE };

/* Options of prctl(2) since Linux 6.3. */
enum { SET_MDWE = 65, GET_MDWE = 66 };

void need(int condition, const char *text);

/* Applies the restrictions that the test has selected. */
void restrict_self(void);

/* A pause point: waits while the test migrates the program to its next location. */
void station(void);

/* The result of a call, or its negative errno. */
static inline long outcome(long result)
{
    return result < 0 ? -errno : result;
}

/* Returns the size for the default tier of the tests, or for the higher ones. */
static inline long by_tier(long usual, long full)
{
    return getenv("HOMING_FULL") ? full : usual;
}

/* Maps anonymous memory. */
char *memory(size_t bytes, int flags);

/* Waits for a child, which must exit with status 0. */
void reap(pid_t child);

/* Returns the contents of a file, valid until the next call. */
const char *content(const char *path);
