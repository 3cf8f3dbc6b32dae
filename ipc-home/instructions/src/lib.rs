//! Decodes the instructions that access shared memory that stays at home, and translates them for the deputy.
//!
//! When a body's thread touches a home-shared mapping, the guest decodes a [`Block`] at the thread's `rip`, and sends
//! its bytes home with the [`CpuState`]. Home does not trust the guest: it decodes the bytes again, and has the shadow
//! thread run their [`Translation`]. Decoding does not depend on the CPU, so both nodes get the same block.
//!
//! Whatever the bytes and registers are, a translation:
//!
//! - touches only memory for which the caller's `is_home_shared` returned true;
//! - runs each instruction at most once, and then falls off its end, unless an instruction faults;
//! - changes only the general registers and [`STATUS_FLAGS`], and the [`VectorState`] if
//!   [`Block::uses_vector_registers`];
//! - does not depend on `rsp`, `rip` or a segment, and overwrites `rsp` with the number of its exit.
//!
//! An instruction can fault as it would natively: on a protected or truncated mapping, a misaligned operand, a division
//! or an unmasked floating-point exception.
#![forbid(unsafe_code)]

mod admission;
mod allow_list;
mod block;
mod not_admitted;
mod state;
mod translation;

pub use block::{Block, CODE_BYTES_MAX};
pub use not_admitted::NotAdmitted;
pub use state::{CpuState, STATUS_FLAGS, VectorState};
pub use translation::{TRANSLATION_BYTES_MAX, Translation};

#[cfg(test)]
mod tests;
