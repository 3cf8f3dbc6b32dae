"""A pool whose workers announce themselves, and compute once the file `go` exists. Each task is logged when it starts."""

import hashlib
import multiprocessing
import os
import time


def announce():
    os.makedirs(f"workers/{os.getpid()}")


def work(number):
    while not os.path.exists("go"):
        time.sleep(0.05)
    with open("workers/.started", "a") as log:
        print(number, file=log)
    digest = bytes([number])
    for _ in range(60_000):
        digest = hashlib.sha256(digest).digest()
    return digest.hex()


def numbers():
    """With the file `rounds`, each task waits until that file has more bytes than its number."""
    for number in range(24):
        while os.path.exists("rounds") and os.path.getsize("rounds") <= number:
            time.sleep(0.05)
        yield number


with multiprocessing.get_context("fork").Pool(3, announce) as pool:
    for result in pool.imap(work, numbers()):
        print(result, flush=True)
with open("workers/.started") as log:
    print(sorted(map(int, log)))
