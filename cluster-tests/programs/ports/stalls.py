"""The programs of tests/ports/stalls.rs: python3 stalls.py FUNCTION [ARGUMENT]..."""
import ctypes
import errno
import os
import socket
import stat
import struct
import sys
import threading
import time
from pathlib import Path

import port

SYS_SPLICE = "275"
FUSE_GETATTR, FUSE_OPEN, FUSE_RELEASE, FUSE_FLUSH, FUSE_INIT = 3, 14, 18, 25, 26


def lock(pipe):
    """Keeps a pipe locked in a splice from a socket, and returns the function that ends this by sending to that socket."""
    near, far = socket.socketpair()
    thread = threading.Thread(target=lambda: os.splice(far.fileno(), pipe, 99))
    thread.start()
    while Path(f"/proc/self/task/{thread.native_id}/syscall").read_text().split()[0] != SYS_SPLICE:
        time.sleep(0.001)

    def unlock():
        near.send(b"unlocked")
        thread.join()
        os.close(pipe)

    return unlock


def lock_fifo(name):
    unlock = lock(os.open(port.ROOT / name, os.O_RDWR))
    input("locked\n")
    unlock()


def send_locked_pipe(name):
    (reader, writer), server = os.pipe(), port.to(name)
    unlock = lock(writer)
    port.send(server, b"", reader)
    input("locked\n")
    unlock()
    print(port.recv(server)[0].decode())


def send_pipe(name):
    reader, writer = os.pipe()
    os.write(writer, b"through a pipe")
    os.close(writer)
    print(port.call(port.to(name), b"", reader)[0].decode())


def read_pipes(name):
    """Replies to each client with the content of the pipe that it has sent."""
    listener = port.serve(name)
    while True:
        with listener.accept()[0] as client, open(port.recv(client)[1][0], "rb") as pipe:
            port.send(client, pipe.read())


def mount(path, mode):
    """Mounts a FUSE file system in this node's mount namespace, and returns its device."""
    os.mknod(path + ".device", stat.S_IFCHR | 0o600, os.makedev(10, 229))
    device = os.open("/dev/fuse" if os.path.exists("/dev/fuse") else path + ".device", os.O_RDWR)
    options = f"fd={device},rootmode={mode:o},user_id=0,group_id=0,allow_other"
    assert ctypes.CDLL(None).mount(b"stalls", path.encode(), b"fuse", 0, options.encode()) == 0
    return device


def silent_directory(path):
    os.mkdir(path)
    mount(path, stat.S_IFDIR)
    input("mounted\n")


def file_that_root_cannot_close(path):
    os.mknod(path)
    device = mount(path, stat.S_IFREG)
    print("mounted")
    replies = {
        FUSE_INIT: struct.pack("II12xI40x", 7, 31, 4096),
        FUSE_GETATTR: struct.pack("Q8xQ52xII20x", 1000, 1, stat.S_IFREG | 0o444, 1),
        FUSE_OPEN: bytes(16),
        FUSE_FLUSH: b"",
        FUSE_RELEASE: b"",
    }
    while True:
        opcode, unique, uid = struct.unpack_from("4xIQ8xI", os.read(device, 1 << 16))
        if (opcode, uid) != (FUSE_FLUSH, 0):
            body, error = replies.get(opcode, b""), 0 if opcode in replies else -errno.ENOSYS
            os.write(device, struct.pack("IiQ", 16 + len(body), error, unique) + body)


def sink(stream, datagrams):
    receiver = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    receiver.bind(str(port.ROOT / datagrams))
    listener = socket.create_server(str(port.ROOT / stream), family=socket.AF_UNIX)
    list(iter(listener.accept, None))


def send_copies(path, stream, datagrams):
    """Sends more copies of a file than the relay has threads for one user, and then a datagram with one."""
    file, ends = os.open(path, os.O_RDONLY), [socket.socket(socket.AF_UNIX) for _ in range(5)]
    for end in ends:
        end.connect(str(port.ROOT / stream))
        socket.send_fds(end, [b"x"], [file] * 253)
    input("sent\n")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as end:
        end.connect(str(port.ROOT / datagrams))
        socket.send_fds(end, [b"x"], [file])


globals()[sys.argv[1]](*sys.argv[2:])
