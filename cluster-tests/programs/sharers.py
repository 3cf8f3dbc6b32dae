"""A parent and two forked workers that evaluate expressions on request.

They share a counter if the argument is `shared`.
Each line of input is the number of a worker and an expression. The worker prints its value on one line.
"""

import ctypes
import mmap
import multiprocessing
import os
import subprocess
import sys
import zlib

libc = ctypes.CDLL(None, use_errno=True)
libc.sem_open.restype = libc.mmap.restype = ctypes.c_void_p
if sys.argv[1] == "shared":
    counter = multiprocessing.get_context("fork").Value("l", 0)
    constant = mmap.mmap(-1, 4096, prot=mmap.PROT_READ)
# Enough private memory for rounds of pre-copy.
ballast = os.urandom(8 << 20)
tables = []


def add():
    with counter.get_lock():
        counter.value += 1
        return counter.value


def start_child():
    """Forks, and returns a function that makes the child add and returns the counter."""
    (requests, to_child), (from_child, replies) = os.pipe(), os.pipe()
    if os.fork() == 0:
        os.close(to_child)
        while byte := os.read(requests, 1):
            add()
            os.write(replies, byte)
        os._exit(0)
    return lambda: os.write(to_child, b"x") and os.read(from_child, 1) and counter.value


def run_program():
    return subprocess.run(["true"], close_fds=False, check=False).returncode


def open_semaphore():
    return ctypes.c_void_p(libc.sem_open(b"/late", os.O_CREAT, 0o600, 0))


def map_table():
    with open("/dev/shm/table", "rb") as file:
        tables.append(mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ))
    return checksum()


def checksum():
    return zlib.crc32(tables[-1])


def map_code():
    return bool(libc.mmap(None, 4096, mmap.PROT_READ | mmap.PROT_EXEC, mmap.MAP_SHARED | mmap.MAP_ANONYMOUS, -1, 0))


def use_shared_signal_stack():
    stack = libc.mmap(None, 1 << 16, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED | mmap.MAP_ANONYMOUS, -1, 0)
    return libc.sigaltstack((ctypes.c_ulong * 3)(stack, 0, 1 << 16), None)


def start_worker(others):
    requests, to_worker = os.pipe()
    if os.fork() == 0:
        for descriptor in [*others, to_worker]:
            os.close(descriptor)
        for expression in os.fdopen(requests):
            print(eval(expression, globals()), flush=True)
        os._exit(0)
    return to_worker


workers = []
for _ in range(2):
    workers.append(start_worker(workers))
for line in sys.stdin:
    number, expression = line.split(" ", 1)
    os.write(workers[int(number)], expression.encode())
for worker in workers:
    os.close(worker)
sys.exit(any(os.wait()[1] for _ in workers))
