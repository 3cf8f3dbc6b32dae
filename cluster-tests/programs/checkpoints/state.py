"""Sets up state of many kinds, waits for SIGUSR1, and then reports that state."""

import mmap
import os
import select
import signal
import socket
import sys
import tempfile
import time

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1, signal.SIGUSR2])
os.kill(os.getpid(), signal.SIGUSR2)
os.umask(0o27)
near, far = socket.socketpair()
near.send(b"unread")
event = os.eventfd(7)
poller = select.epoll()
poller.register(event, select.EPOLLIN)
deleted = tempfile.TemporaryFile()  # noqa: SIM115 (it stays open across the checkpoint)
deleted.write(b"deleted")
deleted.flush()
shared = mmap.mmap(-1, 4096)
zombie = os.fork() or os._exit(5)
reader, writer = os.pipe()
child = os.fork()
if child == 0:
    os.setsid()
    shared[:5] = os.read(reader, 5)
    os._exit(os.getsid(0) != os.getpid())
listener = socket.create_server(os.path.abspath("socket"), family=socket.AF_UNIX)
client = socket.socket(socket.AF_UNIX)
client.connect("socket")
accepted = listener.accept()[0]
client.send(b"named")
before = (os.getpid(), time.monotonic())
signal.setitimer(signal.ITIMER_REAL, 1000)
with open("state.pid", "w") as file:
    print(os.getpid(), file=file)

signal.sigwait([signal.SIGUSR1])
os.write(writer, b"child")
print([os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) for pid in (zombie, child)], shared[:5], far.recv(9))
print(len(poller.poll(0)), os.eventfd_read(event), os.pread(deleted.fileno(), 9, 0), oct(os.umask(0)))
print(os.getpid() == before[0], time.monotonic() > before[1], 900 < signal.getitimer(signal.ITIMER_REAL)[0] < 1000)
print([number.name for number in signal.sigpending() if number != signal.SIGCHLD], input())
socket.socket(socket.AF_UNIX).connect("socket")
print(accepted.recv(9), listener.accept()[0].recv(9))
sys.exit(9)
