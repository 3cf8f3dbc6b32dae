# SciPy's differential_evolution fits an oscillator, with a pool that synchronises after each generation.
python_packages="scipy"

prepare() {
    cat >main.py <<'END'
import sys
from scipy.integrate import solve_ivp
from scipy.optimize import differential_evolution
def error(p):
    path = solve_ivp(lambda t, y: (y[1], p[0] * (1 - y[0] ** 2) * y[1] - p[1] * y[0]), (0, 60), (2, 0), rtol=1e-7)
    return abs(path.y[1].max() - 4)
if __name__ == "__main__":
    generations = 4 * int(sys.argv[1])
    print(differential_evolution(error, [(1, 3)] * 2, maxiter=generations, seed=0, polish=False, updating="deferred", workers=4).x)
END
}

command="$PYTHON main.py $SCALE"
