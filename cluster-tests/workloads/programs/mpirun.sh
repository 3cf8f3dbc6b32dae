# Open MPI with its defaults; the ranks communicate once, at the end.
debian_packages="libopenmpi-dev openmpi-bin"
run_flags="--cores 4"

prepare() {
    mpicc -O2 -DSCALE="$SCALE" -o pi -x c - <<'END'
#include <mpi.h>
#include <stdio.h>
#include <stdlib.h>
int main(int argc, char **argv) {
    int rank, size;
    long hits = 0, all;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    srand48(rank);
    for (long i = rank; i < 800000000L * SCALE; i += size) {
        double x = drand48(), y = drand48();
        hits += x * x + y * y < 1;
    }
    MPI_Reduce(&hits, &all, 1, MPI_LONG, MPI_SUM, 0, MPI_COMM_WORLD);
    if (!rank) printf("%ld\n", all);
    return MPI_Finalize();
}
END
}

command="mpirun --oversubscribe -np 4 ./pi"
