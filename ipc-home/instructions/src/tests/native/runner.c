// Runs machine code with given registers and memory. Reads a `struct run` from standard input, and writes it back as
// the first signal found it. The code is surrounded by int3, and the data by inaccessible pages.
#define _GNU_SOURCE
#include <setjmp.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <sys/mman.h>
#include <ucontext.h>

enum { PAGE = 4096, CODE_MAX = 512, DATA = 0x10000000, STATUS_FLAGS = 0x8d5 };

static struct run {
    uint64_t general[16], flags, mxcsr, signal, signal_code;
    int64_t rip_offset;
    uint8_t xmm[16][16], code[CODE_MAX], data[PAGE];
} run;

static const int GENERAL[16] = {REG_RAX, REG_RCX, REG_RDX, REG_RBX, REG_RSP, REG_RBP, REG_RSI, REG_RDI,
                                REG_R8,  REG_R9,  REG_R10, REG_R11, REG_R12, REG_R13, REG_R14, REG_R15};
static uint8_t *start;
static sigjmp_buf stopped;

// Returning from this handler loads all registers at once.
static void enter(int signal, siginfo_t *info, void *context) {
    (void)signal, (void)info;
    mcontext_t *cpu = &((ucontext_t *)context)->uc_mcontext;
    for (int i = 0; i < 16; i++) cpu->gregs[GENERAL[i]] = run.general[i];
    cpu->gregs[REG_EFL] = (cpu->gregs[REG_EFL] & ~STATUS_FLAGS) | (run.flags & STATUS_FLAGS);
    cpu->gregs[REG_RIP] = (greg_t)start;
    memcpy(cpu->fpregs->_xmm, run.xmm, sizeof run.xmm);
    cpu->fpregs->mxcsr = run.mxcsr;
}

static void leave(int signal, siginfo_t *info, void *context) {
    mcontext_t *cpu = &((ucontext_t *)context)->uc_mcontext;
    for (int i = 0; i < 16; i++) run.general[i] = cpu->gregs[GENERAL[i]];
    run.flags = cpu->gregs[REG_EFL];
    // A trap reports the address after its int3.
    run.rip_offset = cpu->gregs[REG_RIP] - (greg_t)start - (signal == SIGTRAP);
    memcpy(run.xmm, cpu->fpregs->_xmm, sizeof run.xmm);
    run.mxcsr = cpu->fpregs->mxcsr;
    run.signal = signal;
    run.signal_code = info->si_code;
    siglongjmp(stopped, 1);
}

static void handle(int signal, void (*handler)(int, siginfo_t *, void *)) {
    struct sigaction action = {.sa_sigaction = handler, .sa_flags = SA_SIGINFO | SA_ONSTACK | SA_NODEFER};
    sigaction(signal, &action, NULL);
}

int main(void) {
    static uint8_t stack[1 << 17];
    int flags = MAP_PRIVATE | MAP_ANONYMOUS;
    uint8_t *code = mmap(NULL, PAGE, PROT_READ | PROT_WRITE | PROT_EXEC, flags, -1, 0);
    if (code == MAP_FAILED || sigaltstack(&(stack_t){.ss_sp = stack, .ss_size = sizeof stack}, NULL) ||
        mmap((void *)(DATA - PAGE), 3 * PAGE, PROT_NONE, flags | MAP_FIXED_NOREPLACE, -1, 0) == MAP_FAILED ||
        mprotect((void *)DATA, PAGE, PROT_READ | PROT_WRITE)) {
        perror("cannot map the runner's memory");
        return 1;
    }
    memset(code, 0xcc, PAGE);
    start = code + PAGE / 2;
    handle(SIGUSR1, enter);
    const int stops[] = {SIGTRAP, SIGSEGV, SIGBUS, SIGFPE, SIGILL};
    for (size_t i = 0; i < sizeof stops / sizeof *stops; i++) handle(stops[i], leave);
    while (fread(&run, sizeof run, 1, stdin) == 1) {
        memcpy(start, run.code, CODE_MAX);
        memcpy((void *)DATA, run.data, PAGE);
        if (!sigsetjmp(stopped, 0)) raise(SIGUSR1);
        memcpy(run.data, (void *)DATA, PAGE);
        if (fwrite(&run, sizeof run, 1, stdout) != 1 || fflush(stdout)) return 1;
    }
    return 0;
}
