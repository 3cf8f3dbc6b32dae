# dask's LocalCluster with a chunked array.
python_packages="dask distributed numpy"

prepare() {
    cat >main.py <<'END'
import sys
from dask.distributed import Client, LocalCluster
if __name__ == "__main__":
    import dask.array as da
    with LocalCluster(n_workers=4, threads_per_worker=1, dashboard_address=None) as cluster, Client(cluster):
        x = da.random.default_rng(0).normal(size=(12000 * int(sys.argv[1]), 12000), chunks=2000)
        print(round((da.sin(x) * da.cos(x) + da.exp(-x * x)).std(axis=0).mean().compute(), 10))
END
}

command="$PYTHON main.py $SCALE"
