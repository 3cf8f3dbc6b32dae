# pytest-xdist runs a part of the test suite of NetworkX.
python_packages="networkx numpy pytest pytest-xdist scipy"

prepare() {
    cat >repeat.py <<'END'
import os
import pytest
@pytest.fixture(autouse=True, scope="session", params=range(int(os.environ["SCALE"])))
def repetition():
    pass
END
}

command="$PYTHON -m pytest -n 4 -q -rA -p repeat -p no:cacheprovider --pyargs networkx.algorithms.{connectivity,flow,community} >report"

result() { grep -E '^(PASSED|FAILED|ERROR)' report | sort; }
