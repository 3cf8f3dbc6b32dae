//! Why an access cannot be executed at home.

use std::fmt;

use iced_x86::{Instruction, Mnemonic};

/// The instruction cannot start a block. It displays as a noun phrase, such as "`rep movsb` on shared memory".
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NotAdmitted {
    reason: Reason,
    repeats: bool,
    mnemonic: Mnemonic,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Reason {
    /// The bytes are truncated, or no instruction that the decoder knows.
    Unknown,
    /// The instruction has a VEX or EVEX prefix.
    Avx,
    /// The mnemonic is not on the allow-list.
    NotListed,
    /// The mnemonic is on the allow-list, but not with these prefixes or operands.
    Form,
    /// The instruction has no memory operand that is wholly home-shared.
    OtherMemory,
}

impl NotAdmitted {
    pub(crate) fn new(reason: Reason, instruction: &Instruction) -> NotAdmitted {
        let repeats = instruction.is_string_instruction() && instruction.has_rep_prefix();
        NotAdmitted { reason, repeats, mnemonic: instruction.mnemonic() }
    }
}

impl fmt::Display for NotAdmitted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let prefix = if self.repeats { "rep " } else { "" };
        let name = format!("{prefix}{:?}", self.mnemonic).to_lowercase();
        match self.reason {
            Reason::Unknown => write!(f, "an unknown instruction on shared memory"),
            Reason::Avx => write!(f, "an AVX instruction on shared memory"),
            Reason::NotListed => write!(f, "`{name}` on shared memory"),
            Reason::Form => write!(f, "an unsupported form of `{name}` on shared memory"),
            Reason::OtherMemory => write!(f, "`{name}` with an operand that is not wholly in shared memory"),
        }
    }
}

impl std::error::Error for NotAdmitted {}
