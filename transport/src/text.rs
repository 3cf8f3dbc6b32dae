//! Sanitises untrusted text, such as strings from a guest, another node or a joining node, and program names. Such text
//! ends up in logs, events, reports and replies, and must not make any of them unusable.

use derive_more::{Deref, Display, Into};
use serde::{Deserialize, Serialize, Serializer};

/// Untrusted text, reduced to a single line of at most [`TEXT_BYTES_MAX`] bytes. It is encoded as a string.
#[derive(Clone, Debug, Default, Deref, Display, Into, PartialEq, Eq, Serialize, Deserialize)]
#[deref(forward)]
#[serde(from = "String")]
pub struct Text(String);

impl From<String> for Text {
    fn from(mut text: String) -> Text {
        truncate(&mut text, TEXT_BYTES_MAX);
        // Replace control characters, so that a newline cannot forge further log lines.
        if text.contains(char::is_control) {
            text = text.replace(char::is_control, "?");
        }
        Text(text)
    }
}

impl From<&str> for Text {
    fn from(text: &str) -> Text {
        // Avoid copying the part that will be truncated anyway.
        text[..text.ceil_char_boundary(TEXT_BYTES_MAX + 1)].to_owned().into()
    }
}

/// Truncates `text` to at most `bytes_max` bytes and marks the cut with an ellipsis.
pub fn truncate(text: &mut String, bytes_max: usize) {
    if text.len() > bytes_max {
        text.truncate(text.floor_char_boundary(bytes_max.saturating_sub(ELLIPSIS.len())));
        text.push_str(ELLIPSIS);
    }
}

/// Shortens a list of error explanations to its first entries, followed by a count of the omitted ones.
#[must_use]
pub fn truncate_reasons<T: Into<Text>>(reasons: Vec<T>) -> Vec<Text> {
    // A list that was already shortened must keep its final count entry.
    let kept = if reasons.len() == ERROR_REASONS_MAX + 1 { reasons.len() } else { ERROR_REASONS_MAX };
    let more = reasons.len().saturating_sub(kept);
    let first = reasons.into_iter().take(kept).map(Into::into);
    first.chain((more > 0).then(|| format!("and {more} more reasons").into())).collect()
}

/// Serialises a string field as a sanitised [`Text`]. For use with `serialize_with`.
pub fn serialize_truncated<S: Serializer>(text: &str, encoder: S) -> Result<S::Ok, S::Error> {
    Text::from(text).serialize(encoder)
}

/// Serialises a list of error explanations, shortened and sanitised. For use with `serialize_with`.
pub fn serialize_truncated_list<S: Serializer>(reasons: &[String], encoder: S) -> Result<S::Ok, S::Error> {
    truncate_reasons(reasons.iter().map(String::as_str).collect()).serialize(encoder)
}

/// Maximum length of a [`Text`] in bytes. It is chosen so that the 32 texts in an agent's report take only a sixteenth
/// of the message size limit.
pub const TEXT_BYTES_MAX: usize = 2048;

/// Maximum number of error explanations that [`truncate_reasons`] keeps in a list.
pub const ERROR_REASONS_MAX: usize = 64;

/// Marker appended to truncated text.
const ELLIPSIS: &str = "…";

#[cfg(test)]
mod tests {
    use crate::wire;

    use super::*;

    #[test]
    fn a_long_text_is_cut_and_a_short_one_is_left_alone() {
        for unit in ["x", "é", "€", "𝄞", "\n"] {
            for bytes in [0, 1, TEXT_BYTES_MAX - 8, TEXT_BYTES_MAX, TEXT_BYTES_MAX + 1, 1 << 20] {
                let long = unit.repeat(bytes / unit.len());
                let texts = [Text::from(long.clone()), Text::from(long.as_str())];
                assert_eq!(texts[0], texts[1]);
                assert!(texts[0].len() <= TEXT_BYTES_MAX && !texts[0].contains('\n'));
                assert_eq!(texts[0].ends_with(ELLIPSIS), long.len() > TEXT_BYTES_MAX);
                assert!(long.len() > TEXT_BYTES_MAX || texts[0].len() == long.len());
            }
        }
    }

    #[test]
    fn control_characters_become_question_marks() {
        assert_eq!(&*Text::from("a\n\x1b\u{9b} b"), "a??? b");
    }

    #[test]
    fn text_is_encoded_as_a_string_and_truncated_on_decode() {
        let (mut plain, mut bounded) = (Vec::new(), Vec::new());
        wire::encode("no room", &mut plain).unwrap();
        wire::encode(&Text::from("no room"), &mut bounded).unwrap();
        assert_eq!(plain, bounded);
        let mut long = Vec::new();
        wire::encode(&"x".repeat(wire::STRING_BYTES_MAX), &mut long).unwrap();
        assert_eq!(wire::decode::<Text>(&long).unwrap().len(), TEXT_BYTES_MAX);
    }

    #[test]
    fn a_long_list_of_reasons_is_shortened() {
        let reasons = truncate_reasons(vec!["shared"; 1000]);
        assert_eq!(reasons.len(), ERROR_REASONS_MAX + 1);
        assert_eq!(&*reasons[ERROR_REASONS_MAX], "and 936 more reasons");
        assert_eq!(truncate_reasons(vec!["shared"; ERROR_REASONS_MAX]).len(), ERROR_REASONS_MAX);
    }
}
