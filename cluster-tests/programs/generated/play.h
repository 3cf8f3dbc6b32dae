/* System calls with random arguments. */
#pragma once
#include "record.h"

/* Kernel output that differs from run to run. Only the fact and the location of the write are compared, not the contents. */
enum unsteady { STEADY, STAT, STATX, STATFS, SYSINFO, DENTS, DENTS64, SPAN, SPANS, WHOLE, PROCESS, ORDER };

struct call_kind {
    const char *name;
    long nr;
    int waits;
    const char *arguments;
    enum unsteady unsteady;
    int where; /* the argument that points to it */
};
extern const struct call_kind call_kinds[];
extern const unsigned call_kinds_count;

/* Bytes of the arena in use for the data that the arguments of one call point to. */
extern __thread size_t room_used;

/* Generates an argument from its letter and puts any data that it points to in the arena. `odd` requests an invalid one. */
long argument(char letter, int odd);
/* Generate a numeric argument and a descriptor of a given kind. */
long number(char letter);
long descriptor(char letter);

#define COUNT(array) (sizeof(array) / sizeof *(array))
#define ONE_OF(...) one_of((const long[]){__VA_ARGS__}, COUNT(((const long[]){__VA_ARGS__})))
static inline long one_of(const long *values, size_t count)
{
    return values[chance(count)];
}

/* The kind of the invalid argument, used to match exclusions. */
extern __thread const char *oddity;

/* Makes one call and records it. */
void play_call(void);

/* Sets up the initial state of every program: descriptors of all kinds, files and signal handlers. */
void open_world(void);
/* Number of signals handled so far, excluding the one that interrupts blocked calls. */
extern volatile int signals_taken;
