"""Computes on three workers, one on each node, and then runs a task that kills its worker."""

import os
import subprocess

import dask
from dask.distributed import Client, KilledWorker
from dask_jobqueue import SLURMCluster


def migrate(node):
    return subprocess.check_output(["sh", "migrate.sh", node], text=True).strip()


def square(number):
    return number * number


# Otherwise the failing task would be retried until it has killed all workers.
dask.config.set({"distributed.scheduler.allowed-failures": 0})
scheduler = {"host": "n1", "dashboard_address": None}
cluster = SLURMCluster(cores=1, memory="400MB", nanny=False, log_directory="logs", scheduler_options=scheduler)
with cluster, Client(cluster) as client:
    cluster.scale(jobs=3)
    client.wait_for_workers(3)
    workers = list(client.nthreads())
    moves = [client.submit(migrate, f"n{number}", workers=[worker]) for number, worker in enumerate(workers, 1)]
    print("workers at:", *client.gather(moves))

    squares = [client.submit(square, number, workers=[workers[number % 3]]) for number in range(30)]
    print("sum of squares:", client.submit(sum, squares).result())

    try:
        client.submit(os._exit, 3, workers=[workers[1]]).result()
    except KilledWorker as error:
        print("killed the worker at n2:", error.last_worker.address == workers[1])
    print("the others continue:", client.submit(square, 100, workers=[workers[2]]).result())
