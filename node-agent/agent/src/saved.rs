//! A file with state that should survive a restart of the agent, and that is written outside the event loop.

use std::path::{Path, PathBuf};
use std::{fs, io};

use machine::config::write_file;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::{JoinHandle, spawn_blocking};
use transport::wire::stored::{self, StorageFormat};

/// Keeps a file up to date with a value, with at most one write in progress.
#[derive(Debug)]
pub(crate) struct SavedFile {
    path: PathBuf,
    has_changed: bool,
    write: Option<JoinHandle<()>>,
}

impl SavedFile {
    /// Reads the value that an earlier agent has saved. An unreadable file must not keep the agent from starting, so it
    /// is only logged.
    pub(crate) fn open<T: DeserializeOwned>(path: PathBuf) -> (SavedFile, Option<T>) {
        let read = fs::read(&path).and_then(|bytes| stored::decode_large(&bytes).map_err(io::Error::other));
        if let Some(error) = read.as_ref().err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
            tracing::warn!("ignoring {}, which cannot be read: {error}", path.display());
        }
        (SavedFile { path, has_changed: false, write: None }, read.ok())
    }

    pub(crate) fn mark_changed(&mut self) {
        self.has_changed = true;
    }

    /// Starts writing the value if it has changed, unless the previous write is still in progress.
    pub(crate) fn save_if_changed<T: Serialize + Clone + Send + 'static>(&mut self, value: &T) {
        if self.has_changed && self.write.as_ref().is_none_or(JoinHandle::is_finished) {
            let (path, value) = (self.path.clone(), value.clone());
            self.has_changed = false;
            self.write = Some(spawn_blocking(move || write(&path, &value)));
        }
    }

    /// Writes the value if it has changed, and waits until the file is up to date.
    pub(crate) async fn flush<T: Serialize + Clone + Send + 'static>(&mut self, value: &T) {
        self.wait_for_write().await;
        self.save_if_changed(value);
        self.wait_for_write().await;
    }

    async fn wait_for_write(&mut self) {
        if let Some(write) = self.write.take() {
            // The write logs its own failure.
            let _ = write.await;
        }
    }
}

fn write(path: &Path, value: &impl Serialize) {
    match stored::encode_large(value, StorageFormat::V2).map(|bytes| write_file(path, &bytes)) {
        Ok(Ok(())) => {}
        // A full disk has its own warnings, and this one would be repeated every second.
        Ok(Err(error)) => tracing::debug!(%error, "cannot write {}", path.display()),
        Err(error) => tracing::warn!(%error, "cannot encode {}", path.display()),
    }
}
