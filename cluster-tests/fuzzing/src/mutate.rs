//! Mutates valid inputs into malformed ones.

use crate::random::Random;

/// The data and limits that mutations use.
#[derive(Debug)]
pub(crate) struct MutationContext<'a> {
    /// Another input, to splice pieces from.
    pub(crate) other: &'a [u8],
    /// Dictionary of tokens of the target's format.
    pub(crate) dictionary: &'a [&'a [u8]],
    /// Maximum length of a mutated input, in bytes.
    pub(crate) length_max: usize,
}

/// Applies one or a few random mutations to an input.
pub(crate) fn mutate(input: &mut Vec<u8>, context: &MutationContext<'_>, random: &mut Random) {
    let times = 1 + random.below(2) * random.below(6);
    for _ in 0..times {
        mutate_once(input, context, random);
        input.truncate(context.length_max);
    }
}

fn mutate_once(input: &mut Vec<u8>, context: &MutationContext<'_>, random: &mut Random) {
    let at = random.below(input.len() + 1);
    let space = context.length_max.saturating_sub(input.len());
    match random.below(16) {
        0 | 1 => flip_bit(input, at, random),
        2 => overwrite(input, at, &[random.byte()]),
        3..=5 => write_boundary_value(input, at, random),
        6 => nudge_integer(input, at, random),
        7 => input.truncate(at),
        8 => drop(input.drain(random_range(input.len(), at, random))),
        9 => {
            let copied = input[random_range(input.len(), at, random)].to_vec();
            overwrite(input, random.below(input.len() + 1), &copied);
        }
        10 => repeat(input, at, space, random),
        11 => {
            let noise_length = random.length(space.min(64));
            let noise: Vec<u8> = (0..noise_length).map(|_| random.byte()).collect();
            insert(input, at, &noise);
        }
        12 => {
            let max_length = growth_limit(space, random);
            let run = vec![random.byte(); random.length(max_length)];
            insert(input, at, &run);
        }
        13 => {
            let from = random.below(context.other.len() + 1);
            let taken = &context.other[random_range(context.other.len(), from, random)];
            if random.one_in(2) { insert(input, at, taken) } else { overwrite(input, at, taken) }
        }
        14 => {
            let from = if random.one_in(2) { at } else { random.below(context.other.len() + 1) };
            input.truncate(at);
            input.extend_from_slice(context.other.get(from..).unwrap_or_default());
        }
        _ => match random.pick(context.dictionary) {
            Some(word) if random.one_in(2) => insert(input, at, word),
            Some(word) => overwrite(input, at, word),
            None => flip_bit(input, at, random),
        },
    }
}

fn flip_bit(input: &mut [u8], at: usize, random: &mut Random) {
    if let Some(byte) = input.get_mut(at) {
        *byte ^= 1 << random.below(8);
    }
}

/// Writes a boundary value that is likely to break lengths, counts or addresses, encoded as a fixed-width integer, a
/// wire varint or decimal digits.
fn write_boundary_value(input: &mut Vec<u8>, at: usize, random: &mut Random) {
    let offset = random.below(5) as u64;
    let lengths = [input.len(), input.len() - at, at].map(|length| length as u64);
    let base = match random.below(3) {
        0 => lengths[random.below(3)],
        _ => random.pick(INTERESTING).copied().unwrap_or(0),
    };
    let number = base.wrapping_add(offset).wrapping_sub(2);
    let bytes = number.to_le_bytes();
    match random.below(8) {
        0 => overwrite(input, at, &bytes[..1]),
        1 => overwrite(input, at, &bytes[..2]),
        2 => overwrite(input, at, &bytes[..4]),
        3 => overwrite(input, at, &bytes),
        4 => overwrite(input, at, &[251, bytes[0], bytes[1]]),
        5 => {
            drop(input.drain(at..input.len().min(at + 1)));
            insert(input, at, &[&[252], &bytes[..4]].concat());
        }
        6 => {
            drop(input.drain(at..input.len().min(at + 1)));
            insert(input, at, &[&[253], &bytes[..]].concat());
        }
        _ => insert(input, at, number.to_string().as_bytes()),
    }
}

/// Adds a small positive or negative amount to the integer at `at`.
fn nudge_integer(input: &mut [u8], at: usize, random: &mut Random) {
    let change = random.below(9) as u64;
    let width = [1, 2, 4, 8][random.below(4)];
    if let Some(field) = input.get_mut(at..).and_then(|rest| rest.get_mut(..width)) {
        let mut bytes = [0; 8];
        bytes[..width].copy_from_slice(field);
        let number = u64::from_le_bytes(bytes).wrapping_add(change).wrapping_sub(4);
        field.copy_from_slice(&number.to_le_bytes()[..width]);
    }
}

/// Repeats a piece of the input many times, to expose costs that are small per element but large in total.
fn repeat(input: &mut Vec<u8>, at: usize, space: usize, random: &mut Random) {
    let copied = input[random_range(input.len(), at, random)].to_vec();
    if copied.is_empty() {
        return;
    }
    let max_length = growth_limit(space, random);
    let times = random.length(max_length / copied.len());
    insert(input, at, &copied.repeat(times));
}

fn random_range(length: usize, at: usize, random: &mut Random) -> std::ops::Range<usize> {
    at..at + random.length(length - at).min(length - at)
}

fn insert(input: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    input.splice(at..at, bytes.iter().copied());
}

fn overwrite(input: &mut Vec<u8>, at: usize, bytes: &[u8]) {
    let end = input.len().min(at + bytes.len());
    input.splice(at..end, bytes.iter().copied());
}

/// Returns a length limit that is usually small: large inputs are slow, and a few of them are enough.
fn growth_limit(space: usize, random: &mut Random) -> usize {
    if random.one_in(64) { space } else { space.min(1024) }
}

/// Boundary values of integer types, varint encodings, page sizes and homing's own limits.
const INTERESTING: &[u64] = &[
    0,
    1,
    4,
    8,
    16,
    64,
    0x7f,
    0x80,
    250,
    251,
    0xff,
    256,
    1024,
    4096,
    0x7fff,
    0xffff,
    0x1_0000,
    384 * 1024,
    1 << 20,
    4 << 20,
    0x7fff_f000,
    0x7fff_ffff,
    0x8000_0000,
    0xffff_f000,
    0xffff_ffff,
    1 << 32,
    0x7fff_ffff_f000,
    1 << 47,
    0x7fff_ffff_ffff_ffff,
    0x8000_0000_0000_0000,
    0xffff_ffff_ffff_f000,
    u64::MAX,
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mutated_inputs_stay_within_the_length_limit() {
        let mut random = Random::new(1);
        let dictionary: &[&[u8]] = &[b"word"];
        for round in 0..100_000 {
            let other = vec![7; random.below(20)];
            let mut input = vec![1; random.below(20)];
            let context = MutationContext { other: &other, dictionary, length_max: round % 40 };
            mutate(&mut input, &context, &mut random);
            assert!(input.len() <= context.length_max);
        }
    }

    #[test]
    fn the_same_seed_makes_the_same_inputs() {
        let mutated = |seed| {
            let mut random = Random::new(seed);
            let mut input = b"an input".to_vec();
            for _ in 0..50 {
                let context = MutationContext { other: b"another", dictionary: &[], length_max: 100 };
                mutate(&mut input, &context, &mut random);
            }
            input
        };
        assert_eq!(mutated(3), mutated(3));
        assert_ne!(mutated(3), mutated(4));
    }
}
