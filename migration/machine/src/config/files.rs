//! Reads and atomically replaces a node's small files.

use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::Serialize;
use serde::de::DeserializeOwned;
use thiserror::Error;

/// Reads a small JSON file; `None` if it does not exist.
///
/// # Errors
/// Fails if the file cannot be read or parsed.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> Result<Option<T>, ConfigError> {
    let text = match fs::read(path) {
        Ok(text) => text,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => return Err(ConfigError::Read { path: path.to_owned(), source }),
    };
    let parsed = serde_json::from_slice(&text).map(Some);
    parsed.map_err(|source| ConfigError::Parse { path: path.to_owned(), source })
}

/// Atomically writes a small JSON file that only root can read.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_json<T: Serialize>(path: &Path, value: &T) -> Result<(), ConfigError> {
    let failed = |source| ConfigError::Write { path: path.to_owned(), source };
    let text = serde_json::to_vec_pretty(value).map_err(|error| failed(error.into()))?;
    write_file(path, &text)
}

/// Replaces a file atomically. Only its owner can read it.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_file(path: &Path, content: &[u8]) -> Result<(), ConfigError> {
    let failed = |source| ConfigError::Write { path: path.to_owned(), source };
    let temp_path = path.with_added_extension("new");
    let mut options = fs::OpenOptions::new();
    let mut file =
        options.write(true).create(true).truncate(true).mode(0o600).open(&temp_path).map_err(failed)?;
    io::Write::write_all(&mut file, content).and_then(|()| file.sync_all()).map_err(failed)?;
    fs::rename(&temp_path, path).map_err(failed)
}

/// Lists the files in `dir` that have this extension. A directory that cannot be read has none.
pub fn files_with_extension(dir: &Path, extension: &'static str) -> impl Iterator<Item = PathBuf> + use<> {
    let paths = fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    paths.filter(move |path| path.extension().is_some_and(|found| found == extension))
}

pub(super) fn create_dir(path: &Path, mode: u32) -> Result<(), ConfigError> {
    let failed = |source| ConfigError::Write { path: path.to_owned(), source };
    fs::DirBuilder::new().recursive(true).mode(mode).create(path).map_err(failed)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).map_err(failed)
}

/// An error in accessing one of the node's files or directories.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum ConfigError {
    #[error("cannot read {}", path.display())]
    Read { path: PathBuf, source: io::Error },
    #[error("{} is damaged", path.display())]
    Parse { path: PathBuf, source: serde_json::Error },
    #[error("cannot write {}", path.display())]
    Write { path: PathBuf, source: io::Error },
}
