"""`steps.py NAME` prints five numbered lines a second until the file `stop` exists, and then whether its files agree with them."""

import os
import struct
import sys
import time

name = sys.argv[1]
keeps_files = sys.argv[2:] == ["files"]
if keeps_files:
    log = open(f"{name}.log", "a", buffering=1)  # noqa: SIM115
    table = os.open(f"{name}.table", os.O_RDWR | os.O_CREAT, 0o644)
    os.write(table, bytes(8))
with open(f"{name}.pid", "a") as pids:
    print(os.getpid(), file=pids)
count = 0
while not os.path.exists("stop"):
    count += 1
    print(count, flush=True)
    if keeps_files:
        print(count, file=log)
        (total,) = struct.unpack("Q", os.pread(table, 8, 0))
        os.pwrite(table, struct.pack("Q", total + count), 0)
    time.sleep(0.2)
if keeps_files:
    with open(f"{name}.log") as lines:
        assert [int(line) for line in lines] == list(range(1, count + 1))
    assert os.pread(table, 8, 0) == struct.pack("Q", count * (count + 1) // 2)
print("end", count)
