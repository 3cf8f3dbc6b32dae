//! Finds the first difference between two outputs.

use std::fmt;

/// The first difference between two outputs that should be identical.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// Offset of the first differing byte.
    pub offset: usize,
    /// Excerpt of the first output from `offset`, at most 80 bytes.
    pub first: Vec<u8>,
    /// Excerpt of the second output from `offset`.
    pub second: Vec<u8>,
}

impl Difference {
    /// Returns the first difference, or `None` if the outputs are identical.
    #[must_use]
    pub fn between(first: &[u8], second: &[u8]) -> Option<Difference> {
        if first == second {
            return None;
        }
        let offset = first.iter().zip(second).take_while(|(a, b)| a == b).count();
        let excerpt = |bytes: &[u8]| bytes[offset..].iter().copied().take(EXCERPT_BYTES).collect();
        Some(Difference { offset, first: excerpt(first), second: excerpt(second) })
    }
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (first, second) = (self.first.escape_ascii(), self.second.escape_ascii());
        write!(f, "at byte {}: got \"{second}\", expected \"{first}\"", self.offset)
    }
}

const EXCERPT_BYTES: usize = 80;

#[cfg(test)]
mod tests {
    use super::*;

    fn check(first: &str, second: &str, expect: Option<&str>) {
        let difference = Difference::between(first.as_bytes(), second.as_bytes());
        assert_eq!(difference.map(|difference| difference.to_string()).as_deref(), expect);
    }

    #[test]
    fn the_first_difference_is_reported() {
        check("", "", None);
        check("a\n", "a\n", None);
        check("one\ntwo\n", "one\nto\n", Some(r#"at byte 5: got "o\n", expected "wo\n""#));
        check("lost", "lo", Some(r#"at byte 2: got "", expected "st""#));
        check("", "more", Some(r#"at byte 0: got "more", expected """#));
    }
}
