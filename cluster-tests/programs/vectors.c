// Uses the upper halves of the AVX registers continuously, whatever CPU features are reported to it.
#include <stdio.h>

int main(void)
{
    puts("ready");
    fflush(stdout);
    for (;;)
        __asm__ volatile("vcmpps $15, %%ymm1, %%ymm1, %%ymm1" : : : "xmm1");
}
