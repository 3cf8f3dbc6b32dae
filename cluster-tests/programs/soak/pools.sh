# shellcheck shell=bash
# Python's pools of processes and of threads, with semaphores and a counter in shared memory.
prepare() {
    cat >pools.py <<'END'
import hashlib
import multiprocessing
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor


def digest(number):
    data = b"".join(b"%d" % (i * number) for i in range(30000))
    return hashlib.sha256(data).hexdigest()


def counted_digest(number):
    with counter.get_lock():
        counter.value += number
    return digest(number)


def show(digests):
    print(hashlib.sha256("".join(digests).encode()).hexdigest(), flush=True)


if __name__ == "__main__":
    fork = multiprocessing.get_context("fork")
    counter = fork.Value("q")
    with fork.Pool(3) as pool:
        show(pool.map(counted_digest, range(30), 1))
    print(counter.value, flush=True)
    with ProcessPoolExecutor(2, multiprocessing.get_context("spawn")) as pool:
        show(pool.map(digest, range(20)))
    with ThreadPoolExecutor(3) as pool:
        show(pool.map(digest, range(10)))
END
}

run() {
    python3 pools.py
}
