"""Lets the workers of dask's LocalCluster hash blocks that they send to each other."""

import hashlib
import time

from distributed import Client, LocalCluster


def block(seed: int) -> bytes:
    return hashlib.shake_128(bytes([seed])).digest(300_000)


def mix(first: bytes, second: bytes) -> bytes:
    time.sleep(0.02)
    return hashlib.shake_128(first + second).digest(len(first))


if __name__ == "__main__":
    with LocalCluster(n_workers=2, threads_per_worker=1) as cluster, Client(cluster) as client:
        blocks = client.map(block, range(8))
        for _ in range(40):
            blocks = client.map(mix, blocks, blocks[1:] + blocks[:1])
            print(hashlib.sha256(b"".join(client.gather(blocks))).hexdigest(), flush=True)
        # A worker that dask had replaced would give the same results.
        print(sum(event["action"] == "add-worker" for _, event in client.get_events("all")))
