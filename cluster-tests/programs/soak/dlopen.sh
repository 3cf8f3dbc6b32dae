# shellcheck shell=bash
# Two processes load and unload libraries, whose .data and .bss must be fresh each time.
prepare() {
    cat >library.c <<'END'
static unsigned data[6000] = {[0 ... 5999] = N}, bss[6000 * N];

unsigned sum(unsigned round)
{
    unsigned sum = round;
    for (unsigned i = 0; i < 6000; i++)
        sum = sum * 31 + data[i], data[i] = sum;
    for (unsigned i = 0; i < 6000 * N; i++)
        sum = sum * 31 + bss[i], bss[i] = sum;
    return sum;
}
END
    cat >load.c <<'END'
#include <dlfcn.h>
#include <stdio.h>
#include <unistd.h>

int main(void)
{
    for (unsigned round = 0; round < 150; round++) {
        char name[32];
        sprintf(name, "./library%u.so", 1 + round % 3);
        void *library = dlopen(name, RTLD_NOW);
        if (!library)
            return fprintf(stderr, "%s\n", dlerror()), 1;
        /* Leaves time for a migration to begin before the library's pages are touched. */
        usleep(1000);
        printf("%u\n", ((unsigned (*)(unsigned))dlsym(library, "sum"))(round));
        dlclose(library);
    }
}
END
    for n in 1 2 3; do gcc -O1 -shared -fPIC -DN=$n -o "library$n.so" library.c; done
    gcc -O1 -o load load.c -ldl
}

run() {
    ./load >second &
    ./load | sha256sum
    wait $!
    sha256sum second
}
