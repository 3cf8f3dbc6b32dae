//! Reads text files as editors and other systems save them.
//!
//! A file may be UTF-16 or any encoding that extends ASCII, may have byte-order marks, and may end its lines with LF,
//! CRLF or CR. Parsers see one form only, with the same line numbers as the user's editor.

use std::fmt;
use std::io::Read;
use std::path::Path;

use machine::exit::{ExitCode, Failure};
use machine::user_files::open_input;
use rustix::fs::OFlags;

use super::OrFail;

/// Reads a file of at most `bytes_max` bytes and passes its text to `parse`. The file may be a pipe or a device.
///
/// # Errors
/// Fails with exit code 1 if the file cannot be read, and with 2 if it is too large, is not text, or `parse` fails.
pub(super) fn parse_file<T, E: fmt::Display>(
    path: &Path,
    bytes_max: u64,
    parse: impl FnOnce(&TextFile) -> Result<T, E>,
) -> Result<T, Failure> {
    let mut saved = Vec::new();
    let read =
        open_input(path, OFlags::RDONLY).and_then(|file| file.take(bytes_max + 1).read_to_end(&mut saved));
    read.or_fail(format!("cannot read {}", path.display()))?;
    if saved.len() as u64 > bytes_max {
        return Err(invalid_file(path, &TextError::TooLarge(bytes_max)));
    }
    let text = TextFile::decode(&saved).map_err(|why| invalid_file(path, &why))?;
    parse(&text).map_err(|why| invalid_file(path, &why))
}

/// Returns the failure for a file whose contents are invalid.
pub(super) fn invalid_file(path: &Path, why: &impl fmt::Display) -> Failure {
    Failure::new(ExitCode::Usage, format!("cannot parse {}", path.display()), why)
        .with_advice("fix the file; nothing was done")
}

/// Text without byte-order marks or NUL bytes, whose lines end with LF.
///
/// UTF-16 is converted to UTF-8. Other bytes are kept, because a shell command may name a file in any encoding. A CR
/// within a line is also kept if the file has any LF, because it may be data.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct TextFile(Vec<u8>);

impl TextFile {
    /// Decodes the contents of a file.
    pub(super) fn decode(saved: &[u8]) -> Result<TextFile, TextError> {
        let text = match utf16_byte_order(saved) {
            Some(to_unit) => normalize_lines(decode_utf16(saved, to_unit)?.as_bytes()),
            None => normalize_lines(saved),
        };
        match text.iter().position(|byte| *byte == 0) {
            Some(at) => Err(TextError::NulByte(Position::of_offset(&text, at))),
            None => Ok(TextFile(text)),
        }
    }

    /// Returns the text, which need not be valid UTF-8.
    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the text, for formats that require Unicode.
    pub(super) fn to_str(&self) -> Result<&str, TextError> {
        str::from_utf8(&self.0)
            .map_err(|error| TextError::InvalidUtf8(Position::of_offset(&self.0, error.valid_up_to())))
    }

    /// Returns each line's number, starting at 1, and its text without the line end.
    pub(super) fn lines(&self) -> impl Iterator<Item = (usize, &[u8])> {
        let lines = self.0.split_inclusive(|byte| *byte == b'\n');
        (1..).zip(lines.map(|line| line.strip_suffix(b"\n").unwrap_or(line)))
    }
}

/// Why a file cannot be read as text.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum TextError {
    #[error("the file has more than {0} bytes, which is the limit")]
    TooLarge(u64),
    #[error("{0}: the file contains a NUL byte; if it is text, save it as UTF-8")]
    NulByte(Position),
    #[error("{0}: the file is UTF-16, but is damaged or cut off here")]
    InvalidUtf16(Position),
    #[error("{0}: the file is not valid UTF-8; save it in that encoding")]
    InvalidUtf8(Position),
}

/// A place in a text. Lines and columns start at 1, and columns count characters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Position {
    pub(super) line: usize,
    pub(super) column: usize,
}

impl Position {
    /// Returns the position of the byte at offset `at` in `text`.
    pub(super) fn of_offset(text: &[u8], at: usize) -> Position {
        let lines = text[..at.min(text.len())].split(|byte| *byte == b'\n');
        let (line, before) = lines.fold((0, &text[..0]), |(count, _), line| (count + 1, line));
        Position { line, column: 1 + String::from_utf8_lossy(before).chars().count() }
    }
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}, column {}", self.line, self.column)
    }
}

/// Returns whether the contents of a file are UTF-16.
pub(super) fn is_utf16(saved: &[u8]) -> bool {
    utf16_byte_order(saved).is_some()
}

/// Converts two bytes into a UTF-16 code unit.
type ByteOrder = fn([u8; 2]) -> u16;

/// Returns the byte order of a UTF-16 file, or `None` for any other file. Without a byte-order mark, a file counts as
/// UTF-16 if most of its units are ASCII. Other text has no such unit, because each contains a NUL byte.
fn utf16_byte_order(saved: &[u8]) -> Option<ByteOrder> {
    let (pairs, _) = saved.as_chunks::<2>();
    let orders: [ByteOrder; 2] = [u16::from_le_bytes, u16::from_be_bytes];
    let has_mark = |to_unit: &ByteOrder| pairs.first().is_some_and(|pair| to_unit(*pair) == 0xfeff);
    let is_mostly_ascii = |to_unit: &ByteOrder| {
        pairs.iter().filter(|pair| (1..0x80).contains(&to_unit(**pair))).count() > pairs.len() / 2
    };
    orders.into_iter().find(has_mark).or_else(|| orders.into_iter().find(is_mostly_ascii))
}

fn decode_utf16(saved: &[u8], to_unit: ByteOrder) -> Result<String, TextError> {
    let error_after = |text: &str| {
        TextError::InvalidUtf16(Position::of_offset(&normalize_lines(text.as_bytes()), usize::MAX))
    };
    let (pairs, rest) = saved.as_chunks::<2>();
    let mut text = String::new();
    for character in char::decode_utf16(pairs.iter().copied().map(to_unit)) {
        let character = character.map_err(|_| error_after(&text))?;
        text.push(character);
    }
    if rest.is_empty() { Ok(text) } else { Err(error_after(&text)) }
}

/// Converts line ends to LF. Removes byte-order marks from the start of every line, since concatenated files have
/// several.
fn normalize_lines(text: &[u8]) -> Vec<u8> {
    let line_end = if text.contains(&b'\n') { b'\n' } else { b'\r' };
    let mut normalized = Vec::with_capacity(text.len());
    for (index, mut line) in text.split(|byte| *byte == line_end).enumerate() {
        while let Some(rest) = line.strip_prefix(BYTE_ORDER_MARK).or_else(|| line.strip_suffix(b"\r")) {
            line = rest;
        }
        if index > 0 {
            normalized.push(b'\n');
        }
        normalized.extend_from_slice(line);
    }
    normalized
}

pub(super) const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn every_encoding_and_line_end_gives_the_same_text() {
        let clean = "echo größe\n\necho 日本 𝄞\n";
        for mark in ["", "\u{feff}", "\u{feff}\u{feff}"] {
            for line_end in ["\n", "\r\n", "\r", "\r\r\n"] {
                let text = format!("{mark}{}", clean.replace('\n', line_end));
                for saved in
                    [utf16(&text, u16::to_le_bytes), utf16(&text, u16::to_be_bytes), text.into_bytes()]
                {
                    assert_eq!(TextFile::decode(&saved).unwrap().to_str(), Ok(clean), "{saved:?}");
                }
            }
        }
    }

    #[test]
    fn concatenated_files_keep_their_lines_and_bytes() {
        let text = TextFile::decode(b"a\r\n\xef\xbb\xbfb\xe9\nc '\r'").unwrap();
        let expected: [(usize, &[u8]); 3] = [(1, b"a"), (2, b"b\xe9"), (3, b"c '\r'")];
        assert_eq!(text.lines().collect::<Vec<_>>(), expected);
        assert_eq!(text.to_str(), Err(TextError::InvalidUtf8(Position { line: 2, column: 2 })));
        assert_eq!(TextFile::decode(b"").unwrap().lines().count(), 0);
    }

    #[test]
    fn damaged_text_is_refused_with_its_position() {
        let at = |line, column| Position { line, column };
        let start = utf16("\u{feff}a\rbc", u16::to_le_bytes);
        for (saved, error) in [
            (b"a\nb\0c\n".to_vec(), TextError::NulByte(at(2, 2))),
            (b"\xff\xfe\0\0a\0\0\0".to_vec(), TextError::NulByte(at(1, 1))),
            ([start.as_slice(), &b"d"[..]].concat(), TextError::InvalidUtf16(at(2, 3))),
            ([start.as_slice(), &b"\x00\xd8d\0"[..]].concat(), TextError::InvalidUtf16(at(2, 3))),
        ] {
            assert_eq!(TextFile::decode(&saved), Err(error), "{saved:?}");
        }
    }

    #[test]
    fn the_size_limit_also_applies_to_devices() {
        let read = |path: &Path| parse_file(path, 4, |text| text.to_str().map(str::to_owned));
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(file.path(), "four").unwrap();
        assert_eq!(read(file.path()).unwrap(), "four");
        let endless = read(Path::new("/dev/zero")).unwrap_err();
        assert!(endless.code == ExitCode::Usage && endless.why[0].contains("more than 4 bytes"), "{endless}");
        assert_eq!(read(Path::new("/")).unwrap_err().code, ExitCode::Failed);
    }
}
