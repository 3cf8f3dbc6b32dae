"""File system calls for the tests of the file cache.

`random SEED [BATCHES]` prints a digest of the results of each batch of random calls, until its input ends.
`threads SEED [BATCHES]` does the same with threads that take turns, and `capture SEED [BATCHES]` with redirected output.
`race` opens, reads and closes files in several threads at once, and checks their content and descriptor numbers.
`idle-capture` and `worker-reads` repeat calls of which the guest should answer most.
`announce ROUNDS` checks that a change is visible as soon as another process has announced it.
`reopen` opens files repeatedly, changes them while they are open, and checks what its descriptors refer to.
`limit` opens a file after another process has lowered its soft limit on descriptors.
`poll` looks for missing files until its input ends.
"""

import ctypes
import errno
import fcntl
import functools
import hashlib
import itertools
import mmap
import os
import random
import resource
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor

NAMES = ["a", "b", "c", "d/a", "d/b", "link/a", "d/../a", "missing/a"]
SIZES = [0, 1, 100, 4096, 5000, 128 << 10, (128 << 10) + 1]
HELD_FILE_PERIOD = 16
AT_FDCWD, UTIME_OMIT = -100, (1 << 30) - 2


def has_input_ended():
    return bool(select.select([0], [], [], 0)[0])


def tell(fd):
    return os.lseek(fd, 0, os.SEEK_CUR)


def result_of(call, *args):
    try:
        return call(*args)
    except OSError as error:
        return -error.errno


class RandomCalls:
    def __init__(self, seed):
        self.random = random.Random(seed)
        self.fds = []
        os.makedirs("d/d")
        os.symlink("d", "link")
        self.top = os.getcwd()
        self.special_fds = [os.pipe()[0], socket.socket().detach(), os.open(os.devnull, os.O_RDWR)]
        self.special_fds += [os.open("d", os.O_RDONLY), os.open("d", os.O_PATH)]

    def name(self):
        return self.random.choice(NAMES)

    def fd(self):
        return self.random.choice(self.fds or [99])

    def open(self):
        if len(self.fds) > 10:
            self.close()
        self.fds.append(os.open(self.name(), os.O_RDONLY))
        return self.fds[-1]

    def read_whole(self):
        with open(self.name(), "rb") as file:
            return file.fileno(), file.read()

    def list_directory(self):
        return sorted(os.listdir(self.random.choice([".", "d", "d/d", "link"])))

    def read_in_directory(self):
        directory = os.open("d", os.O_RDONLY | os.O_DIRECTORY)
        try:
            fd = os.open(self.random.choice(["a", "b", "../a"]), os.O_RDONLY, dir_fd=directory)
            content = os.read(fd, 10)
            os.close(fd)
            return fd, content
        finally:
            os.close(directory)

    def open_twice(self):
        """Leaves one or both descriptors open, for other calls to find their offset."""
        original = self.open()
        copy = fcntl.fcntl(original, self.random.choice([fcntl.F_DUPFD, fcntl.F_DUPFD_CLOEXEC]), self.random.randrange(20))
        self.fds.append(copy)
        result = copy, os.read(copy, 3), os.read(original, 3), os.get_inheritable(copy)
        while len(self.fds) > 6:
            self.close()
        return result

    def list_duplicate(self):
        directory = os.open("d", os.O_RDONLY | os.O_DIRECTORY)
        try:
            return sorted(os.listdir(directory)), sorted(os.listdir(directory))
        finally:
            os.close(directory)

    def flags(self):
        fd = self.fd()
        fcntl.fcntl(fd, fcntl.F_SETFD, self.random.randrange(2) & fcntl.fcntl(fd, fcntl.F_GETFD))
        return fcntl.fcntl(fd, fcntl.F_GETFD), fcntl.fcntl(fd, fcntl.F_GETFL)

    def close(self):
        fd = self.fd()
        os.close(fd)
        self.fds.remove(fd)

    def read(self):
        return os.read(self.fd(), self.random.choice([1, 7, 4096, 200_000]))

    def pread(self):
        return os.pread(self.fd(), 50, self.random.choice(SIZES))

    def seek(self):
        return os.lseek(self.fd(), self.random.randint(-20, 20), self.random.randrange(3))

    def fstat(self):
        status = os.fstat(self.fd())
        return status.st_size, status.st_mode, status.st_nlink

    def stat(self):
        status = os.stat(self.name())
        return status.st_size, status.st_mode

    def resolve(self):
        return os.path.relpath(os.path.realpath(self.name()), self.top), os.access(self.name(), os.R_OK)

    def write(self):
        name, size = self.name(), self.random.choice(SIZES)
        with open(name, self.random.choice(["wb", "ab"])) as file:
            file.write(self.random.randbytes(size))
        # A file whose access time is due is not promised.
        os.utime(name, (4e9, 0))

    def examine(self):
        """Makes the queries with which a runtime examines a descriptor, with some that change their results."""
        fd = self.random.choice([self.fd(), *self.special_fds])
        queries = [os.get_inheritable, os.get_blocking, os.isatty, tell, lambda fd: os.fstat(fd).st_mode]
        queries += [lambda _: resource.getrlimit(resource.RLIMIT_CORE)[0]]
        changes = [lambda fd: os.set_inheritable(fd, self.random.random() < 0.5)]
        changes += [lambda fd: os.set_blocking(fd, self.random.random() < 0.5)]
        return [result_of(call, fd) for call in self.random.choices(queries * 3 + changes, k=10)]

    def write_scattered(self):
        """Writes a file as an assembler does, and sometimes uses a duplicate or another descriptor in between."""
        fd = os.open("scattered", self.random.choice([os.O_RDWR, os.O_RDWR, os.O_WRONLY]) | os.O_CREAT | os.O_TRUNC)
        is_shared = self.random.random() < 0.2
        fds = [fd, os.dup(fd) if is_shared else os.open("scattered", os.O_RDWR), os.open("scattered", os.O_RDONLY)]
        calls = [tell, lambda fd: os.read(fd, 30), lambda fd: os.pread(fd, 30, 20)]
        calls += [lambda fd: os.write(fd, self.random.randbytes(self.random.randrange(50)))] * 2
        calls += [lambda fd: os.lseek(fd, self.random.randint(-20, 80), self.random.randrange(3))] * 2
        os.fstat(fd)
        targets = self.random.choices(fds, [30, 1, 1], k=self.random.randrange(30))
        results = [result_of(self.random.choice(calls), target) for target in targets]
        results += [tell(fds[1]), tell(fd), os.pread(fds[2], 10_000, 0)]
        for each in fds:
            os.close(each)
        return results

    def rename(self):
        os.rename(self.name(), self.name())

    def unlink(self):
        os.unlink(self.name())

    def chmod(self):
        os.chmod(self.name(), self.random.choice([0, 0o644, 0o755]))

    def chdir(self):
        os.chdir(self.random.choice([self.top, self.top, self.top + "/d"]))

    def dup(self):
        self.fds.append(os.dup(self.fd()))
        return self.fds[-1]

    def dup2(self):
        return os.dup2(self.fd(), self.fd())

    def listed_offset(self):
        with open(f"/proc/self/fdinfo/{self.fd()}") as info:
            return info.readline()

    def listed_fds(self):
        return sorted(os.listdir("/proc/self/fd"))

    def read_in_child(self):
        fd = self.fd()
        os.fstat(fd)
        if not (child := os.fork()):
            os._exit(len(os.read(fd, 3)))
        return os.waitpid(child, 0)[1]

    def read_in_thread(self):
        fd, results, tasks = self.fd(), [], threading.active_count()
        os.fstat(fd)
        thread = threading.Thread(target=lambda: results.append(os.read(fd, 3)))
        thread.start()
        thread.join()
        # `join` returns before the thread has exited.
        while len(os.listdir("/proc/self/task")) > tasks:
            pass
        return results

    def choices(self):
        frequent = [self.open, self.read, self.read, self.pread, self.seek, self.fstat, self.stat, self.resolve, self.close]
        frequent += [self.read_whole, self.list_directory, self.read_in_directory, self.flags]
        frequent += [self.open_twice, self.list_duplicate]
        rare = [self.write, self.write, self.write, self.rename, self.unlink, self.chmod, self.chdir, self.dup, self.dup2]
        rare += [self.listed_offset, self.listed_fds, self.read_in_child, self.read_in_thread]
        rare += [self.examine, self.write_scattered] * 3
        return frequent * 12 + rare

    def run(self, call):
        return call()

    def batch(self):
        digest = hashlib.sha256()
        for call in self.random.choices(self.choices(), k=100):
            digest.update(repr((call.__name__, result_of(self.run, call))).encode())
        return digest.hexdigest()[:16]


class ThreadCalls(RandomCalls):
    """One more thread stays blocked at home."""

    def __init__(self, seed):
        super().__init__(seed)
        threading.Thread(target=os.read, args=(os.pipe()[0], 1), daemon=True).start()
        self.workers = [None, ThreadPoolExecutor(1), ThreadPoolExecutor(1)]
        self.worker = None

    def run(self, call):
        if self.random.randrange(8) == 0:
            self.worker = self.random.choice(self.workers)
        return self.worker.submit(call).result() if self.worker else call()


def open_nameless():
    return os.open(".", os.O_RDWR | os.O_TMPFILE, 0o600)


def take_captured(fd):
    os.lseek(fd, 0, os.SEEK_SET)
    captured = os.lseek(fd, 0, os.SEEK_CUR), os.fstat(fd).st_size, os.read(fd, 1000)
    os.lseek(fd, 0, os.SEEK_SET)
    os.ftruncate(fd, 0)
    return captured


class CaptureCalls(RandomCalls):
    """Redirects two descriptors among three files without a name, as test runners do."""

    def __init__(self, seed):
        super().__init__(seed)
        self.files = [open_nameless() for _ in range(3)]
        self.inodes = [os.fstat(fd).st_ino for fd in self.files]
        self.targets = [os.dup(self.files[0]), os.dup(self.files[0])]
        self.fds = self.files + self.targets

    def redirect(self):
        return os.dup2(self.fd(), self.random.choice(self.targets))

    def capture(self):
        return take_captured(self.random.choice(self.files))

    def identify(self):
        fd = self.fd()
        return self.inodes.index(os.fstat(fd).st_ino), os.get_inheritable(fd), os.lseek(fd, 0, os.SEEK_CUR)

    def print(self):
        fd = self.fd()
        return [os.write(fd, b"x" * self.random.randrange(3)) for _ in range(self.random.randrange(8))]

    def use_in_child(self):
        fd, writes = self.fd(), self.random.randrange(2)
        (request, requested), (done, is_done) = os.pipe(), os.pipe()
        if not (child := os.fork()):
            os.read(request, 1)
            os.write(fd, b"child") if writes else os.lseek(fd, 7, os.SEEK_SET)
            os._exit(os.write(is_done, b"."))
        before = take_captured(fd)
        os.write(requested, b".")
        os.read(done, 1)
        after = os.lseek(fd, 0, os.SEEK_CUR), os.fstat(fd).st_size
        for end in request, requested, done, is_done:
            os.close(end)
        return before, after, os.waitpid(child, 0)[1]

    def replace_last_writer(self):
        reader, writer = os.pipe2(os.O_NONBLOCK)
        os.dup2(writer, self.targets[0])
        os.close(writer)
        os.dup2(self.files[0], self.targets[0])
        with open(reader, "rb", buffering=0) as pipe:
            return pipe.read(1)

    def choices(self):
        frequent = [self.redirect, self.redirect, self.redirect, self.capture, self.capture, self.identify, self.read]
        return frequent * 20 + [self.print, self.seek, self.stat] * 8 + [self.use_in_child, self.replace_last_writer]


def race():
    contents, open_fds = [b"%d" % index * 100 for index in range(4)], {}
    for index, content in enumerate(contents):
        write_settled(str(index), content)

    def read_files(name):
        choose = random.Random(name)
        for _ in range(choose.randrange(1, 60)):
            index = choose.randrange(len(contents))
            fd = os.open(str(index), os.O_RDONLY)
            assert open_fds.setdefault(fd, name) == name, f"two threads have got descriptor {fd}"
            assert os.read(fd, 30) + os.read(fd, 100) == contents[index]
            del open_fds[fd]
            os.close(fd)

    before = os.listdir("/proc/self/fd")
    with ThreadPoolExecutor(3) as pool:
        for batch in itertools.takewhile(lambda _: not has_input_ended(), itertools.count()):
            results = [pool.submit(read_files, f"{batch} {index}") for index in range(batch % 4)]
            read_files(str(batch))
            for result in results:
                result.result()
            assert os.listdir("/proc/self/fd") == before
            print(f"batch {batch:10}", flush=True)


def repeat(action, pause_s=0):
    print("ready", flush=True)
    while not has_input_ended():
        for _ in range(50):
            action()
        if pause_s:
            time.sleep(pause_s)


def capture_nothing():
    file, saved = open_nameless(), os.dup(2)

    def run_phase():
        os.dup2(file, 2)
        os.path.exists("conftest.py")
        os.dup2(saved, 2)
        assert take_captured(file) == (0, 0, b"")

    repeat(run_phase)


def read_in_worker():
    write_settled("file", b"content")

    def read():
        with open("file", "rb") as file:
            assert file.read() == b"content"

    done, is_done = os.pipe()
    with ThreadPoolExecutor(1) as pool:
        worker = pool.submit(repeat, read)
        worker.add_done_callback(lambda _: os.close(is_done))
        os.read(done, 1)
        worker.result()


def write_settled(name, content):
    fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666)
    assert os.write(fd, content) == len(content)
    os.close(fd)
    os.utime(name, (4e9, 0))


def make_random_calls(kind, seed, batches=None):
    calls = kind(seed)
    for _ in range(batches) if batches else itertools.takewhile(lambda _: not has_input_ended(), itertools.count()):
        print(calls.batch(), flush=True)


def set_counters(value):
    os.symlink(str(value), "new")
    os.rename("new", "link")
    write_settled("content", counter_text(value))
    os.truncate("size", value)


def counter_text(value):
    return (" " * (value % 1000) + str(value)).encode()


def assert_held_file(value, way):
    fd = os.open("content", os.O_RDONLY)
    seen = os.read(fd, 2000), os.stat("content").st_size
    os.close(fd)
    assert seen == (counter_text(value), len(counter_text(value))), f"{seen} after {value} was announced by {way}"


def assert_counters(fd, unwatched, value, way):
    """A stale promise shows only before the first forwarded call, so the kinds of promise take turns to come first."""
    checks = [lambda: os.pread(fd, 2000, 0) == counter_text(value), lambda: os.readlink("link") == str(value)]
    checks.append(lambda: os.fstat(unwatched).st_size == value)
    if value % HELD_FILE_PERIOD == 0:
        assert_held_file(value, way)
    for check in checks[value % 3 :] + checks[: value % 3]:
        assert check(), f"a stale answer after {value} was announced by {way}"
    assert_held_file(value, way)


def serve_changes(requests, pipe, connection, reader):
    """Sets the counters on request, and announces that in the requested way."""
    with open("lock", "w") as lock:
        for line in requests:
            way, value = line.split()
            if way == "lock":
                fcntl.flock(lock, fcntl.LOCK_EX)
                os.write(pipe, b".")
            set_counters(int(value))
            if way == "pipe":
                os.write(pipe, b".")
            elif way == "socket":
                connection.send(b".")
            elif way == "signal":
                os.kill(reader, signal.SIGUSR1)
            else:
                fcntl.flock(lock, fcntl.LOCK_UN)


def check_announcements(rounds):
    (requests_in, requests), (pipe, pipe_out), (connection, peer) = os.pipe(), os.pipe(), socket.socketpair()
    signals = []
    signal.signal(signal.SIGUSR1, lambda *_: signals.append(1))
    # A file with a writer must get no promise.
    unwatched = os.open("size", os.O_WRONLY | os.O_CREAT)
    set_counters(0)
    if not (writer := os.fork()):
        os.close(requests)
        serve_changes(os.fdopen(requests_in), pipe_out, peer, os.getppid())
        os._exit(0)
    for fd in [requests_in, pipe_out, peer.detach()]:
        os.close(fd)
    lock = os.open("lock", os.O_RDONLY | os.O_CREAT)
    print(writer, flush=True)
    sys.stdin.readline()
    # A fork takes as long as several rounds.
    ways = ["pipe"] * 6 + ["socket"] * 6 + ["signal"] * 4 + ["lock"] * 3 + ["exit"]
    for value in range(1, rounds + 1):
        way = ways[(value - 1) * len(ways) // rounds]
        # The link and the snapshot are promised again after one miss, but a held file only after many.
        for _ in range(10 if value % HELD_FILE_PERIOD == 0 else 0):
            assert_held_file(value - 1, way)
        fd = os.open("content", os.O_RDONLY)
        if way != "exit":
            os.write(requests, f"{way} {value}\n".encode())
        elif child := os.fork():
            os.waitpid(child, 0)
        else:
            set_counters(value)
            os._exit(0)
        assert os.fstat(unwatched).st_size <= os.fstat(unwatched).st_size
        if way in ("pipe", "lock"):
            os.read(pipe, 1)
        if way == "socket":
            connection.recv(1)
        if way == "lock":
            fcntl.flock(lock, fcntl.LOCK_EX)
        while way == "signal" and not signals:
            pass
        signals.clear()
        assert_counters(fd, unwatched, value, way)
        os.close(fd)
        if way == "lock":
            fcntl.flock(lock, fcntl.LOCK_UN)
    print("no stale answer", flush=True)
    sys.stdin.readline()
    os.close(requests)
    os.waitpid(writer, 0)


def open_known_file(content):
    """Returns a descriptor of a new file that has been opened so often that the guest opens it itself."""
    write_settled("file", content)
    for _ in range(100):
        os.close(os.open("file", os.O_RDONLY))
        os.getppid()
    gap, fd = os.open("file", os.O_RDONLY), os.open("file", os.O_RDONLY)
    os.close(gap)
    assert os.read(fd, 2) == content[:2]
    return fd


def read_after_exec(fd):
    fcntl.fcntl(fd, fcntl.F_SETFD, 0)
    return subprocess.check_output(["bash", "-c", f"cat <&{fd}"], close_fds=False)


def read_from_mapping(fd):
    with mmap.mmap(fd, 0, mmap.MAP_PRIVATE, mmap.PROT_READ) as memory:
        return memory[2:]


def set_access_time():
    """inotify reports this like a read, unless the modification time is set too."""
    assert ctypes.CDLL(None).utimensat(AT_FDCWD, b"file", (ctypes.c_long * 4)(5_000_000_000, 0, 0, UTIME_OMIT), 0) == 0
    assert os.stat("file").st_atime == 5_000_000_000, "the access time is stale"


def check_reopened():
    print("ready", flush=True)
    changes = [lambda: None, lambda: os.chmod("file", 0), lambda: os.rename("file", "old"), lambda: os.unlink("file")]
    changes += [set_access_time]
    reads = [lambda fd: os.read(fd, 100), read_after_exec, read_from_mapping]
    for index, (change, read) in enumerate(itertools.cycle(itertools.product(changes, reads))):
        if has_input_ended():
            return
        content = b"content %d" % index
        fd = open_known_file(content)
        change()
        assert read(fd) == content[2:], index
        os.close(fd)
        if os.path.exists("file"):
            os.unlink("file")
        print(index, flush=True)


def open_beyond_limit():
    print("ready", flush=True)
    sys.stdin.readline()
    os.close(open_known_file(b"content"))
    print("known", flush=True)
    os.read(0, 1)
    try:
        fd = os.dup(os.open("file", os.O_RDONLY))
        os.getppid()
        assert os.read(fd, 9) == b"content"
    except OSError as error:
        assert error.errno == errno.EMFILE
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert soft == 3
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def poll():
    repeat(lambda: os.path.exists("missing"), pause_s=0.05)


with tempfile.TemporaryDirectory() as directory:
    os.chdir(directory)
    kinds = {"random": RandomCalls, "threads": ThreadCalls, "capture": CaptureCalls}
    mains = {name: functools.partial(make_random_calls, kind) for name, kind in kinds.items()}
    mains |= {"announce": check_announcements, "poll": poll, "race": race}
    mains |= {"idle-capture": capture_nothing, "worker-reads": read_in_worker}
    mains |= {"reopen": check_reopened, "limit": open_beyond_limit}
    mains[sys.argv[1]](*map(int, sys.argv[2:]))
