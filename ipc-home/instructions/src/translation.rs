//! Turns a block into code that the shadow thread can run.
//!
//! Instructions are copied unchanged, except that every branch leads to the end. `rsp` reports which exit was taken,
//! because no admitted instruction uses it, and a `mov` to it changes no flag:
//!
//! ```text
//! mov rax, [rdi]               mov rax, [rdi]
//! test eax, eax                test eax, eax
//! je elsewhere                 mov esp, 0
//!                              je end
//! lea rdx, [rax - 1]           lea rdx, [rax - 1]
//! lock cmpxchg [rdi], rdx      lock cmpxchg [rdi], rdx
//!                              mov esp, 1
//!                         end:
//! ```

use crate::admission::{Admitted, Kind};
use crate::block::{BRANCHES_MAX, CODE_BYTES_MAX};

/// Maximum length of a translation in bytes, without the caller's epilogue.
pub const TRANSLATION_BYTES_MAX: usize = 512;

/// The opcode of `mov esp, imm32`.
const MOV_ESP: u8 = 0xbc;
/// The length of that instruction, in bytes.
const MOV_ESP_BYTES: usize = 5;
/// The opcode of `jo rel32`. Those of the other conditions follow it.
const BRANCH: [u8; 2] = [0x0f, 0x80];
/// The length of that instruction, in bytes.
const BRANCH_BYTES: usize = 6;

const _: () = assert!(
    CODE_BYTES_MAX + BRANCHES_MAX * (MOV_ESP_BYTES + BRANCH_BYTES) + MOV_ESP_BYTES <= TRANSLATION_BYTES_MAX
);

/// Position-independent code with the effect of a [`Block`](crate::Block).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Translation {
    code: Vec<u8>,
    /// For each exit, where the program continues, relative to the block's start.
    exits: Vec<i64>,
    /// For each instruction, its offset in `code` and the offset in the block that has the same state.
    origins: Vec<(usize, i64)>,
}

impl Translation {
    pub(crate) fn new(mut program: &[u8], instructions: &[Admitted]) -> Translation {
        let mut translation = Translation { code: Vec::new(), exits: Vec::new(), origins: Vec::new() };
        let mut branch_ends = Vec::new();
        let mut origin = 0;
        for instruction in instructions {
            let bytes;
            (bytes, program) = program.split_at(instruction.len);
            if let Kind::Branch { condition, distance } = instruction.kind {
                translation.push_exit(origin, origin + distance);
                translation.push(origin, &[BRANCH[0], BRANCH[1] + condition, 0, 0, 0, 0]);
                branch_ends.push(translation.code.len());
            } else {
                translation.push(origin, bytes);
            }
            origin += i64::from(narrow(instruction.len));
        }
        translation.push_exit(origin, origin);
        for end in branch_ends {
            let displacement = narrow(translation.code.len() - end).to_le_bytes();
            translation.code[end - displacement.len()..end].copy_from_slice(&displacement);
        }
        translation
    }

    fn push(&mut self, origin: i64, instruction: &[u8]) {
        self.origins.push((self.code.len(), origin));
        self.code.extend_from_slice(instruction);
    }

    /// Appends the instruction that selects a new exit, which continues the program at `target`.
    fn push_exit(&mut self, origin: i64, target: i64) {
        self.push(origin, &[MOV_ESP]);
        self.code.extend(narrow(self.exits.len()).to_le_bytes());
        self.exits.push(target);
    }

    /// Returns the code. It ends by falling off its end, where the caller appends an epilogue that needs no stack.
    #[must_use]
    pub fn code(&self) -> &[u8] {
        &self.code
    }

    /// Returns the program's new `rip` minus its old one, given the `rsp` that a complete run left.
    #[must_use]
    pub fn exit_rip_offset(&self, rsp: u64) -> Option<i64> {
        self.exits.get(usize::try_from(rsp).ok()?).copied()
    }

    /// Returns the program's new `rip` minus its old one, if the run stopped before the instruction at `offset` of
    /// [`code`](Self::code) took effect. Zero means that nothing ran. Returns `None` if no instruction starts there.
    #[must_use]
    pub fn fault_rip_offset(&self, offset: usize) -> Option<i64> {
        self.origins.iter().find(|(start, _)| *start == offset).map(|(_, origin)| *origin)
    }
}

fn narrow(number: usize) -> u32 {
    u32::try_from(number).expect("lengths and counts are within TRANSLATION_BYTES_MAX")
}
