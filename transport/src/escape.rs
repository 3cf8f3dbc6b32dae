//! Makes text that users or other nodes have chosen safe for terminals and logs.
//!
//! The dashboard, the command line, its JSON and the logs all pass their text through this module.

/// Makes untrusted text safe to print on one line, by replacing each control or invisible character with `?`.
#[must_use]
pub fn line(text: &str) -> String {
    escape(text, |_, escaped| escaped.push('?'))
}

/// Makes untrusted text safe to print, by replacing each control or invisible character, except newlines and tabs,
/// with `?`.
#[must_use]
pub fn sanitize_lines(text: &str) -> String {
    escape(text, |character, escaped| {
        escaped.push(if matches!(character, '\n' | '\t') { character } else { '?' })
    })
}

/// Makes compact JSON safe to print, by replacing each control or invisible character with `\uXXXX`. A parser reads the
/// same values.
#[must_use]
pub fn sanitize_json(text: &str) -> String {
    escape(text, |character, escaped| {
        for unit in character.encode_utf16(&mut [0; 2]) {
            escaped.push_str(&format!("\\u{unit:04x}"));
        }
    })
}

fn escape(text: &str, replace: impl Fn(char, &mut String)) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        if is_control_or_invisible(character) {
            replace(character, &mut escaped);
        } else {
            escaped.push(character);
        }
    }
    escaped
}

/// Returns whether a character can control a terminal, reorder a line or hide in it: the C0 and C1 controls, the line
/// and paragraph separators, the invisible formatting characters, and Unicode's default ignorable code points.
fn is_control_or_invisible(character: char) -> bool {
    character.is_control()
        || matches!(character,
            '\u{ad}' | '\u{34f}' | '\u{61c}' | '\u{115f}'..='\u{1160}' | '\u{17b4}'..='\u{17b5}'
            | '\u{180b}'..='\u{180f}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}'
            | '\u{2060}'..='\u{206f}' | '\u{3164}' | '\u{fe00}'..='\u{fe0f}' | '\u{feff}' | '\u{ffa0}'
            | '\u{fff0}'..='\u{fffb}' | '\u{13430}'..='\u{1343f}' | '\u{1bca0}'..='\u{1bca3}'
            | '\u{1d173}'..='\u{1d17a}' | '\u{e0000}'..='\u{e0fff}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_multi_line_escaping_keeps_newlines_and_tabs() {
        let text = "é\x1b[2J\u{9b}\u{202e}\r\n\t日本";
        assert_eq!(line(text), "é?[2J?????日本");
        assert_eq!(sanitize_lines(text), "é?[2J???\n\t日本");
    }

    #[test]
    fn blank_letters_are_escaped_but_accents_are_not() {
        assert_eq!(line("a\u{3164}\u{34f}\u{1d173}e\u{301}"), "a???e\u{301}");
    }

    #[test]
    fn json_keeps_the_value_of_every_character() {
        let all: String = (char::MIN..=char::MAX).collect();
        let escaped = sanitize_json(&serde_json::to_string(&all).unwrap());
        assert!(!escaped.contains(is_control_or_invisible));
        assert!(serde_json::from_str::<String>(&escaped).unwrap() == all);
    }
}
