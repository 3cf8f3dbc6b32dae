//! Tells the parents of jobs that the machine is shutting down.
//!
//! A program may get SIGTERM before its parent does, and exit with 0. So the agent leaves a mark as soon as it learns of
//! the shutdown, and a parent trusts no exit status while that exists. The mark lasts until the next agent starts.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

/// The mark of this node's shutdown, which need not exist.
#[derive(Clone, Debug)]
pub struct ShutdownMark(PathBuf);

impl ShutdownMark {
    /// Returns the mark in the run directory that contains `wardens_dir`.
    #[must_use]
    pub fn beside(wardens_dir: &Path) -> ShutdownMark {
        ShutdownMark(wardens_dir.with_file_name("shutting-down"))
    }

    /// Creates the mark.
    ///
    /// # Errors
    /// Fails if the run directory has no inodes left.
    pub fn create(&self) -> io::Result<()> {
        File::create(&self.0).map(drop)
    }

    /// Removes the mark, if there is one.
    ///
    /// # Errors
    /// Fails if the run directory cannot be changed.
    pub fn remove(&self) -> io::Result<()> {
        fs::remove_file(&self.0).or_else(|error| if self.exists() { Err(error) } else { Ok(()) })
    }

    /// Returns whether the machine is shutting down.
    #[must_use]
    pub fn exists(&self) -> bool {
        self.0.exists()
    }
}
