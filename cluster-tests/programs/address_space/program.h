/* One thread of a generated program: its random numbers, its log and the classes of operations that it uses. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/* Anonymous mmap, munmap, loads and stores belong to no class: every program has them. */
enum class {
    PROTECT, DENIED_PROTECT, REMAP, ADVISE, FORK_ADVICE, GUARDS, PRIVATE_FILES, SHARED_FILES, FILE_WRITES, FILE_REMAP,
    SHARED_MEMORY, MEMFD, POINTERS, BAD_POINTERS, PARTIAL_BUFFERS, MAPS, FORK, THREADS, CLASSES
};

bool uses(enum class class);

/* A number from 0 to limit - 1. */
size_t below(size_t limit);
static inline bool one_in(size_t count) { return below(count) == 0; }
void randomize(unsigned char *bytes, size_t length);

/* Adds a line to the log. */
__attribute__((format(printf, 1, 2))) void note(const char *format, ...);
/* Logs a call with its result, which is an error if it is -1. Returns whether the call succeeded. */
__attribute__((format(printf, 2, 3))) bool note_call(long result, const char *format, ...);
/* Logs a difference from the model and ends the thread's part of the program. */
__attribute__((format(printf, 1, 2), noreturn)) void wrong(const char *format, ...);
/* Like wrong(), for the failure of a call that the program depends on. */
long must(long result, const char *call);

/* The operations. Each may do nothing if it finds nothing to work on. */
void map_anonymous(void), map_private_file(void), map_shared_file(void), map_shared_memory(void), map_memfd(void);
void unmap(void), protect(void), remap(void), advise(void), advise_on_fork(void), guard(void);
void load(void), store(void), check_in_child(void), check_maps(void);
void write_file(void), resize_file(void), close_writer(void), check_file(void);
void pass_pointer(void), pass_bad_pointer(void), pass_partial_buffer(void);
