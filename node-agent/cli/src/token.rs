//! Reads a join token. A file or standard input is safer than an argument, which every user of the machine can see.

use std::io::{BufRead, BufReader, Cursor, IsTerminal, Read, Write};
use std::path::Path;

use machine::exit::{ExitCode, Failure};
use machine::user_files::open_input;
use rustix::fs::OFlags;

use super::cluster::TOKEN_HINT;
use super::text_file::{self, TextError};

/// Returns the token from the argument, from a file or from standard input.
pub(super) fn read_join_token(
    given: Option<String>,
    file: Option<&Path>,
    what: &str,
) -> Result<String, Failure> {
    let (from, source): (&str, Box<dyn Read>) = match (given, file) {
        (Some(token), _) if token != "-" => return Ok(token),
        // A pipe or a terminal is not read to its end, because its writer may keep it open.
        (_, Some(path)) if path.is_file() => {
            let text = text_file::parse_file(path, TOKEN_FILE_BYTES_MAX, |text| {
                Ok::<_, TextError>(text.as_bytes().trim_ascii_start().to_vec())
            })?;
            ("the file", Box::new(Cursor::new(text)))
        }
        (_, Some(path)) => {
            let file = open_input(path, OFlags::RDONLY).map_err(|error| {
                Failure::new(ExitCode::Failed, what, format!("cannot read {}: {error}", path.display()))
            })?;
            ("the file", Box::new(file))
        }
        _ => {
            if std::io::stdin().is_terminal() {
                // The token can still be read if the prompt cannot be printed.
                let _ = write!(std::io::stderr(), "token: ");
            }
            ("standard input", Box::new(std::io::stdin()))
        }
    };
    let mut line = String::new();
    BufReader::new(source.take(TOKEN_LINE_BYTES_MAX))
        .read_line(&mut line)
        .map_err(|error| Failure::new(ExitCode::Failed, what, format!("cannot read {from}: {error}")))?;
    // The input may be the whole printed `homing join` command, which ends with the token.
    line.split_whitespace().last().map(str::to_owned).ok_or_else(|| {
        Failure::new(ExitCode::Usage, what, format!("{from} contains no token")).with_advice(TOKEN_HINT)
    })
}

/// Maximum length of the line from which a join token is read. Any printed `homing join` command is shorter.
const TOKEN_LINE_BYTES_MAX: u64 = 4096;

const TOKEN_FILE_BYTES_MAX: u64 = 1 << 20;
