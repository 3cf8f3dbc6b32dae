//! Keeps the ranks of a step from overwriting each other in a file that they inherit.
//!
//! copy_file_range(2), which `cat` uses, does not lock the offset that the ranks share. It refuses a file in append mode,
//! and the program then falls back to write(2).

use std::os::fd::BorrowedFd;

use rustix::fs::{FileType, OFlags, fcntl_getfl, fcntl_setfl, fstat, tell};

/// Keeps an open file in append mode until it is dropped.
#[derive(Debug)]
pub(super) struct Appending<'a> {
    file: BorrowedFd<'a>,
    former_flags: OFlags,
}

impl Appending<'_> {
    /// Returns `None` unless this is a regular file whose offset is at its end, and which is not in that mode yet.
    pub(super) fn start(file: BorrowedFd<'_>) -> Option<Appending<'_>> {
        let (status, former_flags) = (fstat(file).ok()?, fcntl_getfl(file).ok()?);
        let is_needed = FileType::from_raw_mode(status.st_mode) == FileType::RegularFile
            && !former_flags.contains(OFlags::APPEND)
            && tell(file).ok()? >= status.st_size.cast_unsigned();
        (is_needed && fcntl_setfl(file, former_flags | OFlags::APPEND).is_ok())
            .then(|| Appending { file, former_flags })
    }
}

impl Drop for Appending<'_> {
    fn drop(&mut self) {
        let _ = fcntl_setfl(self.file, self.former_flags);
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Seek, Write};
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn a_write_at_a_stale_offset_overwrites_nothing_during_the_step() {
        let file = tempfile::tempfile().unwrap();
        let size_after_write_at_start = || {
            (&file).rewind().and_then(|()| (&file).write_all(b"rank")).unwrap();
            file.metadata().unwrap().len()
        };
        let appending = Appending::start(file.as_fd()).unwrap();
        assert_eq!([size_after_write_at_start(), size_after_write_at_start()], [4, 8]);
        drop(appending);
        assert_eq!(size_after_write_at_start(), 8);
        assert!(Appending::start(file.as_fd()).is_none());
    }
}
