// The ranks exchange sums, which the first one prints to the pseudo-terminal that mpirun has given it.
#include <mpi.h>
#include <stdio.h>
#include <unistd.h>

int main(int argc, char **argv) {
    int rank;
    unsigned long sum = 1;
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    for (int round = 0; round < 1500; round++) {
        unsigned long part = sum * 6364136223846793005UL + rank;
        MPI_Allreduce(&part, &sum, 1, MPI_UNSIGNED_LONG, MPI_SUM, MPI_COMM_WORLD);
        sum ^= sum >> 29;
        if (rank == 0) printf("%d %lx %d\n", round, sum, isatty(1));
        usleep(1000);
    }
    return MPI_Finalize();
}
