/* Memory shared between processes, created in every possible way. */
#define _GNU_SOURCE
#include "scenes.h"

#include <fcntl.h>
#include <limits.h>
#include <linux/futex.h>
#include <stdio.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

enum { PROCESSES_MAX = 3, SHARED_PAGES = 16 };

static struct {
    uint32_t turn;
    int players, rounds;
    unsigned char bytes[];
} *board;

static long size(void)
{
    return SHARED_PAGES * PAGE - (long)sizeof *board;
}

/* Waits for its turn, and writes where the others have written before. */
static int take_turns(void *number)
{
    uint32_t me = (uint32_t)(long)number;

    for (int round = 0; round < board->rounds; round++) {
        uint32_t turn;

        while ((turn = __atomic_load_n(&board->turn, __ATOMIC_SEQ_CST)) % (uint32_t)board->players != me)
            call(SYS_futex, &board->turn, FUTEX_WAIT, turn, NULL);
        for (long at = turn * 97; at < size(); at += 1009)
            board->bytes[at] = (unsigned char)(board->bytes[at] * 3 + me + 1);
        __atomic_add_fetch(&board->turn, 1, __ATOMIC_SEQ_CST);
        call(SYS_futex, &board->turn, FUTEX_WAKE, INT_MAX);
    }
    return (int)me;
}

/* Creates shared memory: anonymous, backed by a file that never had a name, or backed by an unlinked file. */
static void *share(int way, int *file)
{
    char name[64];

    *file = -1;
    if (way == 1)
        *file = memfd_create("board", MFD_CLOEXEC);
    if (way == 2) {
        snprintf(name, sizeof name, "/homing-board-%d", getpid());
        *file = shm_open(name, O_RDWR | O_CREAT | O_EXCL, 0600);
        shm_unlink(name);
    }
    if (*file >= 0 && ftruncate(*file, SHARED_PAGES * PAGE) != 0)
        return MAP_FAILED;
    return mmap(NULL, SHARED_PAGES * PAGE, PROT_READ | PROT_WRITE, MAP_SHARED | (*file < 0 ? MAP_ANONYMOUS : 0), *file,
                0);
}

void boards(void)
{
    pid_t others[PROCESSES_MAX];
    int file, way = (int)chance(3), count = 1 + (int)chance(PROCESSES_MAX);
    unsigned char *again = MAP_FAILED;

    board = share(way, &file);
    if (board == MAP_FAILED)
        return note("no memory to share, way %d", way);
    board->players = count + 1;
    board->rounds = 1 + (int)chance(30);
    for (long i = 0; i < count; i++)
        others[i] = start_process(take_turns, (void *)(i + 1));
    if (file >= 0)
        again = mmap(NULL, PAGE, PROT_READ, MAP_SHARED, file, 3 * PAGE);
    take_turns((void *)0);
    for (int i = 0; i < count; i++)
        end_process(others[i]);
    note("way %d, turns %u, %016lx", way, board->turn, hash(board->bytes, (size_t)size()));
    if (again != MAP_FAILED) {
        note("again %016lx", hash(again, PAGE));
        munmap(again, PAGE);
    }
    note_result("munmap", ERR(munmap(board, SHARED_PAGES * PAGE)));
    if (file >= 0)
        close(file);
}
