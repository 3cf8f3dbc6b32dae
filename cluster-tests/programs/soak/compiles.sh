# shellcheck shell=bash
# Compilers that run long enough to be adopted, under make and xargs. Their header changes between the builds.

prepare() {
    for i in $(seq 12); do
        {
            printf '#include <%s.h>\n' math stdio stdlib
            for j in $(seq 30); do
                echo "double f$j(double *v, int n) { double s = $i; for (int i = 0; i < n; i++) for (int j = i; j < n; j++)"
                echo "{ s += v[i] * sqrt(v[j] + $j); if (s > n) printf(\"%g\", v[j] /= s); } return s; }"
            done
            # The header is read after enough work for the compiler to be away.
            seq -f $'#if %.0f * 3 < 0\n#endif' 100000
            echo '#include "version.h"'
        } >"f$i.c"
    done
    # shellcheck disable=SC2016 # The variables are those of make.
    printf 'all: $(patsubst %%.c,%%.o,$(wildcard f*.c))\n%%.o: %%.c\n\tgcc -O2 -c $<\n' >Makefile
}

run() {
    for version in 1 2; do
        echo "int version = $version;" >version.h
        make -s -B -j6
        sha256sum ./*.o
    done
    echo 'int version = 3;' >version.h
    printf '%s\n' f*.c | xargs -P6 -n1 gcc -O2 -pipe -c
    sha256sum ./*.o
}
