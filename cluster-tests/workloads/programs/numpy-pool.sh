# multiprocessing.Pool with numpy: a bootstrap, with temporary arrays of 1.6 MB.
python_packages="numpy"

prepare() {
    cat >main.py <<'END'
import multiprocessing, sys
import numpy as np
data = np.random.default_rng(0).normal(size=200_000)
def work(seed):
    rng = np.random.default_rng(seed)
    return np.std([np.median(rng.choice(data, data.size)) for _ in range(60)])
if __name__ == "__main__":
    with multiprocessing.Pool(4) as pool:
        print(pool.map(work, range(64 * int(sys.argv[1]))))
END
}

command="$PYTHON main.py $SCALE"
