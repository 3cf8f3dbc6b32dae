//! Classifies a decoder's results, so that the fuzzer can recognize new behaviour.

use std::fmt::{self, Debug, Write};
use std::hash::{DefaultHasher, Hasher};

/// A decoder's result for one input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// Whether the input decoded successfully.
    pub accepted: bool,
    /// Hash that groups inputs with similar results. It must depend only on the input.
    pub class: u64,
}

impl Outcome {
    /// Classifies a result. A value's class depends on its variants, fields and types, but not on the numbers and
    /// strings in it; an error's class depends on its text without numbers.
    pub fn from_result<T: Debug, E: Debug>(result: &Result<T, E>) -> Outcome {
        match result {
            Ok(value) => Outcome { accepted: true, class: shape_hash(value, QuotedStrings::Ignored) },
            Err(error) => Outcome { accepted: false, class: shape_hash(error, QuotedStrings::Included) },
        }
    }

    /// Returns an accepted outcome, classified by `value`.
    pub fn accepted(value: &impl Debug) -> Outcome {
        Outcome { accepted: true, class: shape_hash(value, QuotedStrings::Ignored) }
    }

    /// Returns a refused outcome, classified by `error`.
    pub fn refused(error: &impl Debug) -> Outcome {
        Outcome { accepted: false, class: shape_hash(error, QuotedStrings::Included) }
    }
}

/// Whether quoted strings contribute to the class.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QuotedStrings {
    /// Include them, because they come from the decoder.
    Included,
    /// Ignore them, because they come from the input and would give every input its own class.
    Ignored,
}

fn shape_hash(value: &impl Debug, strings: QuotedStrings) -> u64 {
    let mut words = WordHasher {
        strings,
        in_text: false,
        escaped: false,
        word: 0,
        last: 0,
        bytes_left: SHAPE_BYTES_MAX,
        hasher: DefaultHasher::new(),
    };
    // Writing fails only when `SHAPE_BYTES_MAX` is reached.
    let _ = write!(words, "{value:?}");
    words.finish_word();
    words.hasher.finish()
}

/// Hashes the words of `Debug` output; consecutive repetitions of a word, as in a list, count once.
struct WordHasher {
    strings: QuotedStrings,
    in_text: bool,
    escaped: bool,
    word: u64,
    last: u64,
    bytes_left: usize,
    hasher: DefaultHasher,
}

impl WordHasher {
    fn finish_word(&mut self) {
        if self.word != 0 && self.word != self.last {
            self.hasher.write_u64(self.word);
            self.last = self.word;
        }
        self.word = 0;
    }
}

impl Write for WordHasher {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        for byte in text.bytes().take(self.bytes_left) {
            if self.in_text && !self.escaped && byte == b'\\' {
                self.escaped = true;
                continue;
            }
            if byte == b'"' && !self.escaped {
                self.in_text = !self.in_text;
            }
            self.escaped = false;
            let counts =
                byte.is_ascii_alphabetic() && (!self.in_text || self.strings == QuotedStrings::Included);
            if counts {
                self.word = (self.word ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
            } else {
                self.finish_word();
            }
        }
        self.bytes_left = self.bytes_left.saturating_sub(text.len());
        if self.bytes_left == 0 { Err(fmt::Error) } else { Ok(()) }
    }
}

/// Maximum bytes of `Debug` output that contribute to a class.
const SHAPE_BYTES_MAX: usize = 2048;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_class_depends_on_variants_but_not_on_numbers_or_strings() {
        let class = |value: &dyn Debug| Outcome::accepted(&value).class;
        assert_eq!(class(&Some(7)), class(&Some(9)));
        assert_eq!(class(&Some("a \" b")), class(&Some("c")));
        assert_eq!(class(&[Some(1), Some(2)]), class(&[Some(1)]));
        assert_ne!(class(&[Some(1), None]), class(&[Some(1)]));
        assert_ne!(class(&Some(1)), class(&None::<u8>));
    }

    #[test]
    fn errors_differ_by_their_words() {
        let class_of = |text: &str| Outcome::refused(&text).class;
        assert_eq!(class_of("at 7"), class_of("at 8"));
        assert_ne!(class_of("too long"), class_of("too short"));
    }
}
