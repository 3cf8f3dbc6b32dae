"""A writer and its child, the reader, check that a transfer on a direct channel is complete.

usage: whole_transfers.py pipe|socket|waitall|reopen BYTES

The writer keeps the connection busy until it reads a line, and then starts the transfer. `halfway` is printed when that
is partly done. SIGUSR1 to the process that has printed it lets it continue.
"""

import os
import random
import select
import signal
import socket
import sys
import time

kind, data = sys.argv[1], b"!" + random.randbytes(int(sys.argv[2]))


def pause():
    print("halfway")
    signal.sigwait([signal.SIGUSR1])


def write(fd):
    while not select.select([0], [], [], 0.002)[0]:
        os.write(fd, b".")
    sent = 0
    if kind in ("waitall", "reopen"):
        # So many calls also request a new channel, which must not end the reader's call.
        while sent < 200:
            sent += os.write(fd, data[sent : sent + 1])
            time.sleep(0.001)
    if kind == "waitall":
        pause()
    elif kind == "reopen":
        fd = os.open(f"/dev/fd/{fd}", os.O_WRONLY)
    sent += os.write(fd, data[sent:])
    assert sent == len(data), f"wrote {sent} bytes"


def read(fd):
    while (received := os.read(fd, 1)) == b".":
        pass
    if kind == "waitall":
        received += socket.socket(fileno=fd).recv(len(data) - 1, socket.MSG_WAITALL)
    else:
        pause()
        # Either call makes the channel fall back. The many reads then open a new one while the writer is blocked at home.
        fd = os.open(f"/dev/fd/{fd}", os.O_RDONLY) if kind == "reopen" else os.dup(fd)
        received += b"".join(iter(lambda: os.read(fd, 1000), b""))
    assert received == data, f"received {len(received)} bytes"
    print("complete")


signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
read_fd, write_fd = os.pipe() if kind in ("pipe", "reopen") else (end.detach() for end in socket.socketpair())
if reader := os.fork():
    os.close(read_fd)
    print(reader, "ready")
    write(write_fd)
    os.closerange(3, 16)
    sys.exit(os.wait()[1] != 0)
os.close(write_fd)
read(read_fd)
