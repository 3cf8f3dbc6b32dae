"""Programs that the file cache must not disturb, most of them with a child that stays at home.

Each mode prints a line when it is ready, and starts when it reads one. It prints `checked` at its end, and exits with
its input.
"""

import ctypes
import fcntl
import os
import select
import signal
import socket
import sys
import tempfile
import time

IN_DELETE_SELF = 0x400
PR_SET_DUMPABLE = 4


def wait_for_start(line="ready"):
    print(line, flush=True)
    sys.stdin.readline()


def fork_partner(work):
    """Runs `work` in a child. Returns a connection to it."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if not os.fork():
        ours.close()
        try:
            work(theirs)
        finally:
            os._exit(0)
    theirs.close()
    return ours


def create(path):
    with open(path, "w") as file:
        file.write("content")
    settle(path)


def settle(path):
    # A file whose access time is due is not promised.
    os.utime(path, (4e9, 0))


def read(path):
    fd = os.open(path, os.O_RDONLY)
    os.read(fd, 100)
    os.close(fd)


def repeat(call, path):
    """Makes a call often enough for home to promise its answer."""
    for _ in range(100):
        call(path)
        os.getppid()


def rewind(path):
    """Lists a small directory twice through one descriptor, with a forwarded call in the first pass."""
    libc, buffer = ctypes.CDLL(None), ctypes.create_string_buffer(32768)
    wait_for_start()
    for is_sent_before_listing in [False, True] * 3:
        repeat(os.listdir, path)
        fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
        if is_sent_before_listing:
            os.getppid()
        first = libc.getdents64(fd, buffer, len(buffer))
        fcntl.flock(fd, fcntl.LOCK_UN)
        assert libc.getdents64(fd, buffer, len(buffer)) == 0
        os.lseek(fd, 0, os.SEEK_SET)
        second = libc.getdents64(fd, buffer, len(buffer))
        assert first == second > 0, f"{second} of {first} bytes after the rewind"
        os.close(fd)


def delete():
    """The child deletes and watches what this process has read, while this one waits."""

    def delete_and_watch(parent):
        libc = ctypes.CDLL(None)
        while path := parent.recv(100):
            events = libc.inotify_init()
            assert libc.inotify_add_watch(events, path, IN_DELETE_SELF) > 0
            (os.rmdir if os.path.isdir(path) else os.unlink)(path)
            # After 10 s the idle cache would end, and close its files anyway.
            parent.send(b"event" if select.select([events], [], [], 8)[0] else b"none")

    create("file")
    os.mkdir("directory")
    settle("directory")
    watcher = fork_partner(delete_and_watch)
    wait_for_start()
    for call, path in [(read, b"file"), (os.listdir, b"directory")]:
        for _ in range(3):
            repeat(call, path)
        watcher.send(path)
        assert watcher.recv(100) == b"event", f"no event for {path}"


def touch():
    """The child opens a file as touch(1) does, while this process reads it."""

    def count_failures(parent):
        parent.recv(1)
        failures = 0
        while not select.select([parent], [], [], 0)[0]:
            try:
                os.close(os.open("file", os.O_WRONLY | os.O_NONBLOCK))
            except BlockingIOError:
                failures += 1
        parent.recv(1)
        parent.send(b"%d" % failures)

    create("file")
    writer = fork_partner(count_failures)
    wait_for_start()
    repeat(read, "file")
    writer.send(b".")
    for _ in range(2000):
        read("file")
    writer.send(b".")
    failures = int(writer.recv(100))
    assert failures == 0, f"{failures} opens failed with EAGAIN"


def hand_over():
    """A consumer removes its PID file, and then takes what was queued while that file existed."""

    def consume(producer):
        while producer.recv(1):
            while os.fstat(queue).st_size < 100:
                time.sleep(0.001)
            os.unlink("pid")
            producer.send(b"%d" % os.fstat(queue).st_size)

    queue = os.open("queue", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    consumer = fork_partner(consume)
    wait_for_start()
    for _ in range(10):
        os.ftruncate(queue, 0)
        create("pid")
        repeat(lambda path: os.access(path, os.F_OK), "pid")
        consumer.send(b".")
        handed_over = 0
        while os.write(queue, b".") and os.access("pid", os.F_OK):
            handed_over += 1
        taken = int(consumer.recv(100))
        assert taken >= handed_over, f"the consumer took {taken} of {handed_over} items"


def terminate():
    """Terminates workers that block SIGTERM during each record, which they write byte by byte."""
    record_bytes = 97
    wait_for_start()
    for _ in range(10):
        log = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
        worker = os.fork()
        while not worker:
            signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
            for _ in range(record_bytes):
                os.write(log, b".")
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
        while os.fstat(log).st_size < 3 * record_bytes:
            time.sleep(0.001)
        os.kill(worker, signal.SIGTERM)
        assert os.waitpid(worker, 0)[1] == signal.SIGTERM
        assert os.fstat(log).st_size % record_bytes == 0, "a record is incomplete"
        os.close(log)


def mount(kind, path):
    os.makedirs(path)
    assert ctypes.CDLL(None).mount(kind, path, kind, 0, None) == 0


def unmount():
    """Unmounts a file system while home is promising the rest of a large directory."""
    mount(b"tmpfs", b"mounted")
    paths = [f"mounted/{number}" for number in range(1000)]
    for path in paths:
        create(path)
    libc = ctypes.CDLL(None, use_errno=True)
    wait_for_start()
    for _ in range(3):
        repeat(read, paths[0])
    for path in paths[:66]:
        os.stat(path)
    assert libc.umount(b"mounted") == 0, os.strerror(ctypes.get_errno())
    assert not os.path.exists(paths[0])


def unmount_after_user():
    """Unmounts a file system whose files a child has read as an ordinary user."""
    mount(b"tmpfs", b"mounted")
    create("mounted/file")
    os.chmod(".", 0o755)
    libc = ctypes.CDLL(None, use_errno=True)
    wait_for_start()
    if not os.fork():
        os.setuid(1000)
        for _ in range(5):
            repeat(read, "mounted/file")
        os._exit(0)
    assert os.wait()[1] == 0
    assert libc.umount(b"mounted") == 0, os.strerror(ctypes.get_errno())


def unknown_root():
    """Reads a file on tmpfs, below a root file system of which homing knows nothing."""
    mount(b"bpf", b"root")
    mount(b"tmpfs", b"root/above/tmp")
    os.chroot("root")
    # A family of root gets no cache in a chroot.
    os.chown("/above", 1000, 1000)
    os.setgid(1000)
    os.setuid(1000)
    ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 1)
    create("/above/tmp/file")
    wait_for_start()
    for _ in range(3):
        repeat(os.stat, "/above/tmp/file")
    os.rename("/above", "/moved")
    assert not os.path.exists("/above/tmp/file")


with tempfile.TemporaryDirectory() as directory:
    os.chdir(directory)
    mains = [rewind, delete, touch, hand_over, terminate, unmount, unmount_after_user, unknown_root]
    {main.__name__: main for main in mains}[sys.argv[1]](*sys.argv[2:])
    wait_for_start("checked")
