//! Decides whether a single instruction is admitted, and describes its effects.

use std::ops::Range;

use iced_x86::{
    Decoder, DecoderOptions, Instruction, InstructionInfo, InstructionInfoFactory, Mnemonic, OpAccess,
    OpKind, Register, RflagsBits,
};

use crate::allow_list::{BRANCHES, EXCLUDED_FORMS, INTEGER, VECTOR};
use crate::not_admitted::{NotAdmitted, Reason};

/// A set of general registers, with one bit for each in the order of their encoding.
pub(crate) type RegisterSet = u16;

/// An admitted instruction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Admitted {
    /// The length in bytes.
    pub(crate) len: usize,
    pub(crate) kind: Kind,
    /// The general registers that it may write, wholly or in part.
    pub(crate) written: RegisterSet,
    pub(crate) is_vector: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    RegistersOnly,
    /// Reads or writes `range`, as long as `address_registers` have the values that were given to [`admit`].
    Access {
        range: Range<u64>,
        address_registers: RegisterSet,
    },
    /// A conditional branch, with the number of its condition and the distance from its first byte to its target.
    Branch {
        condition: u8,
        distance: i64,
    },
}

const OPERAND_SIZE: u8 = 0x66;
const LOCK: u8 = 0xf0;
const REPNE: u8 = 0xf2;
const REP: u8 = 0xf3;
/// The segment overrides and the address size prefix.
const ADDRESS_PREFIXES: [u8; 7] = [0x26, 0x2e, 0x36, 0x3e, 0x64, 0x65, 0x67];
/// The first bytes of the VEX and EVEX prefixes.
const AVX_PREFIXES: [u8; 3] = [0xc4, 0xc5, 0x62];

/// [`STATUS_FLAGS`](crate::STATUS_FLAGS) as the decoder numbers them.
const STATUS_BITS: u32 =
    RflagsBits::CF | RflagsBits::PF | RflagsBits::AF | RflagsBits::ZF | RflagsBits::SF | RflagsBits::OF;

/// Decodes the first instruction of `code`. Its memory operand, if it has one, must be wholly home-shared.
pub(crate) fn admit(
    code: &[u8],
    general: &[u64; 16],
    is_home_shared: impl Fn(Range<u64>) -> bool,
) -> Result<Admitted, NotAdmitted> {
    let instruction = decode(code);
    let refuse = |reason| NotAdmitted::new(reason, &instruction);
    if instruction.is_invalid() {
        let is_avx = code.first().is_some_and(|byte| AVX_PREFIXES.contains(byte));
        return Err(refuse(if is_avx { Reason::Avx } else { Reason::Unknown }));
    }
    let (mnemonic, len) = (instruction.mnemonic(), instruction.len());
    if let Some((condition, _)) = (0..).zip(BRANCHES).find(|(_, branch)| *branch == mnemonic) {
        // With an operand size prefix, even the length of a branch differs between Intel and AMD.
        if code.first().copied().is_some_and(is_prefix) {
            return Err(refuse(Reason::Form));
        }
        let kind = Kind::Branch { condition, distance: instruction.near_branch_target().cast_signed() };
        return Ok(Admitted { len, kind, written: 0, is_vector: false });
    }
    let is_vector = VECTOR.contains(&mnemonic);
    if !(is_vector || INTEGER.contains(&mnemonic)) || instruction.is_string_instruction() {
        return Err(refuse(Reason::NotListed));
    }
    if EXCLUDED_FORMS.contains(&instruction.code())
        || (instruction.rflags_read() | instruction.rflags_modified()) & !STATUS_BITS != 0
        || !has_plain_prefixes(&instruction, code)
        || !has_plain_operands(&instruction)
    {
        return Err(refuse(Reason::Form));
    }
    let mut factory = InstructionInfoFactory::new();
    let info = factory.info(&instruction);
    let written = written_registers(info, is_vector).ok_or_else(|| refuse(Reason::Form))?;
    let kind = match info.used_memory() {
        [] => Kind::RegistersOnly,
        [memory] => {
            let value = |register, _, _| match register {
                // Their base is zero in 64-bit mode.
                Register::DS | Register::SS => Some(0),
                _ => general_index(register).map(|index| general[index]),
            };
            let size = memory.memory_size().size() as u64;
            let range = (memory.virtual_address(0, value))
                .and_then(|start| Some(start..start.checked_add(size)?))
                .filter(|range| !range.is_empty() && is_home_shared(range.clone()))
                .ok_or_else(|| refuse(Reason::OtherMemory))?;
            Kind::Access { range, address_registers: set_of(memory.base()) | set_of(memory.index()) }
        }
        _ => return Err(refuse(Reason::Form)),
    };
    Ok(Admitted { len, kind, written, is_vector })
}

/// Decodes the first instruction of `code` as if it were at address zero.
pub(crate) fn decode(code: &[u8]) -> Instruction {
    Decoder::new(64, code, DecoderOptions::NONE).decode()
}

fn is_rex(byte: u8) -> bool {
    byte & 0xf0 == 0x40
}

fn is_prefix(byte: u8) -> bool {
    is_rex(byte) || [OPERAND_SIZE, LOCK, REPNE, REP].contains(&byte) || ADDRESS_PREFIXES.contains(&byte)
}

/// Returns whether the instruction has only prefixes that compilers emit. CPUs may resolve repeated or conflicting
/// prefixes differently, and extensions give a meaning to those that used to be ignored.
fn has_plain_prefixes(instruction: &Instruction, code: &[u8]) -> bool {
    let prefixes = &code[..code.iter().take_while(|byte| is_prefix(**byte)).count()];
    let legacy = match prefixes {
        // `pause` with a REX prefix overlaps the encoding of `xchg r8, rax`.
        [legacy @ .., last] if is_rex(*last) && instruction.mnemonic() != Mnemonic::Pause => legacy,
        _ => prefixes,
    };
    match legacy {
        [] | [OPERAND_SIZE | LOCK] | [OPERAND_SIZE, LOCK] | [LOCK, OPERAND_SIZE] => true,
        // The decoder does not report these as prefixes if they are part of the opcode.
        [REPNE | REP] => !instruction.has_rep_prefix() && !instruction.has_repne_prefix(),
        _ => false,
    }
}

/// Returns whether all explicit operands are constants, admitted registers, or addresses that consist of those.
fn has_plain_operands(instruction: &Instruction) -> bool {
    // A bit offset in a register can select a bit at any distance from the operand.
    let is_bit_test =
        matches!(instruction.mnemonic(), Mnemonic::Bt | Mnemonic::Bts | Mnemonic::Btr | Mnemonic::Btc);
    if is_bit_test && instruction.op0_kind() == OpKind::Memory && instruction.op1_kind() == OpKind::Register {
        return false;
    }
    (0..instruction.op_count()).all(|operand| match instruction.op_kind(operand) {
        OpKind::Register => {
            let register = instruction.op_register(operand);
            register.is_xmm() || general_index(register).is_some()
        }
        OpKind::Memory => [instruction.memory_base(), instruction.memory_index()]
            .into_iter()
            .all(|register| register == Register::None || general_index(register).is_some()),
        OpKind::Immediate8
        | OpKind::Immediate16
        | OpKind::Immediate32
        | OpKind::Immediate64
        | OpKind::Immediate8to16
        | OpKind::Immediate8to32
        | OpKind::Immediate8to64
        | OpKind::Immediate32to64 => true,
        _ => false,
    })
}

/// Returns the general registers that an instruction may write, including implicit ones, or `None` if it uses a
/// register that is not admitted.
fn written_registers(info: &InstructionInfo, is_vector: bool) -> Option<RegisterSet> {
    info.used_registers().iter().try_fold(0, |written, used| {
        let register = used.register();
        let is_admitted = general_index(register).is_some() || (is_vector && register.is_xmm());
        let is_only_read = matches!(used.access(), OpAccess::Read | OpAccess::CondRead);
        is_admitted.then(|| if is_only_read { written } else { written | set_of(register) })
    })
}

/// Returns the number of the general register that contains `register`. `rsp` has none, since a translation uses it.
fn general_index(register: Register) -> Option<usize> {
    let full = register.full_register();
    (full.is_gpr64() && full != Register::RSP).then(|| full.number())
}

fn set_of(register: Register) -> RegisterSet {
    general_index(register).map_or(0, |index| 1 << index)
}
