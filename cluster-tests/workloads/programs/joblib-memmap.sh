# joblib gives the same array of 32 MB to 48 tasks, as a memory-mapped file.
python_packages="joblib numpy"

prepare() {
    cat >main.py <<'END'
import sys
import numpy as np
from joblib import Parallel, delayed
def work(data, k):
    return sum(np.sin(row * k).sum() + np.cos(row * k).sum() for row in data)
data = np.random.default_rng(0).normal(size=(1000, 4000))
print(Parallel(4)(delayed(work)(data, 1 + k % 48) for k in range(48 * int(sys.argv[1]))))
END
}

command="$PYTHON main.py $SCALE"
