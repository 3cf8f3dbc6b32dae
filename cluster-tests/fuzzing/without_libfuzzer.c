// The instrumentation's callbacks, for the binaries of a fuzzing build that do not link libFuzzer.

#define IGNORE(name) __attribute__((weak)) void __sanitizer_cov_##name(void) {}
#define IGNORE_SIZES(name) IGNORE(name##1) IGNORE(name##2) IGNORE(name##4) IGNORE(name##8)

IGNORE(8bit_counters_init)
IGNORE(pcs_init)
IGNORE(trace_pc_indir)
IGNORE(trace_switch)
IGNORE_SIZES(trace_cmp)
IGNORE_SIZES(trace_const_cmp)
