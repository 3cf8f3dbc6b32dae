"""Gives two threads different settings, writes settings.pid, waits for the file `stop`, and prints the settings."""

import ctypes
import mmap
import os
import resource
import struct
import threading
import time
from pathlib import Path

LIBC = ctypes.CDLL(None, use_errno=True)
LIBC.syscall.restype = ctypes.c_long
MMAP, PERSONALITY, MLOCKALL, PRCTL, MBIND, SET_MEMPOLICY, GET_MEMPOLICY = 9, 135, 151, 157, 237, 238, 239
IOPRIO_SET, IOPRIO_GET, SCHED_SETATTR, SCHED_GETATTR = 251, 252, 314, 315
RLIMIT_LOCKS, MAP_DROPPABLE, MCL_FUTURE = 10, 8, 2
FIRST_NODE = struct.pack("Q", 1)


def call(*args: object) -> int:
    """Makes a system call. One that this kernel lacks fails in the native run too."""
    padded = [*args, 0, 0, 0, 0, 0, 0][:7]
    return LIBC.syscall(*(ctypes.c_long(arg) if isinstance(arg, int) else arg for arg in padded))


def written(query) -> str:
    buffer = ctypes.create_string_buffer(56)
    query(buffer)
    return buffer.raw.rstrip(b"\0").hex()


def flags_of(address: int) -> list[str]:
    lines = Path("/proc/self/smaps").read_text().partition(f"\n{address:x}-")[2].splitlines()
    return next((line.split() for line in lines if line.startswith("VmFlags")), [])


def new_page(kind: int) -> int:
    return call(MMAP, 0, 4096, mmap.PROT_READ | mmap.PROT_WRITE, kind | mmap.MAP_ANONYMOUS, -1)


def tune_thread(number: int) -> None:
    policy = [os.SCHED_BATCH, os.SCHED_OTHER][number]
    assert call(SCHED_SETATTR, 0, struct.pack("IIQiIQQQ", 48, policy, number, 3, 0, 5_000_000, 0, 0)) == 0
    assert call(IOPRIO_SET, 1, 0, [2 << 13 | 6, 3 << 13][number]) == 0
    os.sched_setaffinity(0, [CPUS[-number]])
    call(SET_MEMPOLICY, 3 - number, FIRST_NODE, 64)
    call(PERSONALITY, [0x40000, 0][number])
    # Timer slack, the policy for machine checks, keeping capabilities, and a speculation control.
    for args in [(29, 1_000_000 + number), (33, 1, number), (8, number), (53, number, 4)]:
        call(PRCTL, *args)


def print_thread() -> None:
    print("scheduling", written(lambda buffer: call(SCHED_GETATTR, 0, buffer, 56)), os.sched_getaffinity(0))
    print("I/O priority", call(IOPRIO_GET, 1, 0), "personality", call(PERSONALITY, 0xFFFFFFFF))
    print("NUMA mode", written(lambda buffer: call(GET_MEMPOLICY, buffer)))
    print("NUMA nodes", written(lambda buffer: call(GET_MEMPOLICY, 0, buffer, 448)))
    print("prctl", [call(PRCTL, *args) for args in [(30,), (34,), (7,), (52, 0), (52, 1), (3,), (68,)]])
    print("groups", os.getresgid(), os.getgroups())


def second_thread() -> None:
    tune_thread(1)
    is_tuned.set()
    may_print.wait()
    print_thread()


CPUS = sorted(os.sched_getaffinity(0))
if __name__ == "__main__":
    is_tuned, may_print = threading.Event(), threading.Event()
    thread = threading.Thread(target=second_thread)
    thread.start()
    is_tuned.wait()
    tune_thread(0)
    if os.geteuid() == 0:
        os.setgroups([7, 8])
        os.setgid(9)
        call(PRCTL, 4, 1)
    Path("/proc/self/oom_score_adj").write_text("900")
    Path("/proc/self/coredump_filter").write_text("0x13")
    resource.setrlimit(RLIMIT_LOCKS, (100, resource.getrlimit(RLIMIT_LOCKS)[1]))
    droppable, bound = new_page(MAP_DROPPABLE), new_page(mmap.MAP_PRIVATE)
    call(MBIND, bound, 4096, 1, FIRST_NODE, 64)
    call(PRCTL, 67, 1)
    call(MLOCKALL, MCL_FUTURE)

    Path("settings.pid").write_text(f"{os.getpid()}\n")
    while not os.path.exists("stop"):
        time.sleep(0.01)

    print_thread()
    may_print.set()
    thread.join()
    print([Path("/proc/self", name).read_text() for name in ("oom_score_adj", "coredump_filter")])
    print("ulimit -x", resource.getrlimit(RLIMIT_LOCKS), "droppable", "dp" in flags_of(droppable))
    print("NUMA mode of a range", written(lambda buffer: call(GET_MEMPOLICY, buffer, 0, 0, bound, 2)))
    # MADV_COLD fails for locked memory.
    print("new memory is locked", call(28, new_page(mmap.MAP_PRIVATE), 4096, 20) != 0)
