//! Common ways to start worker processes. Except in the builds, the workers compute until the file `stop` exists.

/// A program with workers, whose output is the same in every run.
#[derive(Clone, Copy)]
pub(crate) struct Workload {
    pub(crate) name: &'static str,
    /// Programs that must be installed.
    pub(crate) needs: &'static [&'static str],
    /// Names and contents of the files in its directory.
    pub(crate) files: &'static [(&'static str, &'static str)],
    pub(crate) command: &'static str,
    /// Expected number of output lines, so that two runs that do nothing do not pass as equal.
    pub(crate) lines: usize,
}

pub(crate) const SCRIPT: Workload = Workload {
    name: "script",
    needs: &[],
    files: &[("script", "for n in {1..8}; do compute $n >result.$n & done\nwait\ncat result.*\n")],
    command: "bash script",
    lines: 8,
};

pub(crate) const XARGS: Workload = Workload {
    name: "xargs",
    needs: &[],
    files: &[("script", "set -o pipefail\nseq 12 | xargs -P 8 -n 1 compute | sort -n\n")],
    command: "bash script",
    lines: 12,
};

/// Workloads that need packages which only the full test run installs.
pub(crate) const HEAVY: [Workload; 5] = [
    Workload {
        name: "parallel",
        needs: &["parallel"],
        files: &[],
        command: "parallel --keep-order -j 8 compute ::: 1 2 3 4 5 6 7 8 9 10 11 12",
        lines: 12,
    },
    Workload {
        name: "make_of_heavy_files",
        needs: &["make", "g++"],
        files: &[("Makefile", HEAVY_MAKEFILE), ("unit.cpp", HEAVY_SOURCE)],
        command: "make -s -B -j 8",
        lines: 8,
    },
    Workload {
        name: "pytest_xdist",
        needs: &["pytest-3", "python:xdist"],
        files: &[("test_rounds.py", PYTEST), ("script", PYTEST_SCRIPT)],
        command: "bash script",
        lines: 8,
    },
    Workload {
        name: "mclapply",
        needs: &["Rscript"],
        files: &[("rounds.R", MCLAPPLY)],
        command: "Rscript rounds.R",
        lines: 8,
    },
    Workload {
        name: "mpi_over_tcp",
        needs: &["mpicc", "mpirun"],
        files: &[("rounds.c", MPI), ("script", MPI_SCRIPT)],
        command: "bash script",
        lines: 8,
    },
];

pub(crate) const SMALL_BUILD: Workload = Workload {
    name: "make_of_small_files",
    needs: &["make", "gcc"],
    files: &[("Makefile", SMALL_MAKEFILE), ("unit.c", SMALL_SOURCE)],
    command: "make -s -B -j 8",
    lines: 100,
};

const SMALL_MAKEFILE: &str = "\
objects := $(patsubst %,%.o,$(shell seq 100))
all: $(objects)
\tsha256sum $^
$(objects): %.o: unit.c
\tgcc -O2 -DUNIT=$* -c -o $@ $<
";

const SMALL_SOURCE: &str = r#"
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
int print(const char *text) { return printf("%d %zu %d\n", UNIT, strlen(text), atoi(text)); }
"#;

const HEAVY_MAKEFILE: &str = "\
objects := $(patsubst %,%.o,$(shell seq 8))
all: $(objects)
\tsha256sum $^
$(objects): %.o: unit.cpp
\tg++ -O2 -DUNIT=$* -frandom-seed=$* -c -o $@ $<
";

/// The compiler instantiates and optimizes templates for several seconds after it has read the headers.
const HEAVY_SOURCE: &str = r"
#include <algorithm>
#include <map>
#include <regex>
#include <string>
#include <vector>
template <int N> struct Key {
    int value;
    bool operator<(const Key &other) const { return value % (N + UNIT) < other.value % (N + UNIT); }
};
template <int N> std::size_t count(const std::vector<int> &values) {
    std::vector<Key<N>> keys;
    for (int value : values) keys.push_back({value});
    std::stable_sort(keys.begin(), keys.end());
    std::map<Key<N>, std::string> names;
    for (auto key : keys) names[key] += std::to_string(key.value);
    if constexpr (N > 0) return names.size() + count<N - 1>(values);
    return names.size();
}
std::size_t unit(const std::vector<int> &values, const std::string &text) {
    return count<4>(values) + std::regex_match(text, std::regex(text));
}
";

/// The pytest report contains timings, so the results are read from files instead.
const PYTEST_SCRIPT: &str = "\
rm -f result.*
pytest-3 -q -n 8 test_rounds.py >&2 && cat result.*
";

const PYTEST: &str = r"
import os, pathlib, pytest

@pytest.mark.parametrize('seed', range(1, 9))
def test_rounds(seed):
    while True:
        x = seed
        for _ in range(500_000):
            x = x * 48271 % 2147483647
        assert x == seed * pow(48271, 500_000, 2147483647) % 2147483647
        if os.path.exists('stop'):
            break
    pathlib.Path(f'result.{seed}').write_text(f'{seed} {x}\n')
";

const MCLAPPLY: &str = r"
one_round <- function(x) { for (i in 1:1000000) x <- (x * 48271) %% 2147483647; x }
work <- function(seed) {
    result <- one_round(seed)
    while (!file.exists('stop')) stopifnot(one_round(seed) == result)
    sprintf('%d %.0f', seed, result)
}
writeLines(unlist(parallel::mclapply(1:8, work, mc.cores = 8)))
";

/// Without `--cores`, Open MPI and PMIx use shared memory, which would keep the ranks at home.
const MPI_SCRIPT: &str = "\
mpicc -O2 -o rounds rounds.c || exit
env $(homing run --cores 8 -- env | grep _MCA_) mpirun ./rounds
";

/// The ranks exchange their results after every round. Rounds are long, because a rank that waits polls its sockets.
const MPI: &str = r#"
#include <mpi.h>
#include <stdio.h>
#include <unistd.h>
int main(int argc, char **argv) {
    int rank, size, stop = 0;
    long results[8];
    MPI_Init(&argc, &argv);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    MPI_Comm_size(MPI_COMM_WORLD, &size);
    while (!stop) {
        long x = rank + 1;
        for (long step = 0; step < 400000000; step++) x = x * 48271 % 2147483647;
        MPI_Allgather(&x, 1, MPI_LONG, results, 1, MPI_LONG, MPI_COMM_WORLD);
        stop = access("stop", F_OK) == 0;
        MPI_Bcast(&stop, 1, MPI_INT, 0, MPI_COMM_WORLD);
    }
    for (int other = 0; rank == 0 && other < size; other++) printf("%d %ld\n", other, results[other]);
    return MPI_Finalize();
}
"#;
