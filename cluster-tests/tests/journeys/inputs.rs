//! Deterministic input data for the programs, unlike any file at a guest.

use inner_loops::text::{SEED, next_random};

pub(crate) use inner_loops::text::generate as text;

/// Generates a C program with this many functions, which keeps an optimising compiler busy for a while.
pub(crate) fn c_source(functions: usize) -> Vec<u8> {
    let mut source = String::from("#include <stdint.h>\n#include <stdio.h>\n#include <string.h>\n");
    let mut state = SEED;
    for number in 0..functions {
        state = next_random(state);
        let (a, b, c) = (state >> 56, (state >> 40) & 0xffff, (state >> 32) & 0xff);
        source.push_str(&format!(
            "uint64_t f{number}(uint64_t *v, int n)\n{{\n  uint64_t s = {b};\n  for (int i = 0; i < n; i++) {{\n    \
             switch ((v[i] + {c}) % 7) {{\n    case 0: s += v[i] * {a}; break;\n    case 1: s ^= v[i] >> {}; break;\n    \
             case 2: for (int j = 0; j < i; j++) s = s * 31 + v[j]; break;\n    case 3: s -= v[n - 1 - i]; break;\n    \
             default: v[i] = s * {b}; }}\n  }}\n  return s;\n}}\n",
            a % 60 + 1,
        ));
    }
    source.push_str("int main(void) { return 0; }\n");
    source.into_bytes()
}
