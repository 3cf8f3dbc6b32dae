//! Fuzzes the decoder as a hostile guest would, and checks each translation without using the allow-list.

use std::collections::BTreeSet;
use std::ops::Range;

use fuzzing::{Outcome, target};
use iced_x86::{
    Code, CodeSize, CpuidFeature, Decoder, DecoderOptions, FlowControl, Instruction, InstructionInfoFactory,
    Mnemonic, OpAccess, OpKind, Register, RflagsBits,
};

use super::blocks::{SEM_POST, SEM_TRYWAIT};
use super::bytes;
use crate::{Block, CODE_BYTES_MAX, TRANSLATION_BYTES_MAX, Translation};

/// Wide enough for most displacements, and up to the end of the address space, where an operand can wrap around.
const SHARED: [Range<u64>; 2] = [0x1000..0x4000_0000, u64::MAX - 0x1000..u64::MAX];

const FEATURES: &[CpuidFeature] = &[
    CpuidFeature::INTEL8086,
    CpuidFeature::INTEL186,
    CpuidFeature::INTEL286,
    CpuidFeature::INTEL386,
    CpuidFeature::INTEL486,
    CpuidFeature::X64,
    CpuidFeature::CMOV,
    CpuidFeature::CX8,
    CpuidFeature::CMPXCHG16B,
    CpuidFeature::MULTIBYTENOP,
    CpuidFeature::PAUSE,
    CpuidFeature::SSE,
    CpuidFeature::SSE2,
];

fn is_shared(range: Range<u64>) -> bool {
    SHARED.iter().any(|shared| shared.start <= range.start && range.end <= shared.end)
}

/// An input is a byte that selects the registers, followed by code.
#[test]
fn translations_of_any_bytes_are_safe() {
    let valid = || {
        let samples = [
            ("sem_post", SEM_POST.to_owned()),
            ("sem_trywait", SEM_TRYWAIT.to_owned()),
            ("double", "f20f1007 f20f58c1 660f2e4708 0f8a00010000 f20f1107".to_owned()),
            ("indexed", "0fb6444f10 48f76608 f00fba2b05 f0480fc70e 6641d3640802".to_owned()),
            ("branches", "8b07 7400".repeat(24)),
        ];
        samples.map(|(name, code)| (name, bytes(&format!("00 {code}")))).into()
    };
    let dictionary: &[&[u8]] = &[
        b"\x0f",
        b"\x66",
        b"\x67",
        b"\x64",
        b"\xf0",
        b"\xf2\x0f",
        b"\xf3\x0f",
        b"\x48",
        b"\x24",
        b"\x80\x3f\x00",
    ];
    target!("blocks").valid_inputs(valid).dictionary(dictionary).length_max(2 * CODE_BYTES_MAX).run(
        |input| {
            let (selector, code) = input.split_first().unwrap_or((&0, &[]));
            let start =
                [0x10_0000, SHARED[0].start, SHARED[0].end - 16, u64::MAX - 16][usize::from(selector & 3)];
            let general = std::array::from_fn(|index| start + index as u64);
            match Block::decode(code, &general, is_shared) {
                Ok(block) => {
                    assert!(block.code_len() <= CODE_BYTES_MAX);
                    assert_eq!(
                        Block::decode(&code[..block.code_len()], &general, is_shared).as_ref(),
                        Ok(&block)
                    );
                    Outcome::accepted(&check(&block.translate(), &general, block.uses_vector_registers()))
                }
                Err(error) => Outcome::refused(&error.to_string()),
            }
        },
    );
}

/// Checks the guarantees in the crate's documentation, and returns the translation's mnemonics.
fn check(translation: &Translation, general: &[u64; 16], uses_vectors: bool) -> BTreeSet<Mnemonic> {
    let code = translation.code();
    assert!(code.len() <= TRANSLATION_BYTES_MAX);
    let decode = |options| Decoder::new(64, code, options).into_iter().collect::<Vec<_>>();
    let instructions = decode(DecoderOptions::NONE);
    assert_eq!(instructions, decode(DecoderOptions::AMD));

    // The registers that still have their initial values.
    let mut known = general.map(Some);
    let mut has_exit = false;
    for instruction in &instructions {
        assert!(translation.fault_rip_offset(instruction.ip().try_into().expect("an offset")).is_some());
        if instruction.code() == Code::Mov_r32_imm32 && instruction.op0_register() == Register::ESP {
            assert!(translation.exit_rip_offset(instruction.immediate32().into()).is_some());
            has_exit = true;
        } else if instruction.is_jcc_near() {
            assert!(std::mem::take(&mut has_exit));
            assert_eq!(instruction.near_branch_target(), code.len() as u64);
        } else {
            assert!(!has_exit);
            check_copied(instruction, &mut known, uses_vectors);
        }
    }
    assert!(has_exit);
    instructions.iter().map(Instruction::mnemonic).collect()
}

fn check_copied(instruction: &Instruction, known: &mut [Option<u64>; 16], uses_vectors: bool) {
    assert_eq!(instruction.flow_control(), FlowControl::Next);
    assert!(!instruction.is_privileged() && !instruction.is_ip_rel_memory_operand());
    assert!(
        !instruction.has_segment_prefix() && !instruction.has_rep_prefix() && !instruction.has_repne_prefix()
    );
    for feature in instruction.cpuid_features() {
        assert!(FEATURES.contains(feature));
        assert!(uses_vectors || !matches!(feature, CpuidFeature::SSE | CpuidFeature::SSE2));
    }
    let other_flags = RflagsBits::DF | RflagsBits::IF | RflagsBits::AC;
    assert_eq!((instruction.rflags_read() | instruction.rflags_modified()) & other_flags, 0);

    let mut factory = InstructionInfoFactory::new();
    let info = factory.info(instruction);
    for memory in info.used_memory() {
        assert_eq!(memory.address_size(), CodeSize::Code64);
        let is_bit_test = format!("{:?}", instruction.mnemonic()).starts_with("Bt");
        assert!(!is_bit_test || instruction.op1_kind() == OpKind::Immediate8);
        let value = |register: Register| match register {
            Register::None => 0,
            _ => known[register.number()].expect("an address from a changed register"),
        };
        let offset = value(memory.index()).wrapping_mul(memory.scale().into());
        let start = value(memory.base()).wrapping_add(offset).wrapping_add(memory.displacement());
        let end =
            start.checked_add(memory.memory_size().size() as u64).expect("an operand that wraps around");
        assert!(start < end && is_shared(start..end));
    }
    for used in info.used_registers().iter().filter(|used| !(uses_vectors && used.register().is_xmm())) {
        let register = used.register().full_register();
        assert!(register.is_gpr64() && register != Register::RSP);
        if !matches!(used.access(), OpAccess::Read | OpAccess::CondRead) {
            known[register.number()] = None;
        }
    }
}
