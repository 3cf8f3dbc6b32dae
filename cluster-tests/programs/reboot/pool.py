"""A pool whose workers announce themselves, and then wait until the file `go` exists."""

import multiprocessing
import os
import time


def work(number):
    os.makedirs(f"workers/{os.getpid()}", exist_ok=True)
    while not os.path.exists("go"):
        time.sleep(0.2)
    return number * number


with multiprocessing.get_context("fork").Pool(2) as pool:
    print(pool.map(work, range(8), 1))
