//! The only instructions that home executes for a guest.
//!
//! All have an exactly specified result, apart from undefined flags, and the same meaning on every x86-64 CPU. That
//! excludes `tzcnt` and `lzcnt`, which older CPUs execute as `bsf` and `bsr`, and approximations such as `rcpss`.
//! A mnemonic can also name forms with other operands, such as `mov` to a segment register or the string instruction
//! `movsd`. [`admission`](crate::admission) rejects those.

use iced_x86::{Code, Mnemonic, Mnemonic::*};

/// Instructions on general registers.
#[rustfmt::skip]
pub(crate) const INTEGER: &[Mnemonic] = &[
    Mov, Movzx, Movsx, Movsxd, Lea, Bswap, Nop, Pause,
    Cbw, Cwde, Cdqe, Cwd, Cdq, Cqo,
    Cmp, Test, Add, Sub, Adc, Sbb, And, Or, Xor, Inc, Dec, Neg, Not,
    Mul, Imul, Div, Idiv,
    Shl, Shr, Sar, Rol, Ror, Rcl, Rcr,
    Bt, Bts, Btr, Btc,
    Xchg, Xadd, Cmpxchg, Cmpxchg8b, Cmpxchg16b,
    Seto, Setno, Setb, Setae, Sete, Setne, Setbe, Seta, Sets, Setns, Setp, Setnp, Setl, Setge, Setle, Setg,
    Cmovo, Cmovno, Cmovb, Cmovae, Cmove, Cmovne, Cmovbe, Cmova,
    Cmovs, Cmovns, Cmovp, Cmovnp, Cmovl, Cmovge, Cmovle, Cmovg,
];

/// Instructions of SSE and SSE2. Some use only `mxcsr`, such as `cvtsd2si` from memory.
#[rustfmt::skip]
pub(crate) const VECTOR: &[Mnemonic] = &[
    Movd, Movq, Movss, Movsd, Movaps, Movapd, Movups, Movupd, Movdqa, Movdqu,
    Movlps, Movlpd, Movhps, Movhpd, Movlhps, Movhlps,
    Addss, Addsd, Subss, Subsd, Mulss, Mulsd, Divss, Divsd, Sqrtss, Sqrtsd, Minss, Minsd, Maxss, Maxsd,
    Cmpss, Cmpsd, Comiss, Comisd, Ucomiss, Ucomisd,
    Cvtsi2ss, Cvtsi2sd, Cvtss2sd, Cvtsd2ss, Cvtss2si, Cvtsd2si, Cvttss2si, Cvttsd2si,
    Andps, Andpd, Andnps, Andnpd, Orps, Orpd, Xorps, Xorpd, Pand, Pandn, Por, Pxor,
    // Compilers combine the updates of adjacent fields with these.
    Paddd, Paddq, Psubd, Psubq, Addps, Addpd, Subps, Subpd, Mulps, Mulpd, Divps, Divpd,
    Punpckldq, Punpcklqdq, Unpcklps, Unpcklpd, Unpckhpd, Pshufd, Shufps, Shufpd,
];

/// Conditional branches, in the order of the condition's number in the opcode.
pub(crate) const BRANCHES: [Mnemonic; 16] =
    [Jo, Jno, Jb, Jae, Je, Jne, Jbe, Ja, Js, Jns, Jp, Jnp, Jl, Jge, Jle, Jg];

/// Forms of the listed mnemonics that are undocumented, or that differ between CPUs.
pub(crate) const EXCLUDED_FORMS: &[Code] = &[
    Code::Bswap_r16,
    Code::Movsxd_r16_rm16,
    Code::Movsxd_r32_rm32,
    Code::Movzx_r16_rm16,
    Code::Movsx_r16_rm16,
    Code::Test_rm8_imm8_F6r1,
    Code::Test_rm16_imm16_F7r1,
    Code::Test_rm32_imm32_F7r1,
    Code::Test_rm64_imm32_F7r1,
];
