//! Finds encodings and line ends that break a script. homing cannot convert them, because it runs the user's own file.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use super::DirectiveError;
use crate::text_file::{BYTE_ORDER_MARK, is_utf16};

/// Returns whether an editor shows `#!` at the start of the file.
pub(super) fn shows_interpreter_line(text: &[u8]) -> bool {
    let visible = text.iter().take(8).filter(|byte| matches!(**byte, 1..=0x7f));
    visible.take(2).eq(b"#!")
}

/// Fails if the script cannot run as written, and returns a warning if it may not. `interpreter` holds the words of its
/// `#!` line, which the kernel reads if the file `is_executable`.
pub(super) fn check(
    text: &[u8],
    interpreter: &[Vec<u8>],
    is_executable: bool,
) -> Result<Option<String>, DirectiveError> {
    let refuse = |line: usize, message: &str| Err(DirectiveError { line, message: message.to_owned() });
    if text.starts_with(b"\x7fELF") {
        return Ok(None);
    }
    if text.starts_with(BYTE_ORDER_MARK) {
        return refuse(1, "a byte-order mark breaks this line; save the file as UTF-8 without BOM");
    }
    if !text.starts_with(b"#!") && is_utf16(text) {
        return refuse(1, "the file is UTF-16, which cannot be run; save it as UTF-8 without BOM");
    }
    if interpreter.is_empty() && text.contains(&0) {
        return Ok(None);
    }
    // A self-extracting script continues with binary data.
    let text = text.split(|byte| *byte == 0).next().unwrap_or_default();
    if text.starts_with(b"#") && !text.contains(&b'\n') && text.trim_ascii_end().contains(&b'\r') {
        return refuse(1, "the lines end with CR, so the whole file is one comment; save it with LF");
    }
    let starts_with_crlf = text.split(|byte| *byte == b'\n').next().is_some_and(|line| line.ends_with(b"\r"));
    let kernel_reads_cr = is_executable && starts_with_crlf && !interpreter.is_empty();
    if kernel_reads_cr && !interpreter.get(1).is_some_and(|argument| argument.starts_with(b"-")) {
        return refuse(
            1,
            "the line ends with CRLF, and the CR becomes part of the `#!` command; save the file with LF",
        );
    }
    if runs_in_shell(interpreter) {
        let lines = (1_usize..).zip(text.split(|byte| *byte == b'\n'));
        let commands = lines.filter(|(_, line)| !line.is_empty() && !line.trim_ascii().starts_with(b"#"));
        let is_broken = |line: &[u8]| line.ends_with(b"\r") && !line.windows(2).any(|pair| pair == b" #");
        if let Some((index, (line, _))) = commands.enumerate().find(|(_, (_, line))| is_broken(line)) {
            let problem = "the line ends with CRLF, and a shell takes the CR as part of the command; save the file with LF";
            // In a file that starts with LF line ends, a later CR may be data, such as in a here-document.
            return if starts_with_crlf || index == 0 {
                refuse(line, problem)
            } else {
                Ok(Some(format!("line {line}: {problem}")))
            };
        }
    }
    let warning =
        "line 1 ends with CRLF, and the interpreter may reject the CR in its option; save the file with LF";
    Ok(kernel_reads_cr.then(|| warning.to_owned()))
}

/// Returns whether a script with this `#!` line runs in a shell, directly or through `env`.
fn runs_in_shell(interpreter: &[Vec<u8>]) -> bool {
    let words = interpreter.iter().flat_map(|word| word.split(u8::is_ascii_whitespace));
    let mut names = words.filter_map(|word| Path::new(OsStr::from_bytes(word)).file_name()?.to_str());
    interpreter.is_empty() || names.any(|name| SHELLS.contains(&name))
}

pub(super) const SHELLS: [&str; 8] = ["sh", "bash", "dash", "ash", "ksh", "zsh", "csh", "tcsh"];
