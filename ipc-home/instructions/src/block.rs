//! Finds the instructions that one remote access executes.

use std::ops::Range;

use crate::admission::{self, Admitted, Kind, admit};
use crate::not_admitted::{NotAdmitted, Reason};
use crate::translation::Translation;

/// Maximum length of a block, in bytes of the program.
pub const CODE_BYTES_MAX: usize = 96;

/// Maximum number of conditional branches in a block, which keeps its translation within the limit.
pub(crate) const BRANCHES_MAX: usize = 16;

/// Consecutive admitted instructions, of which the first and the last access home-shared memory.
///
/// Between them are further accesses, instructions that use only registers, and conditional branches. A branch that is
/// taken leaves the block, even if its target is inside. No instruction writes a register from which a later one
/// computes its address, so all addresses are known before the block runs.
///
/// A load and the `cmpxchg` that follows it thus take one trip. With a trip between them, the `cmpxchg` would nearly
/// always lose to the processes at home.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Block {
    code: Vec<u8>,
    instructions: Vec<Admitted>,
    first_address: u64,
}

impl Block {
    /// Decodes the longest block at the start of `code`, for a thread whose general registers are `general`.
    ///
    /// `code` may have any length, and may end within an instruction. `is_home_shared` returns whether all of a range
    /// is in home-shared mappings. It is also called for operands that do not become part of the block.
    ///
    /// # Errors
    /// If the first instruction is not admitted, or has no memory operand that is wholly home-shared.
    pub fn decode(
        code: &[u8],
        general: &[u64; 16],
        is_home_shared: impl Fn(Range<u64>) -> bool,
    ) -> Result<Block, NotAdmitted> {
        let code = &code[..code.len().min(CODE_BYTES_MAX)];
        let first = admit(code, general, &is_home_shared)?;
        let Kind::Access { range: Range { start: first_address, .. }, .. } = first.kind else {
            return Err(NotAdmitted::new(Reason::OtherMemory, &admission::decode(code)));
        };
        let (mut offset, mut written, mut branches) = (first.len, first.written, 0);
        let (mut code_len, mut count) = (offset, 1);
        let mut instructions = vec![first];
        while let Ok(next) = admit(&code[offset..], general, &is_home_shared) {
            offset += next.len;
            match next.kind {
                Kind::Access { address_registers, .. } if address_registers & written != 0 => break,
                Kind::Access { .. } => (code_len, count) = (offset, instructions.len() + 1),
                Kind::Branch { .. } if branches == BRANCHES_MAX => break,
                Kind::Branch { .. } => branches += 1,
                Kind::RegistersOnly => {}
            }
            written |= next.written;
            instructions.push(next);
        }
        instructions.truncate(count);
        Ok(Block { code: code[..code_len].to_vec(), instructions, first_address })
    }

    /// Returns the length in bytes of the program. Decoding only those bytes gives the same block.
    #[must_use]
    pub fn code_len(&self) -> usize {
        self.code.len()
    }

    /// Returns whether the block reads or writes any of the [`VectorState`](crate::VectorState).
    #[must_use]
    pub fn uses_vector_registers(&self) -> bool {
        self.instructions.iter().any(|instruction| instruction.is_vector)
    }

    /// Returns the address of the first instruction's memory operand.
    #[must_use]
    pub fn first_address(&self) -> u64 {
        self.first_address
    }

    /// Returns code that has the block's effect at any address.
    #[must_use]
    pub fn translate(&self) -> Translation {
        Translation::new(&self.code, &self.instructions)
    }
}
