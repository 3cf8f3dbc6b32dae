/* Scenes: sequences of related calls in which several threads, processes or signals interact. */
#pragma once
#include "record.h"

#include <errno.h>
#include <sys/types.h>

/* Runs one scene. */
void play_scene(void);

/* Converts the result of a library function to the form that raw() returns. */
#define ERR(result) err((long)(result))
static inline long err(long result)
{
    return result == -1 ? -errno : result;
}

/* Start a process or a thread as a new actor. */
pid_t start_process(int (*play)(void *), void *with);
struct thread *start_thread(int (*play)(void *), void *with);
/* Waits for the process to exit and records its status. */
void end_process(pid_t process);
void end_thread(struct thread *thread);

/* Installs the initial signal handlers of every program. */
void handle_signals(void);

/* Runs a pool of workers. If there is a resident worker, the pool uses its shared page and includes it. */
void play_pool(void);
void start_resident_worker(void), end_resident_worker(void);

void children(void), programs(void), stops(void), orphans(void);
void deliveries(void), mixed_deliveries(void), interruptions(void), restarts(void), faults(void), taken_signals(void);
void transfers(void), messages(void), passed_descriptors(void);
void boards(void);
void locks(void), handovers(void), cells(void), names(void);
void mappings(void), file_mappings(void), untouched(void), breaks(void);
void polls(void), watches(void), timers(void), sleeps(void);
void file_locks(void), appends(void), positions(void);
