/* Random numbers and the record of an actor, which is a thread or process of a generated program. */
#pragma once
#include <stddef.h>
#include <stdint.h>

/* An actor's arena consists of writable memory, a read-only page, and then an inaccessible range. */
enum {
    ARENA_BYTES = 32 * 1024,
    PAGE = 4096,
    ACTORS_MAX = 64,
    RECORD = 300, /* the descriptor of the record, higher than any that a program uses */
};
#define ARENAS ((unsigned char *)0x100000000000ul)
#define ARENA_STRIDE (1ul << 20)

extern __thread unsigned char *arena;
extern unsigned seed;

/* Makes the caller this actor. Its random numbers depend only on the seed and the actor number. */
void become(unsigned actor);
/* Allocates a number for a new actor. The actor that creates it must call this. */
unsigned next_actor(void);
/* Flushes the actor's record. Must precede any call that terminates the process. */
void flush(void);

/* Returns a random number from 0 to below - 1. */
uint64_t chance(uint64_t below);
/* Like chance(), with separate state, for cases where the number of draws depends on other actors. */
uint64_t chance_of(uint64_t *state, uint64_t below);

/* Adds a line to the record. */
void note(const char *format, ...) __attribute__((format(printf, 1, 2)));
/* Records a call made by a scene, with its result in the form that raw() returns. */
void note_result(const char *what, long result);

uint64_t hash(const void *bytes, size_t count);
/* The name of an error, or "ok". */
const char *error_name(long result);
/* Makes a raw system call. Returns a negative errno on failure. */
long raw(long nr, long a, long b, long c, long d, long e, long f);
#define RAW6(nr, a, b, c, d, e, f, ...) raw(nr, (long)(a), (long)(b), (long)(c), (long)(d), (long)(e), (long)(f))
#define call(...) RAW6(__VA_ARGS__, 0, 0, 0, 0, 0, 0, 0)

/* Returns true if the test has excluded this feature. */
int is_left_out(const char *what);
extern const char *left_out;
