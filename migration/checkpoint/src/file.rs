//! The layout of a checkpoint file. Numbers are little-endian, and a digest covers every byte.
//!
//! | bytes | contents |
//! |---|---|
//! | 4096 | the header: [`MAGIC`], then the version, the content's size, the description's size and its digest as 64-bit words, zeros, and in the last word the header's digest |
//! | any | the content: pages and deleted files, with a digest in the description for each block |
//! | any | the [`Description`], in MessagePack with named fields |

use std::collections::BTreeSet;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use machine::units::{format_mib, to_usize};
use rustix::fs::{FallocateFlags, fallocate};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::content::{self, BLOCK_BYTES, Progress};
use crate::description::{Boot, Description, InvalidDescription, SavedPath};
use crate::mounts::HiddenFiles;

mod expansion;
#[cfg(test)]
mod tests;

/// Why a file cannot be used as a checkpoint.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum FormatError {
    #[error("it cannot be read")]
    Read(#[from] io::Error),
    #[error("it is not a checkpoint")]
    NotACheckpoint,
    #[error("it has format {0}, and this version of homing reads up to format {VERSION}")]
    TooNew(u64),
    #[error("it is cut short: it has {found} of {expected} bytes")]
    Truncated { found: u64, expected: u64 },
    #[error("it is damaged: {0}")]
    Damaged(&'static str),
    #[error("it is damaged: the block at byte {0} does not match its digest")]
    DamagedBlock(u64),
    #[error("reading its description needs {} of memory, which this command cannot get", format_mib(*.0 as u64))]
    Memory(usize),
    #[error("it is damaged")]
    Invalid(#[from] InvalidDescription),
}

/// An open checkpoint whose header and description are intact.
#[derive(Debug)]
pub struct CheckpointFile {
    pub(crate) file: File,
    /// The format of the file.
    pub version: u64,
    /// The size of the file.
    pub bytes: u64,
    /// The saved tree.
    pub description: Description,
    /// Whether a boot has ended without a final save of the temporary files. The restore then asks before it uses them.
    pub may_lack_changes: bool,
    /// Root's list of the deleted temporary files that have come back for any job of the user. The user's journal has them too, but
    /// a cleaner or a reboot deletes that.
    pub recreated_list: Option<File>,
    pub(crate) hidden: HiddenFiles,
    /// The copies in the store that stand in for the files with these indices.
    pub(crate) stored_code: Vec<(usize, File)>,
}

impl CheckpointFile {
    /// Reads and checks all but the content.
    ///
    /// # Errors
    /// Fails if the file is not an intact checkpoint of a known format.
    pub fn open(file: File) -> Result<CheckpointFile, FormatError> {
        let Parts { version, bytes, content_bytes, encoded } = Parts::read(&file)?;
        let description = decode(&encoded)?;
        if description.content_bytes() != content_bytes {
            return Err(FormatError::Damaged("its content has another size than its description gives"));
        }
        Ok(CheckpointFile {
            file,
            version,
            bytes,
            description,
            may_lack_changes: false,
            recreated_list: None,
            hidden: HiddenFiles::default(),
            stored_code: Vec::new(),
        })
    }

    /// Takes the temporary files from an update, which has a header, no content, and a list of entries as its description.
    ///
    /// # Errors
    /// Fails if the update is damaged.
    pub fn apply_update(&mut self, update: &File) -> Result<(), FormatError> {
        self.description.temporary = decode_value(&Parts::read(update)?.encoded)?;
        Ok(())
    }

    /// Opens or creates a list that root keeps for a job's restores. Without it, the user's journal must do.
    #[must_use]
    pub fn open_list(path: &Path) -> Option<File> {
        File::options().read(true).write(true).create(true).truncate(false).mode(0o600).open(path).ok()
    }

    /// Reads which temporary entries have existed in this boot. The user's journal knows that too, but cleaners can delete it.
    /// A list from another boot or checkpoint, or one that is just being written, is ignored.
    pub fn read_existed_list(&mut self, list: &File) {
        let mut bytes = vec![0; list.metadata().map_or(0, |found| to_usize(found.len()))];
        if list.read_exact_at(&mut bytes, 0).is_ok()
            && let Ok((boot, unix_ms, paths)) = rmp_serde::from_slice::<(Boot, u64, _)>(&bytes)
            && boot.is_same(&Boot::current())
            && unix_ms == self.description.origin.unix_ms
        {
            self.description.existed_temporary = paths;
        }
    }

    /// Replaces the list that [`CheckpointFile::read_existed_list`] reads.
    pub(crate) fn write_existed_list(&self, list: &File, paths: &BTreeSet<SavedPath>) -> io::Result<()> {
        let content = (Boot::current(), self.description.origin.unix_ms, paths);
        let bytes = rmp_serde::to_vec(&content).map_err(io::Error::other)?;
        overwrite(list, &bytes)
    }

    /// Reads the whole content, and compares it with its digests.
    ///
    /// # Errors
    /// Fails if a block is unreadable or damaged.
    pub fn verify(&self, mut report: impl FnMut(Progress)) -> Result<(), FormatError> {
        let report = |progress| {
            report(progress);
            Ok(())
        };
        content::for_each_block(
            self.description.content_bytes(),
            |at, block| self.read_block(at, block),
            report,
        )
    }

    /// Reads and verifies the block at this offset of the content.
    pub(crate) fn read_block(&self, offset: u64, block: &mut [u8]) -> Result<(), FormatError> {
        self.file.read_exact_at(block, CONTENT_OFFSET + offset)?;
        let is_intact =
            content::digest(offset, block) == self.description.digests[to_usize(offset / BLOCK_BYTES)];
        is_intact.then_some(()).ok_or(FormatError::DamagedBlock(CONTENT_OFFSET + offset))
    }
}

/// The verified header fields of a file, and its encoded description.
struct Parts {
    version: u64,
    bytes: u64,
    content_bytes: u64,
    encoded: Vec<u8>,
}

impl Parts {
    fn read(file: &File) -> Result<Parts, FormatError> {
        let found = file.metadata()?.len();
        if !has_magic(file) {
            return Err(FormatError::NotACheckpoint);
        }
        let mut header = [[0; 8]; HEADER_WORDS];
        if found < CONTENT_OFFSET {
            return Err(FormatError::Truncated { found, expected: CONTENT_OFFSET });
        }
        file.read_exact_at(header.as_flattened_mut(), 0)?;
        let [_, version, content_bytes, description_bytes, description_digest, .., header_digest] =
            header.map(u64::from_le_bytes);
        if header_digest != digest_of_header(&header) {
            return Err(FormatError::Damaged("its header does not match its digest"));
        }
        if version > VERSION {
            return Err(FormatError::TooNew(version));
        }
        let expected = CONTENT_OFFSET.saturating_add(content_bytes).saturating_add(description_bytes);
        if found < expected {
            return Err(FormatError::Truncated { found, expected });
        }
        if found > expected || description_bytes > DESCRIPTION_BYTES_MAX {
            return Err(FormatError::Damaged("it is longer than it should be"));
        }
        check_memory(to_usize(description_bytes))?;
        let (mut encoded, offset) = (vec![0; to_usize(description_bytes)], CONTENT_OFFSET + content_bytes);
        file.read_exact_at(&mut encoded, offset)?;
        if description_digest != content::digest(offset, &encoded) {
            return Err(FormatError::Damaged("its description does not match its digest"));
        }
        Ok(Parts { version, bytes: found, content_bytes, encoded })
    }
}

/// Replaces a file's content, unless there is no space for it. A partial write would lose the earlier records too.
///
/// # Errors
/// Fails if the disk is full, or the write fails.
pub fn overwrite(file: &File, bytes: &[u8]) -> io::Result<()> {
    match fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes.len() as u64) {
        Err(error @ rustix::io::Errno::NOSPC) => Err(error.into()),
        _ => file.write_all_at(bytes, 0).and_then(|()| file.set_len(bytes.len() as u64)),
    }
}

/// Returns whether a file starts like a checkpoint.
#[must_use]
pub fn has_magic(file: &File) -> bool {
    let mut start = [0; MAGIC.len()];
    file.read_exact_at(&mut start, 0).is_ok() && start == MAGIC
}

fn decode(encoded: &[u8]) -> Result<Description, FormatError> {
    let description: Description = decode_value(encoded)?;
    description.check()?;
    Ok(description)
}

fn decode_value<T: DeserializeOwned>(encoded: &[u8]) -> Result<T, FormatError> {
    let bytes = expansion::decoded_bytes(encoded)
        .ok_or(FormatError::Damaged("its description is invalid, or has too many values"))?;
    // A list doubles its size when it grows.
    check_memory(2 * bytes)?;
    rmp_serde::from_slice(encoded).map_err(|_| FormatError::Damaged("its description cannot be decoded"))
}

/// Fails if an allocation of this size would abort the process.
fn check_memory(bytes: usize) -> Result<(), FormatError> {
    std::hint::black_box(&mut Vec::<u8>::new())
        .try_reserve_exact(bytes)
        .map_err(|_| FormatError::Memory(bytes))
}

/// Encodes a description, unless it is too large to be read again.
pub(crate) fn encode(description: &impl Serialize) -> Option<Vec<u8>> {
    rmp_serde::to_vec_named(description).ok().filter(|encoded| {
        encoded.len() as u64 <= DESCRIPTION_BYTES_MAX && expansion::decoded_bytes(encoded).is_some()
    })
}

/// Completes a file whose content has been written.
pub(crate) fn finish(file: &File, content_bytes: u64, description: &[u8]) -> io::Result<()> {
    let offset = CONTENT_OFFSET + content_bytes;
    file.write_all_at(description, offset)?;
    let words = [VERSION, content_bytes, description.len() as u64, content::digest(offset, description)];
    let mut header = [[0; 8]; HEADER_WORDS];
    header[0] = MAGIC;
    header[1..=words.len()].copy_from_slice(&words.map(u64::to_le_bytes));
    header[HEADER_WORDS - 1] = digest_of_header(&header).to_le_bytes();
    file.write_all_at(header.as_flattened(), 0)
}

fn digest_of_header(header: &[[u8; 8]; HEADER_WORDS]) -> u64 {
    content::digest(0, header[..HEADER_WORDS - 1].as_flattened())
}

/// The first bytes of a checkpoint.
pub const MAGIC: [u8; 8] = *b"\x89HOMING\n";

/// The format that this release writes.
pub const VERSION: u64 = 2;

pub(crate) const CONTENT_OFFSET: u64 = 8 * HEADER_WORDS as u64;
const HEADER_WORDS: usize = 512;

/// Maximum size of a description, which suffices for ten million separate ranges of pages.
pub(crate) const DESCRIPTION_BYTES_MAX: u64 = 256 << 20;
