//! Where the registers of a remote access are in the structures of ptrace(2).

use instructions::VectorState;
use machine::sys::ptrace::Registers;

/// Returns the general registers in the order of their encoding.
pub(crate) fn general(registers: &Registers) -> [u64; 16] {
    general_fields(&mut { *registers }).map(|field| *field)
}

/// Returns `base` with these general registers, which are in the order of their encoding.
pub(crate) fn with_general(mut base: Registers, general: [u64; 16]) -> Registers {
    general_fields(&mut base).into_iter().zip(general).for_each(|(field, value)| *field = value);
    base
}

fn general_fields(registers: &mut Registers) -> [&mut u64; 16] {
    let Registers { rax, rcx, rdx, rbx, rsp, rbp, rsi, rdi, r8, r9, r10, r11, r12, r13, r14, r15, .. } =
        registers;
    [rax, rcx, rdx, rbx, rsp, rbp, rsi, rdi, r8, r9, r10, r11, r12, r13, r14, r15]
}

/// Returns the SSE registers of an FXSAVE area.
pub(crate) fn vector_state(area: &[u8; FXSAVE_BYTES]) -> Box<VectorState> {
    let (mut xmm, mut mxcsr) = ([[0; 16]; 16], [0; 4]);
    xmm.as_flattened_mut().copy_from_slice(&area[XMM_BYTES]);
    mxcsr.copy_from_slice(&area[MXCSR_BYTES]);
    Box::new(VectorState { xmm, mxcsr: u32::from_le_bytes(mxcsr) })
}

/// Returns an FXSAVE area with other SSE registers.
pub(crate) fn with_vector_state(mut area: [u8; FXSAVE_BYTES], vector: &VectorState) -> [u8; FXSAVE_BYTES] {
    area[XMM_BYTES].copy_from_slice(vector.xmm.as_flattened());
    area[MXCSR_BYTES].copy_from_slice(&vector.mxcsr.to_le_bytes());
    area
}

/// The size of an FXSAVE area, and the positions of the SSE registers in it.
pub(crate) const FXSAVE_BYTES: usize = 512;
const MXCSR_BYTES: std::ops::Range<usize> = 24..28;
const XMM_BYTES: std::ops::Range<usize> = 160..416;
