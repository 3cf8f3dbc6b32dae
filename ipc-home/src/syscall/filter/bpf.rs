//! Classic BPF: the few instructions a seccomp filter needs, and a search tree over ranges of numbers.

pub use migration::arrive::body::BpfInstruction as Instruction;

/// Loads a 32-bit word of `struct seccomp_data` into the accumulator.
pub(super) const fn load(offset: u32) -> Instruction {
    Instruction { code: LD_W_ABS, jt: 0, jf: 0, k: offset }
}

/// Returns the BPF instruction that ends the filter with the seccomp action `k`.
pub(super) const fn return_value(k: u32) -> Instruction {
    Instruction { code: RET_K, jt: 0, jf: 0, k }
}

/// Skips `count` instructions.
pub(super) const fn skip(count: u32) -> Instruction {
    Instruction { code: JA, jt: 0, jf: 0, k: count }
}

/// Skips `count` instructions if the accumulator is `k`.
pub(super) const fn skip_if_equal(k: u32, count: u8) -> Instruction {
    Instruction { code: JEQ_K, jt: count, jf: 0, k }
}

/// Skips `count` instructions unless the accumulator is `k`.
pub(super) const fn skip_unless_equal(k: u32, count: u8) -> Instruction {
    Instruction { code: JEQ_K, jt: 0, jf: count, k }
}

/// Skips `count` instructions if the accumulator is below `k`.
pub(super) const fn skip_if_below(k: u32, count: u8) -> Instruction {
    Instruction { code: JGE_K, jt: 0, jf: count, k }
}

/// Skips `count` instructions unless the accumulator is below `k`.
pub(super) const fn skip_unless_below(k: u32, count: u8) -> Instruction {
    Instruction { code: JGE_K, jt: count, jf: 0, k }
}

/// Shifts the accumulator to the left.
pub(super) const fn shift_left(bits: u32) -> Instruction {
    Instruction { code: LSH_K, jt: 0, jf: 0, k: bits }
}

/// Shifts the accumulator to the right.
pub(super) const fn shift_right(bits: u32) -> Instruction {
    Instruction { code: RSH_K, jt: 0, jf: 0, k: bits }
}

/// Stores the accumulator in a scratch word.
pub(super) const fn store_scratch(word: u32) -> Instruction {
    Instruction { code: ST, jt: 0, jf: 0, k: word }
}

/// Loads a scratch word into the accumulator.
pub(super) const fn load_scratch(word: u32) -> Instruction {
    Instruction { code: LD_MEM, jt: 0, jf: 0, k: word }
}

/// Copies the accumulator to the index register.
pub(super) const COPY_A_TO_X: Instruction = Instruction { code: 0x07, jt: 0, jf: 0, k: 0 };
/// Adds the index register to the accumulator.
pub(super) const ADD_X: Instruction = Instruction { code: 0x0c, jt: 0, jf: 0, k: 0 };
/// Sets the bits of the index register in the accumulator.
pub(super) const OR_X: Instruction = Instruction { code: 0x4c, jt: 0, jf: 0, k: 0 };

/// Clears every bit of the accumulator that is not in `mask`.
pub(super) const fn and_mask(mask: u32) -> Instruction {
    Instruction { code: AND_K, jt: 0, jf: 0, k: mask }
}

/// Placeholder for a leaf of [`range_search`]. [`patch_exit_jumps`] turns it into a jump past the whole tree.
pub(super) const JUMP_PAST_SEARCH: Instruction = skip(u32::MAX);

/// Patches every [`JUMP_PAST_SEARCH`] to jump to the first instruction after `code`.
pub(super) fn patch_exit_jumps(mut code: Vec<Instruction>) -> Vec<Instruction> {
    let end = instruction_count(&code);
    for (at, instruction) in (0..).zip(&mut code) {
        if *instruction == JUMP_PAST_SEARCH {
            *instruction = skip(end - at - 1);
        }
    }
    code
}

/// Generates BPF code for a binary search for the range of numbers that contains the accumulator. Each range in `runs`
/// is given as its first number and the input for `leaf`, which generates its code. The last range is unbounded.
pub(super) fn range_search<T: Copy>(
    runs: &[(u32, T)],
    leaf: impl Fn(T) -> Vec<Instruction> + Copy,
) -> Vec<Instruction> {
    if let [(_, only)] = runs {
        return leaf(*only);
    }
    let (lower, upper) = runs.split_at(runs.len() / 2);
    let below = range_search(lower, leaf);
    let mut code = match u8::try_from(below.len()) {
        Ok(count) => vec![skip_unless_below(upper[0].0, count)],
        Err(_) => vec![skip_if_below(upper[0].0, 1), skip(instruction_count(&below))],
    };
    code.extend(below);
    code.extend(range_search(upper, leaf));
    code
}

fn instruction_count(code: &[Instruction]) -> u32 {
    u32::try_from(code.len()).expect("a filter has at most 4096 instructions")
}

pub(super) const LD_W_ABS: u16 = 0x20;
pub(super) const RET_K: u16 = 0x06;
pub(super) const JA: u16 = 0x05;
pub(super) const JEQ_K: u16 = 0x15;
pub(super) const JGE_K: u16 = 0x35;
pub(super) const AND_K: u16 = 0x54;
pub(super) const LSH_K: u16 = 0x64;
pub(super) const RSH_K: u16 = 0x74;
pub(super) const ST: u16 = 0x02;
pub(super) const LD_MEM: u16 = 0x60;
