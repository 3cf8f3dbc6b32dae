"""Gives descriptors the state that the first argument names, waits for the file `stop`, and reports that state."""

import contextlib
import ctypes
import errno
import fcntl
import mmap
import os
import select
import shutil
import signal
import socket
import struct
import subprocess
import sys
import termios
import threading
import time
import tty
from collections.abc import Callable, Iterator

Check = Iterator[object]
libc = ctypes.CDLL(None)
SO_PEEK_OFF = 42


def outcome(call: Callable[[], object]) -> object:
    try:
        return call()
    except OSError as error:
        return errno.errorcode[error.errno or 0]


def in_child(prepare: Callable[[], object]) -> int:
    """Forks a process that stays until it is killed."""
    ready = os.pipe()
    child = os.fork()
    if child == 0:
        prepare()
        os.write(ready[1], b".")
        while True:
            signal.pause()
    os.read(ready[0], 1)
    return child


def end_child(child: int) -> None:
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)


def listen(name: str) -> socket.socket:
    with contextlib.suppress(FileNotFoundError):
        os.unlink(name)
    return socket.create_server(os.path.abspath(name), family=socket.AF_UNIX, backlog=2)


def peer(end: socket.socket) -> int:
    return end.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED)


def sockets() -> Check:
    near, far = socket.socketpair()
    listener, client = listen("listener"), socket.socket(socket.AF_UNIX)
    child = in_child(lambda: client.connect("listener"))
    accepted = listener.accept()[0]
    near.send(b"unread")
    numbers = {socket.SO_RCVBUF: 9000, socket.SO_RCVLOWAT: 3, SO_PEEK_OFF: 2, socket.SO_OOBINLINE: 1}
    for number, value in numbers.items():
        far.setsockopt(socket.SOL_SOCKET, number, value)
    for end in listener, accepted:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("qq", 700, 0))
    fcntl.fcntl(far, fcntl.F_SETOWN, child)
    fcntl.fcntl(far, fcntl.F_SETSIG, signal.SIGUSR2)
    reset, closed = socket.socketpair()
    reset.send(b"lost")
    closed.send(b"last")
    closed.close()
    received = ctypes.create_string_buffer(4)
    waiter = threading.Thread(target=libc.recv, args=(accepted.fileno(), received, 4, 0))
    waiter.start()
    yield
    client.send(b"late")
    waiter.join()
    yield received.raw
    for end in near, far, listener, accepted:
        yield [outcome(lambda: end.getsockopt(socket.SOL_SOCKET, n, 16).hex()) for n in (7, 8, 10, 16, 18, 20, 42, 72)]  # noqa: B023
    yield far.recv(9, socket.MSG_PEEK), far.recv(9), reset.recv(9), outcome(lambda: reset.recv(9))
    yield fcntl.fcntl(far, fcntl.F_GETOWN) == child, fcntl.fcntl(far, fcntl.F_GETSIG)
    later = [socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) for _ in range(4)]
    yield [end.connect_ex("listener") for end in later]
    yield [peer(end) == os.getpid() for end in (near, far, client, later[0])], peer(accepted) == child
    end_child(child)


def deleted_files() -> Check:
    deleted = os.open("deleted", os.O_RDWR | os.O_CREAT)
    os.unlink("deleted")
    directories = [".", "/dev/shm"]
    unnamed = [os.open(directory, os.O_TMPFILE | os.O_WRONLY) for directory in directories]
    sealable, sealed = (os.memfd_create(name, os.MFD_ALLOW_SEALING) for name in ("seal/able", "sealed"))
    program = os.memfd_create("program")
    files = [deleted, *unnamed, sealable, sealed]
    for file, mode in zip(files, (0o400, 0o640, 0o444, 0o600, 0o555), strict=True):
        os.write(file, b"content")
        os.chmod(file, mode)
        os.utime(file, ns=(4 * 10**18, 10**18 + 7))
    fcntl.fcntl(sealed, fcntl.F_ADD_SEALS, fcntl.F_SEAL_WRITE | fcntl.F_SEAL_GROW)
    with open(shutil.which("echo") or "", "rb") as echo:
        os.write(program, echo.read())
    mapped = mmap.mmap(program, 0)
    yield
    yield [(oct(found.st_mode), found.st_atime_ns, found.st_mtime_ns) for found in map(os.stat, files)]
    yield os.readlink(f"/proc/self/fd/{sealable}"), outcome(lambda: os.write(sealed, b"more")), mapped[:4]
    yield [outcome(lambda: fcntl.fcntl(file, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK)) for file in (sealable, program)]  # noqa: B023
    yield subprocess.check_output(["echo", "executed"], executable=f"/proc/self/fd/{program}", pass_fds=[program])
    for file, directory in zip(unnamed, directories, strict=True):
        path = f"{directory}/linked"
        yield libc.linkat(-100, f"/proc/self/fd/{file}".encode(), -100, path.encode(), 0x400)
        with open(path) as linked:
            yield linked.read()
        os.unlink(path)


def timer(first_ns: int, interval_s: int) -> int:
    created: int = libc.timerfd_create(time.CLOCK_MONOTONIC, os.O_NONBLOCK)
    libc.timerfd_settime(created, 1, struct.pack("4q", interval_s, 0, *divmod(first_ns, 10**9)), None)
    return created


def one_shots() -> Check:
    poller, (reader, writer), (near, far) = select.epoll(), os.pipe(), socket.socketpair()
    listener, client = listen("once"), socket.socket(socket.AF_UNIX)
    client.connect("once")
    os.write(writer, b".")
    expired = timer(time.monotonic_ns(), 0)
    select.select([expired], [], [])
    targets = [reader, near.fileno(), listener.fileno(), os.eventfd(1), expired]
    for target in targets:
        poller.register(target, select.EPOLLIN | select.EPOLLOUT | select.EPOLLONESHOT)
    assert len(poller.poll(0)) == len(targets)
    os.read(reader, 1)
    accepted = listener.accept()[0]
    yield
    os.close(writer)
    for end in far, accepted:
        end.close()
    listener.shutdown(socket.SHUT_RDWR)
    yield poller.poll(0)
    for target in targets:
        poller.modify(target, select.EPOLLIN)
    yield sorted(poller.poll(0)), os.read(reader, 1)


def notifiers() -> Check:
    now = time.monotonic_ns()
    timers = [timer(0, 0), timer(now, 0), timer(now, 1000), timer(now + 1000 * 10**9, 0)]
    child = in_child(lambda: None)
    pidfd, watched = os.pidfd_open(child), os.open("watched", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    instance = libc.inotify_init1(os.O_NONBLOCK)
    libc.inotify_rm_watch(instance, libc.inotify_add_watch(instance, b"watched", 2))
    os.read(instance, 99)
    libc.inotify_add_watch(instance, b"watched", 2)
    yield
    for one in timers:
        times = (ctypes.c_long * 4)()
        libc.timerfd_gettime(one, times)
        expiry_s = (time.monotonic_ns() + times[3] - now) / 10**9 + times[2]
        yield outcome(lambda: os.read(one, 8)), times[0], times[2] and round(expiry_s)  # noqa: B023
    signal.pidfd_send_signal(pidfd, signal.SIGKILL)
    yield os.waitid(os.P_PIDFD, pidfd, os.WEXITED)[3:]  # type: ignore[index]
    yield outcome(lambda: os.read(instance, 99)), os.write(watched, b"."), os.read(instance, 99)


def data_file(name: str) -> int:
    file = os.open(name, os.O_RDWR | os.O_CREAT | os.O_TRUNC)
    os.write(file, b"data" * 128)
    return file


def locks() -> Check:
    whole, ranges, own = map(data_file, ("whole", "ranges", "own"))
    fcntl.flock(whole, fcntl.LOCK_EX)
    fcntl.fcntl(own, fcntl.F_OFD_SETLK, struct.pack("hhqqq", fcntl.F_WRLCK, 0, 1 << 40, 0, 0))
    child = in_child(lambda: fcntl.lockf(ranges, fcntl.LOCK_SH, 5, 20))
    fcntl.lockf(ranges, fcntl.LOCK_EX, 10, 0)
    os.dup2(ranges, 99)
    yield
    for pid in os.getpid(), child:
        for file in whole, ranges, own:
            with open(f"/proc/{pid}/fdinfo/{file}") as info:
                lines = [line.split() for line in info if line.startswith("lock:")]
            yield [(line[2], line[4], line[5] == str(os.getpid()), line[7:]) for line in lines]
    end_child(child)


def mapped_lock() -> Check:
    """The first mapping holds its descriptor's lock. The second has an open file of its own, which is read-only."""
    names, unmap = ("joined", "apart"), []
    libc.mmap.restype = ctypes.c_void_p
    files = [data_file(name) for name in names]
    for source in os.dup(files[0]), os.open("apart", os.O_RDONLY):
        unmap.append(ctypes.c_void_p(libc.mmap(None, 4, mmap.PROT_READ, mmap.MAP_SHARED, source, None)))
        os.close(source)
    for file in files:
        fcntl.flock(file, fcntl.LOCK_EX)
    yield
    for name, file, address in zip(names, files, unmap, strict=True):
        os.close(file)
        with open(name) as other:
            yield outcome(lambda: fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB))
            libc.munmap(address, 4)
            yield outcome(lambda: fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB))


def tcp_listener(host: str = "127.0.0.1", port: int = 0) -> socket.socket:
    """Returns a listener without SO_REUSEADDR, so that TIME_WAIT would keep a restore from its port."""
    listener = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    listener.bind((host, port))
    listener.listen(2)
    return listener


def tcp_pair(listener: socket.socket, host: str = "127.0.0.1") -> tuple[socket.socket, socket.socket]:
    return socket.create_connection((host, listener.getsockname()[1])), listener.accept()[0]


def abort(*ends: socket.socket) -> None:
    for end in ends:
        end.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        end.close()


def tcp() -> Check:
    both, gone = tcp_listener("::"), tcp_listener()
    (near, far), (asking, asked), (left, closed) = tcp_pair(both), tcp_pair(both, "::1"), tcp_pair(gone)
    corked, behind = tcp_pair(gone)
    gone.close()
    # Most of these bytes stay in the sender's queue.
    content = os.urandom(1 << 20)
    content = content[: near.send(content, socket.MSG_DONTWAIT)]
    far.send(b"back")
    asking.send(b"question")
    asking.shutdown(socket.SHUT_WR)
    closed.send(b"last")
    closed.close()
    behind.shutdown(socket.SHUT_RD)
    options = {
        (socket.SOL_TCP, socket.TCP_NODELAY): 1,
        (socket.SOL_TCP, socket.TCP_KEEPIDLE): 77,
        (socket.SOL_TCP, socket.TCP_USER_TIMEOUT): 900_000,
        (socket.SOL_TCP, socket.TCP_CORK): 1,
        (socket.SOL_IP, socket.IP_TOS): 16,
        (socket.SOL_SOCKET, socket.SO_KEEPALIVE): 1,
        (socket.SOL_SOCKET, socket.SO_RCVLOWAT): 2,
        (socket.SOL_SOCKET, socket.SO_SNDBUF): 50_000,
    }
    for end in both, corked:
        for key, value in options.items():
            end.setsockopt(*key, value)
    corked.send(b"held")
    poller = select.epoll()
    poller.register(far, select.EPOLLIN | select.EPOLLONESHOT)
    assert poller.poll()
    ends = [near, far, asking, asked, left, corked, behind]
    addresses = [(end.getsockname(), end.getpeername()) for end in ends], both.getsockname()
    yield
    yield addresses == ([(end.getsockname(), end.getpeername()) for end in ends], both.getsockname()), poller.poll(0)
    yield [[end.getsockopt(*key) for key in options] for end in (both, corked)]
    yield [[end.getsockopt(socket.SOL_SOCKET, n) for n in (2, 9, 18, 72)] for end in (both, *ends)]
    yield struct.unpack_from("I", both.getsockopt(socket.SOL_TCP, socket.TCP_INFO, 32), 28)
    near.send(b"more")
    yield far.recv(len(content) + 4, socket.MSG_WAITALL) == content + b"more", near.recv(9)
    yield asked.recv(99), asked.recv(9), asked.send(b"answer"), asking.recv(9), outcome(lambda: asking.send(b"."))
    select.select([behind], [], [])
    while fcntl.ioctl(corked, termios.TIOCOUTQ, bytes(4)) != bytes(4):
        time.sleep(0.01)
    yield left.recv(9), left.recv(9), behind.recv(9), behind.recv(9)
    later = tcp_pair(both)
    yield later[1].getsockopt(socket.SOL_TCP, socket.TCP_KEEPIDLE)
    abort(*ends, *later)


def tcp_handshake() -> Check:
    listener, client = socket.socket(socket.AF_INET6), socket.socket(socket.AF_INET6)
    listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
    client.setsockopt(socket.SOL_TCP, socket.TCP_MAXSEG, 1000)
    listener.bind(("::", 0))
    listener.listen()
    client.connect(("::1", listener.getsockname()[1]))
    ends = client, listener.accept()[0]
    client.setsockopt(socket.SOL_TCP, socket.TCP_WINDOW_CLAMP, 20_000)
    yield
    keys = (socket.IPPROTO_IPV6, socket.IPV6_V6ONLY), (socket.SOL_TCP, socket.TCP_MAXSEG)
    yield [end.getsockopt(*key) for end in ends for key in keys]
    yield client.getsockopt(socket.SOL_TCP, socket.TCP_WINDOW_CLAMP)
    abort(*ends)


def take_terminal(slave: int) -> None:
    os.setsid()
    fcntl.ioctl(slave, termios.TIOCSCTTY, 0)
    signal.signal(signal.SIGINT, signal.SIG_DFL)


def terminals() -> Check:
    unused, (master, slave), (left, closed) = os.openpty(), os.openpty(), os.openpty()
    tty.setraw(closed)
    os.write(closed, b"last\n")
    for end in *unused, closed:
        os.close(end)
    attributes = termios.tcgetattr(slave)
    attributes[3] &= ~termios.ECHO
    attributes[6][termios.VERASE] = b"#"
    termios.tcsetattr(slave, termios.TCSANOW, attributes)
    termios.tcsetwinsize(master, (33, 99))
    os.fchmod(slave, 0o640)
    child, name = in_child(lambda: take_terminal(slave)), os.ttyname(slave)
    os.write(slave, b"unread\n")
    os.write(master, b"half\x16\n\x16#x")
    yield
    yield termios.tcgetattr(slave), termios.tcgetwinsize(slave), os.fstat(slave).st_mode, os.ttyname(slave) == name
    yield os.read(master, 99), select.select([slave], [], [], 0)[0], os.write(master, b"#line\n"), os.read(slave, 99)
    yield os.read(left, 99), outcome(lambda: os.read(left, 99)), os.tcgetpgrp(master) == child
    os.write(master, b"\x03")
    yield os.waitpid(child, 0)[1]


def many_terminals() -> Check:
    pairs = [os.openpty() for _ in range(20)]
    for master, _ in pairs:
        os.write(master, b"half")
    yield
    for master, _ in pairs:
        os.write(master, b"\n")
    yield {os.read(slave, 9) for _, slave in pairs}


def unused_fifo() -> Check:
    with contextlib.suppress(FileExistsError):
        os.mkfifo("fifo")
    reader = os.open("fifo", os.O_RDONLY | os.O_NONBLOCK)
    yield
    yield select.select([reader], [], [], 0)[0]
    os.close(os.open("fifo", os.O_WRONLY))
    yield select.select([reader], [], [], 0)[0]


def served() -> Check:
    listener = tcp_listener(port=4711)
    yield
    yield listener.accept()[0].recv(9)


def foreign_listener() -> Check:
    listener = tcp_listener(port=4712)
    yield
    listener.close()


def quiet_listener() -> Check:
    listener = tcp_listener(port=4713)
    yield
    yield listener.getsockname()[1]


def signed_listener() -> Check:
    listener = tcp_listener()
    # A `struct tcp_md5sig`.
    key = struct.pack("HH4s120xHHi80s", socket.AF_INET, 0, socket.inet_aton("127.0.0.1"), 0, 3, 0, b"key")
    listener.setsockopt(socket.SOL_TCP, 14, key)
    yield


def shared_port() -> Check:
    listeners = [socket.create_server(("127.0.0.1", 4714), reuse_port=True) for _ in range(2)]
    yield
    yield len(listeners)


def foreign_peer() -> Check:
    end = socket.create_connection(("127.0.0.1", 4712))
    yield
    end.close()


def urgent_mark() -> Check:
    near, far = tcp_pair(tcp_listener())
    near.send(b"before!", socket.MSG_OOB)
    near.send(b"after")
    select.select([], [], [far])
    far.recv(1, socket.MSG_OOB)
    yield
    assert far.recv(9) + far.recv(9) == b"beforeafter"


def typed_ahead() -> Check:
    master, slave = os.openpty()
    os.write(master, b"line\n")
    yield
    assert os.read(slave, 9) == b"line\n"


def shared_terminal() -> Check:
    _, slave = os.openpty()
    # The grandchild ends with the SIGHUP that its leader's end causes.
    child = in_child(lambda: (take_terminal(slave), in_child(lambda: None)))
    yield
    end_child(child)


def rebound() -> Check:
    old, new = listen("rebound"), listen("rebound")
    yield
    yield old.getsockname() == new.getsockname()


def lock_of_a_mapping() -> Check:
    file = data_file("mapped")
    fcntl.flock(file, fcntl.LOCK_EX)
    libc.mmap(None, 4, mmap.PROT_READ, mmap.MAP_PRIVATE, file, None)
    os.close(file)
    yield


def lock_of_a_library() -> Check:
    file = os.open(shutil.which("sleep") or "", os.O_RDONLY)
    fcntl.flock(file, fcntl.LOCK_SH)
    libc.mmap(None, 4, mmap.PROT_READ | mmap.PROT_EXEC, mmap.MAP_PRIVATE, file, None)
    os.close(file)
    yield


def robust_mutex() -> Check:
    file, attributes = data_file("mutex-file"), ctypes.create_string_buffer(8)
    os.ftruncate(file, 4096)
    mutex = ctypes.byref(ctypes.c_char.from_buffer(mmap.mmap(file, 0)))
    assert libc.pthread_mutexattr_setpshared(attributes, 1) == libc.pthread_mutexattr_setrobust(attributes, 1) == 0
    assert libc.pthread_mutex_init(mutex, attributes) == libc.pthread_mutex_lock(mutex) == 0
    yield


def lease() -> Check:
    fcntl.fcntl(data_file("leased"), fcntl.F_SETLEASE, fcntl.F_WRLCK)
    yield


def watched_directory() -> Check:
    os.mkdir("quiet")
    libc.inotify_add_watch(libc.inotify_init(), b"quiet", 2)
    yield


if __name__ == "__main__":
    checks = [globals()[name]() for name in sys.argv[1:]]
    for check in checks:
        next(check)
    with open(f"{sys.argv[1]}.pid", "w") as pid_file:
        print(os.getpid(), file=pid_file)
    while not os.path.exists("stop"):
        time.sleep(0.02)
    for check in checks:
        print(*check, sep="\n")
