# shellcheck shell=bash
# A parallel build with a job server, and a run of its result.
prepare() {
    for i in $(seq 8); do
        echo "unsigned f$i(unsigned a) { for (unsigned i = 0; i < 999; i++) a = a * 31 + i * $i; return a; }" >"f$i.c"
    done
    {
        echo 'int printf(const char *, ...);'
        for i in $(seq 8); do echo "unsigned f$i(unsigned);"; done
        echo 'int main(void) {'
        for i in $(seq 8); do printf 'printf("%%u\\n", f%s(1));\n' "$i"; done
        echo '}'
    } >main.c
    # shellcheck disable=SC2016 # The variables are those of make.
    printf 'sums: main.o $(patsubst %%.c,%%.o,$(wildcard f*.c))\n\tgcc -o $@ $(sort $^)\n%%.o: %%.c\n\tgcc -O2 -pipe -c $<\n' >Makefile
}

run() {
    rm -f ./*.o sums
    make -j3 | sort
    sha256sum ./*.o sums
    ./sums
}
