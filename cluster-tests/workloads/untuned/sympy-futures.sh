# SymPy expands and factors polynomials in a ProcessPoolExecutor.
debian_packages="python3-sympy"

prepare() {
    cat >main.py <<'END'
import sys
from concurrent.futures import ProcessPoolExecutor
from sympy import expand, factor
from sympy.abc import x, y, z
def work(n):
    return str(factor(expand((x + y + z + n) ** 5 * (x - n * y + z) ** 4)))
if __name__ == "__main__":
    with ProcessPoolExecutor(4) as pool:
        print(*pool.map(work, range(2, 2 + 32 * int(sys.argv[1]))), sep="\n")
END
}

command="/usr/bin/python3 main.py $SCALE"
