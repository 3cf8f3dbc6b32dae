//! Tests of the whole crate.

mod blocks;
mod fuzz;
mod native;

/// Parses bytes in hexadecimal, ignoring spaces.
fn bytes(hex: &str) -> Vec<u8> {
    let hex = hex.replace(' ', "");
    (0..hex.len())
        .step_by(2)
        .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).expect("hexadecimal"))
        .collect()
}
