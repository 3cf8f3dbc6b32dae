//! Batch files: one shell command per line, as accepted by `mosrun -S`.

use cluster::queue::{ARRAY_TASKS_MAX, OsBytes, TaskArray};

/// Why a batch file is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum BatchError {
    #[error("line {line}, column 1: a command must not contain a NUL byte")]
    NulByte { line: usize },
    #[error("line 1, column 1: the file contains no commands")]
    Empty,
    #[error("the file has {0} commands, but a job can have at most {ARRAY_TASKS_MAX}: split the file")]
    TooManyCommands(usize),
}

/// Parses a batch file into its commands and an array with one task per command. Empty lines and comments are skipped.
pub(super) fn parse(text: &[u8], at_most: Option<u32>) -> Result<(Vec<OsBytes>, TaskArray), BatchError> {
    if let Some(line) = text.split(|byte| *byte == b'\n').position(|line| line.contains(&0)) {
        return Err(BatchError::NulByte { line: line + 1 });
    }
    let is_command = |line: &&[u8]| !line.is_empty() && !line.starts_with(b"#");
    let trimmed = text.split(|byte| *byte == b'\n').map(|line| line.trim_ascii());
    let lines: Vec<OsBytes> = trimmed.filter(is_command).map(<[u8]>::to_vec).collect();
    if lines.is_empty() {
        return Err(BatchError::Empty);
    }
    let count = lines.len();
    let array = u32::try_from(count).ok().and_then(|count| TaskArray::with_count(count, at_most));
    Ok((lines, array.ok_or(BatchError::TooManyCommands(count))?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_is_a_task() {
        let (lines, array) = parse(b"# frames\n./render 1\n\n  ./render 2 >out \r\n", Some(2)).unwrap();
        assert_eq!(lines, [b"./render 1".to_vec(), b"./render 2 >out".to_vec()]);
        assert_eq!(array.to_string(), "0-1%2");
        assert!(parse(b"# nothing\n", None).unwrap_err().to_string().contains("line 1"));
        assert!(parse(b"a\nb\0c\n", None).unwrap_err().to_string().contains("line 2, column 1"));
        assert!(parse("x\n".repeat(100_001).as_bytes(), None).unwrap_err().to_string().contains("split"));
    }
}
