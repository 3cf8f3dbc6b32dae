//! The header of a script: its `#!` line, and the `#HOMING` and `#SBATCH` lines before its first command.

use super::DirectiveError;

/// The job options in the header of a script.
#[derive(Debug, Default)]
pub(super) struct Header {
    /// The program of the `#!` line and its argument, if there is one.
    pub(super) interpreter: Vec<Vec<u8>>,
    pub(super) homing: Vec<Directive>,
    pub(super) sbatch: Vec<Directive>,
    /// The numbers of the first `#HOMING` and the first `#SBATCH` line that follow a command.
    late_lines: [Option<usize>; 2],
    calls_srun: bool,
}

/// A `#HOMING` or `#SBATCH` line.
#[derive(Debug)]
pub(super) struct Directive {
    line: usize,
    /// The text after the keyword.
    text: Vec<u8>,
}

impl Header {
    /// Parses the start of a file. A compiled program has an empty header.
    pub(super) fn parse(text: &[u8]) -> Header {
        let mut header = Header::default();
        if text.starts_with(b"\x7fELF") {
            return header;
        }
        let mut has_command = false;
        for (line, whole) in (1..).zip(text.split(|byte| *byte == b'\n')) {
            if line == 1 {
                header.interpreter = whole.strip_prefix(b"#!").map(split_interpreter).unwrap_or_default();
            }
            let text = whole.trim_ascii();
            let lists = [(&b"#HOMING"[..], &mut header.homing), (&b"#SBATCH"[..], &mut header.sbatch)];
            for ((keyword, list), late_line) in lists.into_iter().zip(&mut header.late_lines) {
                let Some(rest) = text.strip_prefix(keyword) else { continue };
                if !rest.first().is_some_and(u8::is_ascii_whitespace) {
                    continue;
                }
                if has_command {
                    *late_line = late_line.or(Some(line));
                } else {
                    list.push(Directive { line, text: rest.to_vec() });
                }
            }
            has_command |= !text.is_empty() && !text.starts_with(b"#");
            header.calls_srun |= text.starts_with(b"srun ");
        }
        header
    }

    /// Returns whether the script has any `#SBATCH` line, even one that comes too late.
    pub(super) fn is_for_slurm(&self) -> bool {
        let [_, late_sbatch] = self.late_lines;
        !self.sbatch.is_empty() || late_sbatch.is_some()
    }

    /// Returns warnings about lines that will not have the effect that their author expects.
    pub(super) fn warnings(&self, applies_sbatch: bool) -> Vec<String> {
        let mut warnings = Vec::new();
        if !applies_sbatch && !self.sbatch.is_empty() {
            warnings.push("its #SBATCH lines are ignored; to apply them, submit it with --sbatch".to_owned());
        }
        let [late_homing, late_sbatch] = self.late_lines;
        for line in [late_homing, late_sbatch.filter(|_| applies_sbatch)].into_iter().flatten() {
            warnings.push(format!("line {line} is ignored, because it follows the first command"));
        }
        if applies_sbatch && self.calls_srun {
            warnings.push("it calls srun, which homing does not have; call the program directly".to_owned());
        }
        warnings
    }
}

impl Directive {
    /// Splits the line into words, with the shell's quotes and comments but without its expansions.
    pub(super) fn words(&self) -> Result<Vec<Vec<u8>>, DirectiveError> {
        shlex::bytes::split(&self.text)
            .ok_or_else(|| self.error("a quote is not closed, or the line ends with `\\`"))
    }

    pub(super) fn error(&self, message: impl std::fmt::Display) -> DirectiveError {
        DirectiveError { line: self.line, message: message.to_string() }
    }
}

/// Splits a `#!` line as the kernel does: everything after the program is one argument.
fn split_interpreter(line: &[u8]) -> Vec<Vec<u8>> {
    let words = line.trim_ascii().splitn(2, u8::is_ascii_whitespace).map(<[u8]>::trim_ascii);
    words.filter(|word| !word.is_empty()).map(<[u8]>::to_vec).collect()
}
