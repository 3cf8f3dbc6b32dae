//! Compares translations with the native execution of the original bytes.

mod generate;
mod runner;

use std::collections::BTreeSet;
use std::ops::Range;

use iced_x86::{Mnemonic, Register};

use self::generate::Generator;
use self::runner::{DATA, Machine, Runner, Stop};
use crate::admission::{self, Kind, admit};
use crate::allow_list::{BRANCHES, INTEGER, VECTOR};
use crate::{Block, CODE_BYTES_MAX, STATUS_FLAGS};

const RSP: usize = 4;
/// The flag that the CPU sets when an instruction faults.
const RESUME_FLAG: u64 = 1 << 16;
/// The flags of a program that changes only the status flags: IF, and a bit that is always set.
const FIXED_FLAGS: u64 = 0x202;
/// `mov byte [DATA.start], 1`, which starts or ends a block without using a register or flag.
const STORE: [u8; 8] = [0xc6, 0x04, 0x25, 0, 0, 0, 0x10, 1];
/// How many runs of each form must complete without a fault.
const RUNS_PER_FORM: usize = 4;
const RANDOM_BLOCKS: usize = 1500;

fn is_data(range: Range<u64>) -> bool {
    DATA.start <= range.start && range.end <= DATA.end
}

/// Returns the memory that the first instruction of `code` accesses, wherever that is.
fn operand(code: &[u8], general: &[u64; 16]) -> Option<Range<u64>> {
    match admit(code, general, |_| true).ok()?.kind {
        Kind::Access { range, .. } => Some(range),
        _ => None,
    }
}

/// Tries to move the operand of `instruction` into the data by changing its base register. The operand often borders
/// on an inaccessible page, so that the instruction faults if it accesses more than the decoder says.
fn aim(instruction: &[u8], general: &mut [u64; 16], generator: &mut Generator) {
    let base = admission::decode(instruction).memory_base();
    if let Some(range) = operand(instruction, general).filter(|_| base != Register::None) {
        // No operand crosses a cache line, since the kernel delays locked instructions that do.
        let inside = DATA.start + 64 * generator.below(64) as u64 + 4 * generator.below(8) as u64;
        let target = *generator.pick(&[DATA.start, DATA.end - (range.end - range.start), inside]);
        general[base.number()] = general[base.number()].wrapping_add(target.wrapping_sub(range.start));
    }
}

/// Runs the block at the start of `code` and its translation, and checks that they have the same effect, on nothing
/// but the block's operands. Returns how both stopped, and at which offset of `code`.
fn compare(runner: &mut Runner, generator: &mut Generator, code: &[u8], before: &Machine) -> (Stop, i64) {
    let block = Block::decode(code, &before.general, is_data).expect("a block");
    let code = &code[..block.code_len()];
    let (stop, rip_offset, native) = runner.run(code, before);
    assert_eq!(native.general[RSP], before.general[RSP], "{code:02x?}");
    assert_eq!(native.flags & !(STATUS_FLAGS | RESUME_FLAG), FIXED_FLAGS, "{code:02x?}");

    // Registers that do not travel have other values at home.
    let (mut at_home, mut expected) = (before.clone(), native.clone());
    at_home.general[RSP] = !before.general[RSP];
    if !block.uses_vector_registers() {
        assert_eq!(native.vector, before.vector, "{code:02x?}");
        at_home.vector = generator.vector();
        expected.vector = at_home.vector.clone();
    }
    let translation = block.translate();
    let (translated_stop, offset, translated) = runner.run(translation.code(), &at_home);
    let offset = usize::try_from(offset).expect("an offset in the translation");
    let translated_rip_offset = if translated_stop == Stop::Left {
        assert_eq!(offset, translation.code().len(), "{code:02x?}");
        translation.exit_rip_offset(translated.general[RSP])
    } else {
        translation.fault_rip_offset(offset)
    };
    assert_eq!((translated_stop, translated_rip_offset), (stop, Some(rip_offset)), "{code:02x?}");
    expected.general[RSP] = translated.general[RSP];
    // One CPU also computes the undefined flags in the same way twice.
    assert_eq!(translated, expected, "{code:02x?}");

    let (mut rest, mut untouched, mut written) = (code, before.data.clone(), 0);
    while let Ok(instruction) = admit(rest, &before.general, is_data) {
        if let Kind::Access { range, .. } = instruction.kind {
            let [start, end] =
                [range.start, range.end].map(|at| usize::try_from(at - DATA.start).expect("an offset"));
            untouched[start..end].copy_from_slice(&native.data[start..end]);
        }
        written |= instruction.written;
        rest = &rest[instruction.len..];
    }
    assert!(native.data == untouched, "{code:02x?} wrote outside its operands");
    for index in (0..16).filter(|index| written & 1 << index == 0) {
        assert_eq!(native.general[index], before.general[index], "register {index} in {code:02x?}");
    }
    (stop, rip_offset)
}

#[test]
fn every_admitted_form_has_its_native_effect() {
    let (mut runner, mut generator) = (Runner::start(), Generator::new(1));
    let forms = generator.forms();
    for ((form, is_access), encodings) in &forms {
        let completed = (0..1000).filter(|_| {
            let (instruction, mut machine) = (generator.pick(encodings), generator.machine());
            aim(instruction, &mut machine.general, &mut generator);
            let code =
                if *is_access { instruction.clone() } else { [&STORE, &instruction[..], &STORE].concat() };
            Block::decode(&code, &machine.general, is_data).is_ok()
                && compare(&mut runner, &mut generator, &code, &machine)
                    == (Stop::Left, code.len().try_into().unwrap())
        });
        assert_eq!(completed.take(RUNS_PER_FORM).count(), RUNS_PER_FORM, "{form:?}");
    }
    let tested: BTreeSet<Mnemonic> = forms.keys().map(|(form, _)| form.mnemonic()).collect();
    assert_eq!(tested, INTEGER.iter().chain(VECTOR).copied().collect());
    // A new version of the decoder may give a listed mnemonic more forms, which need a review.
    assert_eq!(forms.len(), 997);
}

#[test]
fn every_branch_is_taken_when_it_is_natively() {
    let (mut runner, mut generator) = (Runner::start(), Generator::new(2));
    let mut tested = BTreeSet::new();
    for _ in 0..1200 {
        let (branch, machine) = (generator.branch(), generator.machine());
        let code = [&STORE, &branch[..], &STORE].concat();
        let (_, rip_offset) = compare(&mut runner, &mut generator, &code, &machine);
        let is_taken = usize::try_from(rip_offset) != Ok(code.len());
        tested.insert((admission::decode(&branch).mnemonic(), branch.len(), is_taken));
    }
    // Each is short or long, and taken or not.
    assert_eq!(tested.len(), BRANCHES.len() * 4);
}

#[test]
fn random_blocks_have_their_native_effect() {
    let (mut runner, mut generator) = (Runner::start(), Generator::new(3));
    let forms: Vec<_> = generator.forms().into_values().collect();
    let (mut endings, mut longest) = (BTreeSet::new(), 0);
    for _ in 0..RANDOM_BLOCKS {
        let (mut code, mut machine) = (STORE.to_vec(), generator.machine());
        let mut address_registers = BTreeSet::new();
        for _ in 0..generator.below(30) {
            let encodings = generator.pick(&forms);
            let next =
                if generator.below(8) == 0 { generator.branch() } else { generator.pick(encodings).clone() };
            if operand(&next, &machine.general).is_some() {
                // Changing a register that an earlier address uses would move that operand.
                let instruction = admission::decode(&next);
                if !address_registers.insert(instruction.memory_base()) {
                    continue;
                }
                address_registers.insert(instruction.memory_index());
                aim(&next, &mut machine.general, &mut generator);
            }
            code.extend(next);
        }
        let code_len = Block::decode(&code, &machine.general, is_data).unwrap().code_len();
        let (stop, rip_offset) = compare(&mut runner, &mut generator, &code, &machine);
        endings.insert((stop, usize::try_from(rip_offset) == Ok(code_len)));
        longest = longest.max(code_len);
    }
    let expected =
        [(Stop::Left, true), (Stop::Left, false), (Stop::Arithmetic, false), (Stop::Misaligned, false)];
    assert_eq!(endings, expected.into());
    assert!(longest > CODE_BYTES_MAX - 8, "{longest}");
}
