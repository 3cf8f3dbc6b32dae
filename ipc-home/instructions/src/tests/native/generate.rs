//! Generates instructions, registers and memory from a seed.

use std::collections::BTreeMap;

use iced_x86::Code;
use rand_core::{Rng, SeedableRng};
use rand_xoshiro::SplitMix64;

use super::runner::{DATA, DATA_BYTES, Machine};
use crate::VectorState;
use crate::admission::{self, Kind, admit};

/// The encodings of each admitted form, apart from branches. The key says whether the form accesses memory.
pub(super) type Forms = BTreeMap<(Code, bool), Vec<Vec<u8>>>;

pub(super) struct Generator(SplitMix64);

impl Generator {
    pub(super) fn new(seed: u64) -> Generator {
        Generator(SplitMix64::seed_from_u64(seed))
    }

    pub(super) fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.0.next_u64() % bound as u64).expect("less than the bound")
    }

    pub(super) fn pick<'a, T>(&mut self, items: &'a [T]) -> &'a T {
        &items[self.below(items.len())]
    }

    fn byte(&mut self) -> u8 {
        self.0.next_u64().to_le_bytes()[0]
    }

    /// Returns a word that is often small, or equal to another one, so that comparisons and divisions succeed too.
    fn word(&mut self) -> u64 {
        match self.below(4) {
            0 => *self.pick(&[0, 0, 1, u64::MAX, 1 << 31, 1 << 63, 1.5_f64.to_bits(), f64::NAN.to_bits()]),
            1 => self.0.next_u64() >> self.below(64),
            2 => self.below(3) as u64,
            _ => self.0.next_u64(),
        }
    }

    pub(super) fn vector(&mut self) -> VectorState {
        let xmm =
            std::array::from_fn(|_| (u128::from(self.word()) << 64 | u128::from(self.word())).to_le_bytes());
        let masks = if self.below(8) == 0 { 0 } else { 0x1f80 };
        VectorState { xmm, mxcsr: self.0.next_u32() & 0xffff | masks }
    }

    pub(super) fn machine(&mut self) -> Machine {
        let pattern: Vec<u8> = (0..32).flat_map(|_| self.word().to_le_bytes()).collect();
        Machine {
            general: std::array::from_fn(|_| self.word()),
            flags: self.0.next_u64(),
            vector: self.vector(),
            data: pattern.repeat(DATA_BYTES / pattern.len()),
        }
    }

    /// Returns a conditional branch whose target is outside any block, and within the runner's `int3`.
    pub(super) fn branch(&mut self) -> Vec<u8> {
        let condition = self.byte() & 15;
        match self.below(3) {
            0 => vec![0x70 + condition, *self.pick(&[0x70, 0x7f, 0x80, 0x90])],
            1 => vec![0x0f, 0x80 + condition, self.byte(), 2, 0, 0],
            _ => vec![0x0f, 0x80 + condition, self.byte(), 0xfd, 0xff, 0xff],
        }
    }

    /// Tries every opcode with each prefix, each opcode extension and random operands, and keeps what is admitted.
    pub(super) fn forms(&mut self) -> Forms {
        let prefixes: [&[u8]; 6] = [&[], &[0x66], &[0xf2], &[0xf3], &[0xf0], &[0x66, 0xf0]];
        let opcodes = (0..=u8::MAX).flat_map(|opcode| [vec![opcode], vec![0x0f, opcode]]);
        let mut forms = Forms::new();
        for opcode in opcodes {
            for (prefix, rex) in prefixes.iter().flat_map(|prefix| [0, 0x40, 0x48].map(|rex| (prefix, rex))) {
                for variant in 0..16 {
                    let mut code = prefix.to_vec();
                    code.extend((rex != 0).then(|| rex | self.byte() & 7));
                    code.extend(&opcode);
                    // Register 4 is `rsp`, which would make a form with few encodings depend on the seed.
                    let (mode, operand) = match variant & 8 {
                        0 => (*self.pick(&[0x40, 0x80, 0]), self.byte() & 7),
                        _ => (0xc0, *self.pick(&[0, 1, 2, 3, 5, 6, 7])),
                    };
                    if let [0xa0..=0xa3] = opcode[..] {
                        code.extend((DATA.end - 8).to_le_bytes());
                    }
                    code.push(mode | (variant & 7) << 3 | operand);
                    code.extend(self.0.next_u64().to_le_bytes());
                    code.push(self.byte());
                    let Ok(admitted) = admit(&code, &[0; 16], |_| true) else { continue };
                    if !matches!(admitted.kind, Kind::Branch { .. }) {
                        code.truncate(admitted.len);
                        let key = (admission::decode(&code).code(), admitted.kind != Kind::RegistersOnly);
                        forms.entry(key).or_default().push(code);
                    }
                }
            }
        }
        forms
    }
}
