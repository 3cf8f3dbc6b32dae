"""The programs of tests/jobs/blocked.rs: python3 blocked.py FUNCTION. Each is migrated in `await_outage`."""

import ctypes
import mmap
import os
import socket
import sys
import threading


def await_outage():
    input("up\n")


def touch_mapping():
    memory = mmap.mmap(os.open("/tmp/served", os.O_RDONLY), 0, mmap.MAP_PRIVATE, mmap.PROT_READ)
    await_outage()
    assert (memory[4 << 20], memory[:4]) == (0, b"\x7fELF")


def map_file():
    # The mmap module would wait in fstat first.
    libc, descriptor = ctypes.CDLL(None), os.open("/tmp/served", os.O_RDONLY)
    libc.mmap.restype = ctypes.c_void_p
    await_outage()
    address = libc.mmap(*map(ctypes.c_long, [0, 4096, mmap.PROT_READ, mmap.MAP_PRIVATE, descriptor, 0]))
    assert ctypes.string_at(address, 4) == b"\x7fELF"


def lock_pipe():
    """Keeps a pipe locked until /tmp/unlock is written, and so busy that home inspects it for a direct channel."""
    near, far = socket.socketpair()
    os.mkfifo("/tmp/unlock")
    os.posix_spawn("/bin/cat", ["cat", "/tmp/unlock"], {}, file_actions=[(os.POSIX_SPAWN_DUP2, near.fileno(), 1)])
    reader, writer = os.pipe()
    thread = threading.Thread(target=os.splice, args=(far.fileno(), writer, 1))
    await_outage()
    thread.start()
    while thread.is_alive():
        # An empty read does not take the lock.
        os.read(reader, 0)
    assert os.read(reader, 1) == b"\n"


def execute():
    await_outage()
    os.execv("/tmp/served", ["sh", "-c", "echo done; ! read line"])


globals()[sys.argv[1]]()
print("done")
sys.stdin.read()
