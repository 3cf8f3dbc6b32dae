"""A pool whose results go into an HDF5 file. It takes two steps a second until the file `hurry` exists."""

import hashlib
import multiprocessing
import os
import pwd
import time

import h5py


def work(step):
    return int.from_bytes(hashlib.sha256(f"{step} {pwd.getpwuid(os.getuid()).pw_name}".encode()).digest()[:4], "big")


with multiprocessing.Pool(2) as pool, h5py.File("results.h5", "w") as file:
    results = file.create_dataset("results", (3000, 2), dtype="u4")
    for step in range(len(results)):
        results[step] = pair = pool.map(work, [step, -step])
        print(step, *pair, flush=True)
        if not os.path.exists("hurry"):
            file.flush()
            with open("pool.trace", "a") as trace:
                print(step, file=trace)
            time.sleep(0.5)
with h5py.File("results.h5") as file:
    print(file["results"][:].sum(dtype="u8"))
