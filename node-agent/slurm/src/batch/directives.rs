//! The `#SBATCH` or `#HOMING` lines before the first command of a script.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

/// An error in a line of a script's header.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {message}")]
pub struct DirectiveError {
    /// The line's number, starting at 1.
    pub line: usize,
    /// The description of the error.
    pub message: String,
}

/// The lines of a script that start with one keyword.
#[derive(Debug, Default)]
pub struct Directives {
    /// The lines that apply.
    pub lines: Vec<Directive>,
    /// The number of the first such line that follows a command.
    pub late_line: Option<usize>,
    /// The number of the first line that has the keyword in lower or mixed case, followed by an option.
    misspelt_line: Option<usize>,
}

/// One line with options.
#[derive(Debug)]
pub struct Directive {
    pub(crate) line: usize,
    /// The text after the keyword.
    text: Vec<u8>,
    is_indented: bool,
}

impl Directives {
    /// Finds the lines that start with `keyword`.
    #[must_use]
    pub fn find(script: &[u8], keyword: &str) -> Directives {
        let (mut found, mut has_command) = (Directives::default(), false);
        for (line, whole) in (1..).zip(script.split(|byte| *byte == b'\n')) {
            let (text, is_indented) = (whole.trim_ascii(), !whole.starts_with(b"#"));
            has_command |= !text.is_empty() && !text.starts_with(b"#");
            let Some((start, rest)) = text.split_at_checked(keyword.len()) else { continue };
            // Text that is copied from a web page often has a no-break space here.
            let spaced = ["\u{a0}", " ", "\t"].iter().find_map(|space| rest.strip_prefix(space.as_bytes()));
            let rest = spaced.or((keyword == "#SBATCH" && rest.starts_with(b"-")).then_some(rest));
            match rest.filter(|_| start.eq_ignore_ascii_case(keyword.as_bytes())) {
                None => {}
                Some(rest) if start != keyword.as_bytes() => {
                    let is_meant = !has_command && rest.trim_ascii().starts_with(b"-");
                    found.misspelt_line = found.misspelt_line.or(is_meant.then_some(line));
                }
                Some(_) if has_command => found.late_line = found.late_line.or(Some(line)),
                Some(rest) => {
                    let text = if keyword == "#HOMING" { rest } else { without_comment(rest) };
                    found.lines.push(Directive { line, text: text.to_vec(), is_indented });
                }
            }
        }
        found
    }

    /// Removes the indented lines, which are comments to Slurm. Returns a warning if there are any.
    pub(crate) fn remove_indented(&mut self) -> Option<String> {
        let removed: Vec<_> = self.lines.extract_if(.., |line| line.is_indented).collect();
        Some(format!("line {} is ignored, because it is indented", removed.first()?.line))
    }

    /// Returns a warning for each kind of line that looks like a directive and is none.
    pub fn warnings(&self) -> impl Iterator<Item = String> + use<> {
        let ignored =
            |line: Option<usize>, why: &str| Some(format!("line {} is ignored, because {why}", line?));
        let late = ignored(self.late_line, "it follows the first command");
        late.into_iter().chain(ignored(self.misspelt_line, "its keyword is not in capitals"))
    }
}

/// In Slurm, a `#` that is not quoted starts a comment even in the middle of a word.
fn without_comment(text: &[u8]) -> &[u8] {
    let (mut quote, mut is_escaped) = (None, false);
    let start = text.iter().position(|byte| {
        match *byte {
            _ if std::mem::take(&mut is_escaped) => {}
            b'\\' => is_escaped = true,
            b'"' | b'\'' if quote.is_none_or(|open| open == *byte) => quote = quote.xor(Some(*byte)),
            b'#' => return quote.is_none(),
            _ => {}
        }
        false
    });
    &text[..start.unwrap_or(text.len())]
}

impl Directive {
    /// Splits the line into words, with the shell's quotes and comments but without its expansions.
    ///
    /// # Errors
    /// Fails if a quote is not closed.
    pub fn words(&self) -> Result<Vec<OsString>, DirectiveError> {
        let words = shlex::bytes::split(&self.text);
        let words = words.ok_or_else(|| self.error("a quote is not closed, or the line ends with `\\`"))?;
        Ok(words.into_iter().map(OsString::from_vec).collect())
    }

    /// Returns an error that names this line.
    #[must_use]
    pub fn error(&self, message: impl std::fmt::Display) -> DirectiveError {
        DirectiveError { line: self.line, message: message.to_string() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_as_people_type_it_applies_or_is_named() {
        let script =
            "#!/bin/sh\n#SBATCH\u{a0}-c 2\n#sbatch -n 2\n##SBATCH -t 1\n#SBATCHED -x\necho\n#SBATCH -H\n";
        let found = Directives::find(script.as_bytes(), "#SBATCH");
        assert_eq!(found.lines.iter().map(|line| line.words().unwrap()).collect::<Vec<_>>(), [["-c", "2"]]);
        let warnings: Vec<_> = found.warnings().map(|text| text[..6].to_owned()).collect();
        assert_eq!(warnings, ["line 7", "line 3"]);
    }
}
