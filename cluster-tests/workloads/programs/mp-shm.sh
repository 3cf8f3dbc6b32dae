# The bootstrap of numpy-pool, with its input in multiprocessing.shared_memory, which the workers only read.
python_packages="numpy"

prepare() {
    cat >main.py <<'END'
import multiprocessing, sys
from multiprocessing.shared_memory import SharedMemory
import numpy as np
N = 200_000
def work(name, seed):
    memory, rng = SharedMemory(name), np.random.default_rng(seed)
    data = np.ndarray(N, buffer=memory.buf)
    spread = np.std([np.median(rng.choice(data, N)) for _ in range(32)])
    memory.close()
    return spread
if __name__ == "__main__":
    memory = SharedMemory(create=True, size=8 * N)
    np.ndarray(N, buffer=memory.buf)[:] = np.random.default_rng(0).normal(size=N)
    with multiprocessing.Pool(4) as pool:
        print(pool.starmap(work, [(memory.name, seed) for seed in range(64 * int(sys.argv[1]))]))
    memory.close()
    memory.unlink()
END
}

command="$PYTHON main.py $SCALE"
