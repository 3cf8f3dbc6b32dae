/* What an actor of a generated program, a thread or a process, decides by chance and writes down. */
#pragma once
#include <stddef.h>
#include <stdint.h>

/* An actor's arena is writable memory, a page that can only be read, and then nothing. */
enum {
    ARENA_BYTES = 32 * 1024,
    PAGE = 4096,
    ACTORS_MAX = 64,
    RECORD = 300, /* the descriptor of the record: above all that a program uses */
};
#define ARENAS ((unsigned char *)0x100000000000ul)
#define ARENA_STRIDE (1ul << 20)

extern __thread unsigned char *arena;
extern unsigned seed;

/* Becomes this actor of the program: its chances depend on the seed and the number alone. */
void become(unsigned actor);
/* A number for the next actor; to be drawn by the one who makes it. */
unsigned next_actor(void);
/* Writes out what the actor has noted. A call that ends the process comes after this. */
void flush(void);

/* From 0 to one less than this. */
uint64_t chance(uint64_t below);
/* The same by a state of its own: where it depends on others how often something is drawn. */
uint64_t chance_of(uint64_t *state, uint64_t below);

/* One line of the record. */
void note(const char *format, ...) __attribute__((format(printf, 1, 2)));
/* The same for a call of a scene, with its result as raw() returns it. */
void note_result(const char *what, long result);

uint64_t hash(const void *bytes, size_t count);
/* The name of an error, or "ok". */
const char *error_name(long result);
/* A system call as the kernel sees it: an error is a negative number. */
long raw(long nr, long a, long b, long c, long d, long e, long f);
#define RAW6(nr, a, b, c, d, e, f, ...) raw(nr, (long)(a), (long)(b), (long)(c), (long)(d), (long)(e), (long)(f))
#define call(...) RAW6(__VA_ARGS__, 0, 0, 0, 0, 0, 0, 0)

/* True if the test has told to leave this out. */
int is_left_out(const char *what);
extern const char *left_out;

/* The program may be stopped at any moment: the kernel then ends a transfer that waits with the count so far. */
extern int is_moving;
