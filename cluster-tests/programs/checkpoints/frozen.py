"""frozen.py NAME KIND...: creates state, writes NAME.pid, waits for the file `stop`, and checks that all is as it was."""

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import pathlib
import resource
import select
import signal
import socket
import struct
import sys
import threading
import time
import zlib
from collections.abc import Callable, Iterator

LIBC = ctypes.CDLL(None, use_errno=True)
MIB = 1 << 20
ONLY_SIGUSR2 = struct.pack("Q120x", 1 << signal.SIGUSR2 - 1)
Check = Iterator[None]


def filled(memory: mmap.mmap) -> int:
    block = os.urandom(MIB)
    for index in range(len(memory) // MIB):
        memory.write(struct.pack("Q", index) + block[8:])
    return zlib.crc32(memory)


def memory_with(flags: int, size: int) -> Check:
    memory = mmap.mmap(-1, size, flags)
    digest = filled(memory)
    yield
    assert zlib.crc32(memory) == digest


def private() -> Check:
    return memory_with(mmap.MAP_PRIVATE, int(os.environ.get("MIB", "32")) * MIB)


def shared() -> Check:
    return memory_with(mmap.MAP_SHARED, 24 * MIB)


def truncated() -> Check:
    """Has written to a private mapping of a file, which the test truncates."""
    with open(f"{name}.mapped", "w+b") as file:
        file.truncate(MIB)
        memory = mmap.mmap(file.fileno(), 0, mmap.MAP_PRIVATE)
    filled(memory)
    yield


def threads() -> Check:
    done = threading.Event()
    digests = set()
    data = os.urandom(MIB)

    def compute() -> None:
        while not done.wait(0.001):
            digests.add(zlib.crc32(data))

    workers = [threading.Thread(target=compute) for _ in range(3)]
    for worker in workers:
        worker.start()
    yield
    done.set()
    for worker in workers:
        worker.join()
    assert digests <= {zlib.crc32(data)}


def locked() -> Check:
    with open(f"{name}.lock", "w") as file:
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield


def low_water() -> Check:
    """Waits for ten bytes of a TCP connection, of which five have arrived."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        sender = socket.create_connection(listener.getsockname())
        receiver, _ = listener.accept()
    receiver.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, 10)
    reader = threading.Thread(target=receiver.recv, args=(10,))
    reader.start()
    sender.send(b"12345")
    yield
    sender.send(b"67890")
    reader.join()


def listening() -> Check:
    with socket.create_server(("127.0.0.1", 4713)):
        yield


def unsaved() -> Check:
    """Has a datagram that no checkpoint can hold."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as own:
        own.bind(("127.0.0.1", 0))
        own.sendto(b"queued", own.getsockname())
        yield
        assert own.recv(9) == b"queued"


def seccomp() -> Check:
    """Installs a filter that kills it for madvise(2) and getitimer(2)."""
    rules = [(0x20, 0, 0, 0), (0x15, 2, 0, 28), (0x15, 1, 0, 36), (6, 0, 0, 0x7FFF0000), (6, 0, 0, 0x80000000)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *rule) for rule in rules))
    assert LIBC.prctl(38, 1, 0, 0, 0) == 0
    assert LIBC.prctl(22, 2, struct.pack("HP", len(rules), ctypes.addressof(code)), 0, 0) == 0
    yield


def long_write() -> Check:
    """Has a child whose write to a pipe has moved a part of its bytes."""
    reader, writer = os.pipe()
    if os.fork() == 0:
        os.write(writer, bytes(MIB))
        os._exit(0)
    os.close(writer)
    select.select([reader], [], [])
    yield
    with open(reader, "rb") as pipe:
        assert len(pipe.read()) == MIB


def full() -> Check:
    """Can map no further page."""
    signal.alarm(1000)
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (1 << 16, 1 << 16))
    assert LIBC.mlockall(2) == 0
    pages = []
    with contextlib.suppress(OSError):
        while True:
            pages.append(mmap.mmap(-1, 1, mmap.MAP_PRIVATE))
    yield
    assert signal.alarm(0) > 0


def unlinked() -> Check:
    """Has a deleted file in memory as descriptor 9, which others can open through /proc."""
    os.dup2(os.memfd_create("data"), 9)
    os.write(9, b"x" * MIB)
    yield


def stopped() -> Check:
    child = os.fork()
    if child == 0:
        signal.raise_signal(signal.SIGSTOP)
        os._exit(7)
    os.waitpid(child, os.WUNTRACED)
    yield
    assert os.waitpid(child, os.WNOHANG | os.WCONTINUED) == (0, 0)
    os.kill(child, signal.SIGCONT)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7


def with_blocked_signal(number: int, call: Callable[[], object]) -> threading.Thread:
    """Starts a thread that waits in a call whose mask blocks SIGUSR2, and sends it that signal."""
    signal.signal(signal.SIGUSR2, lambda *_: None)
    waiter = threading.Thread(target=call)
    waiter.start()
    while not pathlib.Path(f"/proc/self/task/{waiter.native_id}/syscall").read_text().startswith(f"{number} "):
        time.sleep(0.01)
    signal.pthread_kill(waiter.ident or 0, signal.SIGUSR2)
    return waiter


def masked() -> Check:
    """Has threads in ppoll and epoll_pwait, which no signal may end."""
    (reader, writer), poller, results = os.pipe(), select.epoll(), []
    poller.register(reader, select.EPOLLIN)
    polled, events = (ctypes.create_string_buffer(struct.pack("ihh4x", reader, select.POLLIN, 0)) for _ in range(2))
    waiters = [
        with_blocked_signal(271, lambda: results.append(LIBC.ppoll(polled, 1, None, ONLY_SIGUSR2))),
        with_blocked_signal(281, lambda: results.append(LIBC.epoll_pwait(poller.fileno(), events, 1, -1, ONLY_SIGUSR2))),
    ]
    yield
    os.write(writer, b".")
    for waiter in waiters:
        waiter.join()
    assert results == [1, 1], results


def awaiting() -> Check:
    """Has a thread in sigsuspend, which only the test's SIGUSR1 ends."""
    signal.signal(signal.SIGUSR1, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
    waiter = with_blocked_signal(130, lambda: LIBC.sigsuspend(ONLY_SIGUSR2))
    yield
    waiter.join()


def robust() -> Check:
    """Has a child that holds a robust mutex in shared memory, and that the test kills."""
    memory, attributes, (reader, writer) = mmap.mmap(-1, 4096), ctypes.create_string_buffer(8), os.pipe()
    mutex = ctypes.byref(ctypes.c_char.from_buffer(memory))
    assert LIBC.pthread_mutexattr_setpshared(attributes, 1) == LIBC.pthread_mutexattr_setrobust(attributes, 1) == 0
    assert LIBC.pthread_mutex_init(mutex, attributes) == 0
    child = os.fork()
    if child == 0:
        LIBC.pthread_mutex_lock(mutex)
        os.write(writer, b".")
        signal.pause()
    os.read(reader, 1)
    with open("holder.pid", "w") as file:
        print(child, file=file)
    yield
    os.waitpid(child, 0)
    assert LIBC.pthread_mutex_trylock(mutex) == errno.EOWNERDEAD


def timers() -> Check:
    """Starts an alarm, a POSIX timer and a sleep, none of which may count the time that the file `paused` gives."""
    seconds, timer, times = 1000, ctypes.c_int(), ctypes.create_string_buffer(32)
    signal.alarm(seconds)
    assert LIBC.syscall(222, time.CLOCK_REALTIME, None, ctypes.byref(timer)) == 0
    assert LIBC.syscall(223, timer, 0, struct.pack("4q", 0, 0, seconds, 0), None) == 0
    rest = ctypes.create_string_buffer(16)
    signal.signal(signal.SIGUSR1, lambda *_: None)
    sleeper = threading.Thread(target=LIBC.nanosleep, args=(struct.pack("2q", seconds, 0), rest))
    began = time.monotonic()
    sleeper.start()
    yield
    while sleeper.is_alive():
        signal.pthread_kill(sleeper.ident or 0, signal.SIGUSR1)
        sleeper.join(0.01)
    assert LIBC.syscall(224, timer, times) == 0
    pairs = [struct.unpack("2q", pair) for pair in (times.raw[16:], rest.raw)]
    left = [signal.getitimer(signal.ITIMER_REAL)[0], *(whole + nanos / 1e9 for whole, nanos in pairs)]
    with open("paused") as file:
        running = time.monotonic() - began - float(file.read()) / 2
    assert all(0 < seconds - one < running for one in left), (left, running)


name, *kinds = sys.argv[1:]
checks = [globals()[kind]() for kind in kinds]
for check in checks:
    next(check)
pid, cpu_time = os.getpid(), time.process_time()
with open(f"{name}.pid", "w") as pid_file:
    print(pid, file=pid_file)
print("waiting", flush=True)
while not os.path.exists("stop"):
    time.sleep(0.02)
for check in checks:
    next(check, None)
print("kept" if time.process_time() > cpu_time else "restored", flush=True)
os._exit(0)
