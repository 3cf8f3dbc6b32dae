//! Bounds the logs of wardens and of the relay. They are in `/run`, and a program can cause any number of lines.

use std::io::{self, Write};
use std::os::fd::AsFd;

use rustix::fs::{SeekFrom, ftruncate, seek};

/// A log that keeps its first and its latest lines. A pipe or a terminal is passed through.
pub(crate) struct BoundedLog<W>(pub(crate) W);

impl<W: Write + AsFd> Write for BoundedLog<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if seek(&self.0, SeekFrom::End(0)).is_ok_and(|size| size >= LOG_BYTES_MAX) {
            ftruncate(&self.0, LOG_BYTES_MAX / 2)?;
            seek(&self.0, SeekFrom::End(0))?;
            self.0.write_all(b"\n[lines were dropped here, because the log was full]\n")?;
        }
        self.0.write_all(line).map(|()| line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

const LOG_BYTES_MAX: u64 = 32 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_log_keeps_its_first_and_last_lines() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut log = BoundedLog(file.as_file());
        (0..100_000).for_each(|number| log.write_all(format!("line {number}\n").as_bytes()).unwrap());
        let text = std::fs::read_to_string(file.path()).unwrap();
        assert!(text.len() < 33 << 10, "{} bytes", text.len());
        assert!(text.starts_with("line 0\n") && text.ends_with("line 99999\n") && !text.contains('\0'));
        assert_eq!(text.matches("lines were dropped").count(), 1);
    }
}
