//! The layout of a backup file: the line `homing backup FORMAT DIGEST`, a line of JSON with the [`Header`], and the
//! replicated state in its storage format. The digest is XXH3 of all that follows the first line, in hexadecimal.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Component, PathBuf};

use cluster::State;
use cluster::raft::{FatalError, decode_state};
use serde::{Deserialize, Serialize};
use transport::wire::stored::LARGE_BYTES_MAX;
use twox_hash::XxHash3_64;

/// All of a backup but the replicated state.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Header {
    pub(super) created_unix_ms: u64,
    /// The index of the last log entry in the state.
    pub(super) index: u64,
    /// The server's own files, by their paths in the state directory.
    pub(super) files: BTreeMap<PathBuf, String>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum FormatError {
    #[error(transparent)]
    Read(#[from] io::Error),
    #[error("it is not a backup of homing")]
    NotABackup,
    #[error("it has format {0}, and this version of homing reads up to format {VERSION}")]
    TooNew(u32),
    #[error("it is damaged or cut short")]
    Damaged,
    #[error("its state cannot be read, perhaps because a later version of homing has written it")]
    State(#[from] FatalError),
}

pub(super) fn encode(header: &Header, state: &[u8]) -> serde_json::Result<Vec<u8>> {
    let body = [&serde_json::to_vec(header)?, &b"\n"[..], state].concat();
    Ok([format!("{MAGIC}{VERSION} {:016x}\n", XxHash3_64::oneshot(&body)).into_bytes(), body].concat())
}

pub(super) fn read(file: &File) -> Result<(Header, State), FormatError> {
    if !has_magic(file) {
        return Err(FormatError::NotABackup);
    }
    let mut bytes = Vec::new();
    file.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    decode(&bytes)
}

pub(super) fn decode(bytes: &[u8]) -> Result<(Header, State), FormatError> {
    let (first, body) = split_line(bytes.strip_prefix(MAGIC.as_bytes()).ok_or(FormatError::NotABackup)?)?;
    let (version, digest) = first.split_once(' ').ok_or(FormatError::Damaged)?;
    match version.parse() {
        Ok(VERSION) if digest == format!("{:016x}", XxHash3_64::oneshot(body)) => {}
        Ok(version) if version > VERSION => return Err(FormatError::TooNew(version)),
        _ => return Err(FormatError::Damaged),
    }
    let (header, state) = split_line(body)?;
    let header: Header = serde_json::from_str(header).map_err(|_| FormatError::Damaged)?;
    let mut parts = header.files.keys().flat_map(|path| path.components());
    if !parts.all(|part| matches!(part, Component::Normal(_))) {
        return Err(FormatError::Damaged);
    }
    let state = decode_state(header.index, state)?;
    Ok((header, state))
}

pub(super) fn has_magic(file: &File) -> bool {
    let mut start = [0; MAGIC.len()];
    file.read_exact_at(&mut start, 0).is_ok() && start == MAGIC.as_bytes()
}

fn split_line(bytes: &[u8]) -> Result<(&str, &[u8]), FormatError> {
    let end = bytes.iter().position(|byte| *byte == b'\n').ok_or(FormatError::Damaged)?;
    Ok((str::from_utf8(&bytes[..end]).map_err(|_| FormatError::Damaged)?, &bytes[end + 1..]))
}

const MAGIC: &str = "homing backup ";
const VERSION: u32 = 1;

/// The largest replicated state, and far more than a server's own files need.
const FILE_BYTES_MAX: u64 = LARGE_BYTES_MAX as u64 + (16 << 20);

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const FORMAT_1: &[u8] = include_bytes!("../../formats/backup-1");

    #[test]
    fn a_file_of_format_1_opens_whole() {
        let (header, state) = decode(FORMAT_1).unwrap();
        assert!(header.files[Path::new("node.json")].contains("n1"));
        assert_eq!((state.membership.servers().count(), state.queue.jobs().count()), (3, 2));
    }

    #[test]
    fn every_truncation_and_flipped_byte_is_refused() {
        for at in 0..FORMAT_1.len() {
            let mut flipped = FORMAT_1.to_vec();
            flipped[at] ^= 1 << (at % 8);
            assert!(decode(&FORMAT_1[..at]).is_err() && decode(&flipped).is_err(), "at {at}");
        }
    }

    /// The input is what follows the first line, because no mutation would have the right digest.
    #[test]
    fn backup_files_survive_fuzzing() {
        let body = split_line(FORMAT_1).unwrap().1;
        let target = fuzzing::target!("backup-files").for_user_input();
        target.valid_inputs(|| vec![("format-1", body.to_vec())]).run(|body| {
            let first = format!("{MAGIC}{VERSION} {:016x}\n", XxHash3_64::oneshot(body));
            let decoded = decode(&[first.as_bytes(), body].concat());
            fuzzing::Outcome::from_result(&decoded.map(|(_, state)| state.queue.jobs().count()))
        });
    }

    #[test]
    fn a_path_cannot_leave_the_state_directory() {
        for path in ["/etc/passwd", "identity/../../passwd"] {
            let (mut header, state) = decode(FORMAT_1).unwrap();
            header.files.insert(path.into(), String::new());
            let edited = encode(&header, &state.encode().unwrap()).unwrap();
            assert!(matches!(decode(&edited), Err(FormatError::Damaged)), "{path}");
        }
    }
}
