//! Generates and counts lines of text.

use std::io::Write;

/// Counts the complete lines.
#[must_use]
pub fn count_lines(text: &[u8]) -> usize {
    text.iter().filter(|&&byte| byte == b'\n').count()
}

/// Generates at least `bytes` bytes of lines with words and numbers.
#[must_use]
pub fn generate(bytes: usize) -> Vec<u8> {
    let mut text = Vec::with_capacity(bytes + 100);
    let mut state = SEED;
    while text.len() < bytes {
        state = next_random(state);
        let (word, number) = (WORDS[(state >> 60) as usize], (state >> 32) & 0xffff);
        writeln!(text, "{word} {number} {:x}", state & 0xff).expect("a vector accepts every write");
    }
    text
}

/// Steps a linear congruential generator, whose high bits are the random ones.
#[must_use]
pub fn next_random(state: u64) -> u64 {
    state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407)
}

/// The first state of the generator.
pub const SEED: u64 = 20_260_101;

const WORDS: [&str; 16] = [
    "body", "shadow", "deputy", "guest", "home", "epoch", "round", "commit", "recall", "warden", "port",
    "right", "mailbox", "link", "group", "flow",
];
