"""Run as root with SOURCE and TARGET: serves a copy of SOURCE at TARGET through FUSE, with no cached attributes."""

import ctypes
import errno
import os
import pathlib
import stat
import struct
import sys

GETATTR, OPEN, READ, INIT = 3, 14, 15, 26

# No program reads the padding, so it is never in the page cache.
content = pathlib.Path(sys.argv[1]).read_bytes().ljust(8 << 20, b"\0")
pathlib.Path(sys.argv[2]).touch()
if not os.path.exists("/dev/fuse"):
    os.mknod("/dev/fuse", stat.S_IFCHR | 0o600, os.makedev(10, 229))
device = os.open("/dev/fuse", os.O_RDWR)
options = f"fd={device},rootmode=100000,user_id=0,group_id=0,allow_other"
assert ctypes.CDLL(None).mount(b"served", sys.argv[2].encode(), b"fuse", 0, options.encode()) == 0
print("mounted", flush=True)
while True:
    request = os.read(device, 1 << 20)
    opcode, unique = struct.unpack_from("<IQ", request, 4)
    error, body = 0, b""
    if opcode == INIT:
        body = struct.pack("<4I2HI40x", 7, 31, 0, 0, 0, 0, 4096)
    elif opcode == GETATTR:
        body = struct.pack("<16x2Q44x2I20x", 1, len(content), stat.S_IFREG | 0o555, 1)
    elif opcode == OPEN:
        body = bytes(16)
    elif opcode == READ:
        offset, size = struct.unpack_from("<QI", request, 48)
        body = content[offset : offset + size]
    else:
        error = -errno.ENOSYS
    try:
        os.write(device, struct.pack("<IiQ", 16 + len(body), error, unique) + body)
    except OSError as failure:
        # Some requests expect no reply.
        if failure.errno not in (errno.ENOENT, errno.EINVAL):
            raise
