"""Holds what the C library keeps after a lookup through SSSD and a call of syslog(3). With `daemon`, serves that as root."""

import mmap
import os
import socket
import sys
import time

CACHE, PIPE, LOG = "/var/lib/sss/mc/passwd", "/var/lib/sss/pipes/nss", "/dev/log"

if sys.argv[1:] == ["daemon"]:
    os.umask(0)
    for path in CACHE, PIPE:
        os.makedirs(os.path.dirname(path), 0o755, exist_ok=True)
        if os.path.lexists(path):
            os.remove(path)
    with open(CACHE, "wb") as cache:
        cache.write(b"\1\0\0\0" * 4 + os.urandom(65520))
    os.chmod(CACHE, 0o644)
    listener = socket.create_server(PIPE, family=socket.AF_UNIX)
    log = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    log.bind(LOG)
    print("ready", flush=True)
    while True:
        print(log.recv(100).decode(), flush=True)

with open(CACHE, "rb") as cache:
    mapped = mmap.mmap(cache.fileno(), 0, prot=mmap.PROT_READ)
names, log = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
names.connect(PIPE)
log.connect(LOG)
with open("client.pid", "w") as pid:
    print(os.getpid(), file=pid)
while not os.path.exists("stop"):
    time.sleep(0.1)
log.send(b"logged")
# The fourth word is the cache's status, in which 1 stands for a usable one.
print("cache", "usable" if mapped[12] == 1 else "unusable", "and connection", "open" if names.recv(1) else "closed")
