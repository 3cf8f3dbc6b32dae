"""Runs rounds of the same tasks on a pool of workers until the file `stop` exists, and prints their results.

usage: pools.py KIND

Each task adds a byte to the file PID.tasks of its worker. The output does not depend on the number of rounds.
"""

import multiprocessing
import os
import sys
from concurrent.futures import ProcessPoolExecutor

WORKERS = 4
TASKS = range(1, 25)
TASKS_PER_CHILD = 10
# About a quarter of a second.
STEPS = 2_500_000
MODULUS = 2**31 - 1
ARRAY_BYTES = 100_000_000


def task(number):
    # With much shorter tasks in the last round, a worker would rightly come home.
    steps = STEPS // 4 if os.path.exists("stop") else STEPS
    x = number
    for _ in range(steps):
        x = x * 48271 % MODULUS
    with open(f"{os.getpid()}.tasks", "ab", buffering=0) as file:
        file.write(b".")
    # Undoes all steps but one, so that the result depends on the computation and not on its length.
    return x * pow(48271, 1 - steps, MODULUS) % MODULUS


def repeat(one_round):
    results = one_round()
    while not os.path.exists("stop"):
        again = one_round()
        assert again == results, f"two rounds differ: {results} and {again}"
    # A pool's thread may fork a worker at any time, which would inherit buffered output and print it again.
    os.write(1, "".join(f"{result}\n" for result in results).encode())


def pool(method, **options):
    with multiprocessing.get_context(method).Pool(WORKERS, **options) as workers:
        repeat(lambda: workers.map(task, TASKS, 1))


def executor():
    with ProcessPoolExecutor(WORKERS) as workers:
        repeat(lambda: list(workers.map(task, TASKS)))


def spin(_):
    spinning.release()
    while True:
        pass


def terminate():
    """Terminates a pool whose workers are all in the middle of a task."""
    global spinning
    fork = multiprocessing.get_context("fork")
    spinning = fork.Semaphore(0)
    workers = fork.Pool(WORKERS)
    children = multiprocessing.active_children()
    repeat(lambda: workers.map(task, TASKS, 1))
    workers.map_async(spin, range(WORKERS), 1)
    for _ in children:
        spinning.acquire()
    workers.terminate()
    workers.join()
    print([child.exitcode for child in children])


def serve(barrier, done, tasks, results, total, halves):
    while True:
        barrier.wait()
        if done.is_set():
            return
        for number in iter(tasks.get, None):
            result = task(number)
            with total.get_lock():
                total.value += result
            with halves.get_lock():
                halves.value += result / 2
            results.put((number, result))


def primitives():
    barrier, done = multiprocessing.Barrier(WORKERS + 1), multiprocessing.Event()
    tasks, results = multiprocessing.Queue(), multiprocessing.Queue()
    total, halves = multiprocessing.Value("q"), multiprocessing.Value("d")
    shared = barrier, done, tasks, results, total, halves
    workers = [multiprocessing.Process(target=serve, args=shared) for _ in range(WORKERS)]
    for worker in workers:
        worker.start()

    def one_round():
        total.value = halves.value = 0
        for number in [*TASKS, *[None] * WORKERS]:
            tasks.put(number)
        barrier.wait()
        return [*sorted(results.get() for _ in TASKS), (total.value, halves.value)]

    repeat(one_round)
    done.set()
    barrier.wait()
    for worker in workers:
        worker.join()
    print([worker.exitcode for worker in workers])


def row_task(array, number):
    return type(array).__name__, int(array[number - 1].sum()), task(number)


def joblib_with_an_array():
    import joblib
    import numpy

    columns = ARRAY_BYTES // 8 // len(TASKS)
    array = numpy.arange(len(TASKS) * columns).reshape(len(TASKS), columns)
    # joblib chooses this folder by itself if it has 2 GB free.
    with joblib.Parallel(WORKERS, temp_folder="/dev/shm") as parallel:
        repeat(lambda: parallel(joblib.delayed(row_task)(array, number) for number in TASKS))


def local_cluster():
    from dask.distributed import Client, LocalCluster

    with LocalCluster(n_workers=WORKERS, threads_per_worker=1, dashboard_address=None) as cluster, Client(cluster) as client:
        repeat(lambda: client.gather(client.map(task, TASKS, pure=False)))


KINDS = {
    "fork": lambda: pool("fork"),
    "forkserver": lambda: pool("forkserver"),
    "spawn": lambda: pool("spawn"),
    "maxtasksperchild": lambda: pool("fork", maxtasksperchild=TASKS_PER_CHILD),
    "terminate": terminate,
    "executor": executor,
    "primitives": primitives,
    "joblib": joblib_with_an_array,
    "dask": local_cluster,
}

if __name__ == "__main__":
    KINDS[sys.argv[1]]()
