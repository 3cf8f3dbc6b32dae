//! The registers that travel with a remote access.

use serde::{Deserialize, Serialize};

/// The bits of `rflags` that a block may read or write: CF, PF, AF, ZF, SF and OF.
pub const STATUS_FLAGS: u64 = 0x8d5;

/// A thread's registers before or after a block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CpuState {
    /// The general registers in the order of their encoding: `rax`, `rcx`, `rdx`, `rbx`, `rsp`, `rbp`, `rsi`, `rdi`,
    /// then `r8` to `r15`.
    pub general: [u64; 16],
    /// `rflags`, of which only [`STATUS_FLAGS`] count.
    pub flags: u64,
    /// Present if the block [uses vector registers](crate::Block::uses_vector_registers).
    pub vector: Option<Box<VectorState>>,
}

/// The SSE registers. SSE instructions leave the upper parts of the AVX registers unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VectorState {
    /// `xmm0` to `xmm15`, in the byte order of memory.
    pub xmm: [[u8; 16]; 16],
    /// The rounding mode, and the masks and flags of floating-point exceptions.
    pub mxcsr: u32,
}
