"""Polls an empty pipe many times, and checks that the first poll after a known write finds it."""

import ctypes
import os
import select
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path

POLLS = 3000

usleep = ctypes.CDLL(None).usleep

data_read, data_write = os.pipe()
request_read, request_write = os.pipe()
reply_read, reply_write = os.pipe()


def wait_for_file(name: str) -> None:
    while not os.path.exists(name):
        # The test waits for the count of forwarded calls to rise.
        os.getppid()
        time.sleep(0.05)


def write_here() -> None:
    os.write(data_write, b"x")


def write_at_home() -> None:
    os.write(request_write, b"x")
    os.read(reply_read, 1)


def check(poll: Callable[[int], object]) -> None:
    for write in (write_here, write_at_home):
        assert not any(poll(0) for _ in range(POLLS))
        write()
        assert poll(0), f"missed {write.__name__}"
        os.read(data_read, 1)

    # The polling thread makes no other call, and learns of the write through memory.
    may_write, has_written = threading.Event(), threading.Event()

    def write_in_thread() -> None:
        may_write.wait()
        write_at_home()
        has_written.set()

    threading.Thread(target=write_in_thread).start()
    assert not any(poll(0) for _ in range(POLLS))
    may_write.set()
    while not has_written.is_set():
        poll(0)
    assert poll(0), "missed the write of another thread"
    os.read(data_read, 1)


def sleep_fully(microseconds: int) -> None:
    end_ns = time.monotonic_ns() + 1000 * microseconds
    assert usleep(microseconds) == 0 and time.monotonic_ns() >= end_ns


def check_interrupted_sleep() -> None:
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.setitimer(signal.ITIMER_REAL, 0.1, 0.1)
    while usleep(900) == 0:
        pass
    signal.setitimer(signal.ITIMER_REAL, 0)


if os.fork() == 0:
    os.close(request_write)
    while os.read(request_read, 1):
        write_here()
        os.write(reply_write, b"x")
    os._exit(0)

Path("poller.pid").write_text(f"{os.getpid()}\n")
wait_for_file("go")
plain, epoll = select.poll(), select.epoll()
plain.register(data_read, select.POLLIN)
epoll.register(data_read, select.EPOLLIN)
check(plain.poll)
check(epoll.poll)
check_interrupted_sleep()
for _ in range(POLLS):
    sleep_fully(10)
    assert not plain.poll(0)
Path("polls").write_text(f"{POLLS}\n")
wait_for_file("counted")

# The test migrates this loop, and ends it by closing stdin.
plain.register(0, select.POLLIN)
while not plain.poll(0):
    sleep_fully(700)
