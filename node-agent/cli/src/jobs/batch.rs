//! Batch files: one shell command per line, as accepted by `mosrun -S`.

use std::path::Path;

use cluster::queue::{ARRAY_TASKS_MAX, OsBytes, TaskArray};
use machine::exit::Failure;

use crate::text_file::{self, TextFile};

/// Why a batch file is invalid. Most variants hold a line number.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum BatchError {
    #[error("line 1, column 1: the file contains no commands")]
    Empty,
    #[error("the file has more than {ARRAY_TASKS_MAX} commands, which is the limit of a job: split the file")]
    TooManyCommands,
    #[error("line {0}: the last line ends with `\\`, so the rest of its command is missing")]
    UnfinishedCommand(usize),
    #[error("line {0}: a space follows the final `\\`; remove it to continue the line, or put it in quotes")]
    SpaceAfterBackslash(usize),
    #[error(
        "line {0}: the file mixes CR with other line ends; convert them, or put a CR that is data in quotes"
    )]
    MixedLineEnds(usize),
    #[error("line {0}: this is a Markdown code fence, not a command")]
    CodeFence(usize),
}

/// Reads a batch file. Returns its commands and an array with one task per command.
pub(super) fn read(path: &Path, at_most: Option<u32>) -> Result<(Vec<OsBytes>, TaskArray), Failure> {
    text_file::parse_file(path, BATCH_FILE_BYTES_MAX, |text| parse(text, at_most))
}

fn parse(text: &TextFile, at_most: Option<u32>) -> Result<(Vec<OsBytes>, TaskArray), BatchError> {
    let commands = split_commands(text)?;
    if commands.is_empty() {
        return Err(BatchError::Empty);
    }
    let array = u32::try_from(commands.len()).ok().and_then(|count| TaskArray::with_count(count, at_most));
    Ok((commands, array.ok_or(BatchError::TooManyCommands)?))
}

/// Returns the commands, without empty lines and comments. A line continues after a final `\`, as in the shell.
fn split_commands(text: &TextFile) -> Result<Vec<OsBytes>, BatchError> {
    let (mut commands, mut command) = (Vec::new(), OsBytes::new());
    let (mut context, mut continued_line) = (ShellContext::BetweenWords, None);
    for (number, whole_line) in text.lines() {
        let whole_line = if continued_line.is_some() { whole_line } else { whole_line.trim_ascii_start() };
        let line = whole_line.trim_ascii_end();
        if line.starts_with(b"```") {
            return Err(BatchError::CodeFence(number));
        }
        let continues = context.scan(line, number)?;
        if continues && line.len() < whole_line.len() {
            return Err(BatchError::SpaceAfterBackslash(number));
        }
        continued_line = continues.then_some(number);
        command.extend_from_slice(line);
        if !continues {
            let complete = command.trim_ascii();
            if !complete.is_empty() && !complete.starts_with(b"#") {
                commands.push(complete.to_vec());
            }
            if commands.len() > ARRAY_TASKS_MAX as usize {
                return Err(BatchError::TooManyCommands);
            }
            command.clear();
            context = ShellContext::BetweenWords;
        } else if context == ShellContext::SingleQuotes {
            // Within single quotes, the shell keeps both the backslash and the newline.
            command.push(b'\n');
        } else {
            command.pop();
        }
    }
    continued_line.map_or(Ok(commands), |number| Err(BatchError::UnfinishedCommand(number)))
}

/// The part of the shell's syntax that decides what a backslash or a CR means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ShellContext {
    BetweenWords,
    Word,
    SingleQuotes,
    DoubleQuotes,
    Comment,
}

impl ShellContext {
    /// Advances to the end of line `number`. Returns whether it ends with a backslash that continues it.
    fn scan(&mut self, line: &[u8], number: usize) -> Result<bool, BatchError> {
        use ShellContext::{BetweenWords, Comment, DoubleQuotes, SingleQuotes, Word};

        let mut bytes = line.iter().copied();
        while let Some(byte) = bytes.next() {
            *self = match (*self, byte) {
                (BetweenWords | Word | Comment, b'\r') => return Err(BatchError::MixedLineEnds(number)),
                (Comment, _) | (BetweenWords, b'#') => Comment,
                (_, b'\\') if bytes.len() == 0 => return Ok(true),
                (SingleQuotes, b'\'') | (DoubleQuotes, b'"') => Word,
                (SingleQuotes, _) | (BetweenWords | Word, b'\'') => SingleQuotes,
                (context, b'\\') => {
                    bytes.next();
                    if context == DoubleQuotes { DoubleQuotes } else { Word }
                }
                (DoubleQuotes, _) | (_, b'"') => DoubleQuotes,
                (_, b' ' | b'\t' | b';' | b'&' | b'|' | b'(') => BetweenWords,
                _ => Word,
            };
        }
        Ok(false)
    }
}

/// Maximum size of a batch file. It is far above the size of a job, because comments do not count towards that.
const BATCH_FILE_BYTES_MAX: u64 = 16 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_saved(saved: &str, at_most: Option<u32>) -> Result<(Vec<String>, String), BatchError> {
        let (commands, array) = parse(&TextFile::decode(saved.as_bytes()).unwrap(), at_most)?;
        Ok((commands.into_iter().map(|line| String::from_utf8(line).unwrap()).collect(), array.to_string()))
    }

    #[test]
    fn each_line_is_a_task() {
        let (lines, array) = parse_saved("# frames\n./render 1\n\n  ./render 2 >out \r\n", Some(2)).unwrap();
        assert_eq!(lines, ["./render 1", "./render 2 >out"]);
        assert_eq!(array, "0-1%2");
        assert_eq!(parse_saved("\u{feff}a\rb\r", None).unwrap().0, ["a", "b"]);
    }

    #[test]
    fn lines_continue_as_in_the_shell() {
        for (saved, expected) in [
            ("echo one \\\r\n  two\r\nb", &["echo one   two", "b"][..]),
            ("ec\\\nho \"a\\\n# b\"", &["echo \"a# b\""]),
            ("echo 'a\\\nb'", &["echo 'a\\\nb'"]),
            ("a \\\n\nb", &["a", "b"]),
            ("echo \\\\\nb", &["echo \\\\", "b"]),
            ("# a \\\nb", &["b"]),
            ("a # it's \\\nb", &["a # it's \\", "b"]),
            ("echo a#b \\' \\\nc", &["echo a#b \\' c"]),
            ("tr -d '\r'\nb", &["tr -d '\r'", "b"]),
        ] {
            assert_eq!(parse_saved(saved, None).unwrap().0, expected, "{saved:?}");
        }
    }

    #[test]
    fn ambiguous_lines_are_refused_with_their_number() {
        for (saved, error) in [
            ("# nothing\n", BatchError::Empty),
            ("a\nb \\\n", BatchError::UnfinishedCommand(2)),
            ("a\nb \\ \nc\n", BatchError::SpaceAfterBackslash(2)),
            ("a\nb\rc\n", BatchError::MixedLineEnds(2)),
            ("# a\rb\rc\n", BatchError::MixedLineEnds(1)),
            ("```sh\na\n```\n", BatchError::CodeFence(1)),
        ] {
            assert_eq!(parse_saved(saved, None), Err(error), "{saved:?}");
        }
        assert!(parse_saved(&"x\n".repeat(100_001), None).unwrap_err().to_string().contains("split"));
    }
}
