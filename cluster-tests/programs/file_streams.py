"""Long series of reads and writes, for the tests of read-ahead and write-behind.

Each mode prints a line when it is ready, and starts when it reads one.

`copy SEED` copies a file in random steps and checks the copy, again and again until its input ends.
`scan` reads a file that it has opened beforehand, again and again until its input ends.
`share` reads a file through one open file description in two processes.
`mapped` writes to files that it has mapped privately, and checks the pages that it then touches for the first time.
`announce ROUNDS` checks that a write is visible as soon as the writer has announced it.
`end HOW PATH` writes lines and then dies, or writes until a signal or an error ends it.
"""

import ctypes
import fcntl
import mmap
import os
import random
import select
import signal
import socket
import sys
import tempfile
import threading
import time

LINE = b"0123456789\n"


def wait_for_start(line="ready"):
    print(line, flush=True)
    sys.stdin.readline()


def create(path, content):
    with open(path, "wb") as file:
        file.write(content)
    # A file whose access time is due is not promised.
    os.utime(path, (4e9, 0))


def copy_once(rng, source, content):
    # Two descriptors append to one file, so their writes must keep their order.
    first = os.open("copy", os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_APPEND)
    second = os.open("copy", os.O_WRONLY | os.O_APPEND)
    offset, expected, target = os.lseek(source, 0, os.SEEK_SET), bytearray(), first
    while offset < len(content):
        choice = rng.randrange(400)
        if choice == 0:
            offset = os.lseek(source, -min(offset, rng.randrange(200_000)), os.SEEK_CUR)
        elif choice == 1:
            assert os.fstat(first).st_size == len(expected)
        elif choice == 2:
            content[offset : offset + 10] = rng.randbytes(10)[: len(content) - offset]
            create("source", content)
        elif choice == 3:
            with open(f"/proc/self/fdinfo/{source}") as info:
                assert int(info.readline().split()[1]) == offset
        elif choice < 20:
            target = first + second - target
        count = 300_000 if choice == 399 else rng.choice([1, 100, 4096, 8192, 40_000])
        data = os.read(source, count)
        assert data == content[offset : offset + count], f"wrong bytes at {offset}"
        offset += len(data)
        # A larger write with O_APPEND would bring the process home.
        expected += data[: os.write(target, data[:200_000])]
    for fd in (first, second):
        os.close(fd)
    with open("copy", "rb", buffering=0) as file:
        assert b"".join(iter(lambda: file.read(65_536), b"")) == expected


def copy(seed):
    rng = random.Random(seed)
    content = bytearray(rng.randbytes(3_000_000))
    create("source", content)
    source = os.open("source", os.O_RDONLY)
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.setitimer(signal.ITIMER_REAL, 0.03, 0.03)
    wait_for_start()
    while not select.select([0], [], [], 0)[0]:
        copy_once(rng, source, content)
        print("copied", flush=True)
    signal.setitimer(signal.ITIMER_REAL, 0)


def scan():
    content = random.randbytes(300_000)
    create("source", content)
    source = os.open("source", os.O_RDONLY)
    wait_for_start()
    while not select.select([0], [], [], 0)[0]:
        os.lseek(source, 0, os.SEEK_SET)
        assert b"".join(iter(lambda: os.read(source, 100), b"")) == content


def share():
    numbers = range(6000)
    create("source", b"".join(number.to_bytes(64, "little") for number in numbers))
    source, (started, start), (results, report) = os.open("source", os.O_RDONLY), os.pipe(), os.pipe()

    def read_records(pause):
        records = []
        while record := os.read(source, 64):
            records.append(int.from_bytes(record, "little"))
            pause()
        return records

    if not (child := os.fork()):
        os.read(started, 1)
        os.write(report, " ".join(map(str, read_records(lambda: time.sleep(0.001)))).encode() + b"\n")
        os._exit(0)
    wait_for_start()
    os.write(start, b".")
    records = read_records(lambda: None) + list(map(int, os.fdopen(results).readline().split()))
    os.waitpid(child, 0)
    assert sorted(records) == list(numbers), "a record was read twice or not at all"


def write_lines(fd, count):
    for _ in range(count):
        os.write(fd, LINE)


def mapped():
    wait_for_start()
    for _ in range(50):
        with open("mapped", "w+b", buffering=0) as file:
            file.truncate(LINES_PER_ROUND * len(LINE))
            with mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE, mmap.PROT_READ) as memory:
                write_lines(file.fileno(), LINES_PER_ROUND)
                assert memory[:] == LINE * LINES_PER_ROUND
    wait_for_start("checked")


def serve_writes(requests, pipe, connection, reader):
    """Writes lines on request, and announces that in the requested way."""
    log, lock = os.open("log", os.O_WRONLY | os.O_APPEND), os.open("lock", os.O_WRONLY)
    for line in requests:
        way = line.strip()
        if way == "lock":
            fcntl.flock(lock, fcntl.LOCK_EX)
            os.write(pipe, b".")
        if way == "exit" and (child := os.fork()):
            os.waitpid(child, 0)
            assert os.fstat(log).st_size % (LINES_PER_ROUND * len(LINE)) == 0
            os.write(pipe, b".")
            continue
        if way in ("thread", "memory"):
            write_and_tell_relative(log, way)
        else:
            write_lines(log, LINES_PER_ROUND)
        if way == "exit":
            os._exit(0)
        elif way == "socket":
            connection.send(b".")
        elif way == "signal":
            os.kill(reader, signal.SIGUSR1)
        elif way == "lock":
            fcntl.flock(lock, fcntl.LOCK_UN)
        else:
            os.write(pipe, b".")


def write_and_tell_relative(log, way):
    """Announces the lines to a thread or child on the same guest, without a call."""
    flag = mmap.mmap(-1, 1) if way == "memory" else bytearray(1)
    size, results = os.fstat(log).st_size + LINES_PER_ROUND * len(LINE), []

    def check():
        while not flag[0]:
            os.sched_yield()
        results.append(os.fstat(log).st_size == size)

    if way == "thread":
        (thread := threading.Thread(target=check)).start()
    elif not (child := os.fork()):
        check()
        os._exit(results != [True])
    write_lines(log, LINES_PER_ROUND)
    flag[0] = 1
    if way == "thread":
        thread.join()
        assert results == [True]
    else:
        assert os.waitpid(child, 0)[1] == 0


LINES_PER_ROUND = 30


def announce(rounds):
    (requests_in, requests), (pipe, pipe_out), (connection, peer) = os.pipe(), os.pipe(), socket.socketpair()
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    log, lock = (os.open(name, os.O_RDONLY | os.O_CREAT, 0o600) for name in ("log", "lock"))
    if not (writer := os.fork()):
        os.close(requests)
        serve_writes(os.fdopen(requests_in), pipe_out, peer, os.getppid())
        os._exit(0)
    for fd in [requests_in, pipe_out, peer.detach()]:
        os.close(fd)
    wait_for_start(writer)
    ways = [way for way in ["pipe", "socket", "signal", "lock"] for _ in range(rounds)]
    ways += [way for way in ["exit", "thread", "memory"] for _ in range(rounds // 10)]
    for count, way in enumerate(ways, 1):
        os.write(requests, f"{way}\n".encode())
        if way == "socket":
            connection.recv(1)
        elif way == "signal":
            signal.sigwait([signal.SIGUSR1])
        else:
            assert os.read(pipe, 1), "the writer has failed"
        if way == "lock":
            fcntl.flock(lock, fcntl.LOCK_EX)
        assert os.fstat(log).st_size == count * LINES_PER_ROUND * len(LINE), f"lines are missing after the {way}"
        if way == "lock":
            fcntl.flock(lock, fcntl.LOCK_UN)
    wait_for_start("no missing line")
    os.close(requests)
    os.waitpid(writer, 0)


def end(how, path):
    log = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644)
    signal.signal(signal.SIGUSR1, lambda *_: sys.exit(3))
    signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR2])
    os.kill(os.getpid(), signal.SIGUSR2)
    wait_for_start()
    write_lines(log, 2000)
    if how == "fault":
        ctypes.string_at(0)
    elif how == "unblock":
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGUSR2])
    elif how == "exit":
        os._exit(4)
    elif how == "exec":
        os.execvp("false", ["false"])
    while True:
        write_lines(log, 1000)


if sys.argv[1] == "end":
    end(*sys.argv[2:])
with tempfile.TemporaryDirectory() as directory:
    os.chdir(directory)
    mains = {"copy": copy, "scan": scan, "share": share, "mapped": mapped, "announce": announce}
    mains[sys.argv[1]](*map(int, sys.argv[2:]))
