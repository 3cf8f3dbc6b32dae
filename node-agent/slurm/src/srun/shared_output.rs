//! Keeps ranks and steps from overwriting each other in a file that they inherit.
//!
//! copy_file_range(2), which `cat` uses, does not lock the offset that they share. So they get a pipe instead, as under
//! Slurm, and `srun` writes the file. A step keeps a file that it has to itself, or that is in append mode, which that call
//! refuses. Unlike a write to a pipe, a write to a file can be undone by a recovery.

use std::fs::{self, File};
use std::io::{self, PipeReader, PipeWriter, Read, Write};
use std::os::fd::BorrowedFd;
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;

use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{FileType, OFlags, fcntl_getfl, fstat};
use rustix::io::{ioctl_fionread, retry_on_intr};

/// The pipes that replace the inherited standard output and error.
#[derive(Debug, Default)]
pub(super) struct SharedOutput {
    copiers: Vec<Copier>,
    /// For each stream, the index of its copier.
    by_stream: [Option<usize>; 2],
    /// Whether each rank gets pipes of its own instead.
    is_by_rank: bool,
}

/// Copies a pipe to a file.
#[derive(Debug)]
pub(super) struct Copier {
    reader: PipeReader,
    writer: PipeWriter,
    file: File,
    identity: (u64, u64),
}

impl SharedOutput {
    pub(super) fn new(streams: [BorrowedFd<'_>; 2], ranks: u32) -> io::Result<SharedOutput> {
        let mut output = SharedOutput::default();
        for (stream, index) in streams.into_iter().zip(&mut output.by_stream) {
            let Some(identity) = file_with_offset(stream) else { continue };
            // One pipe for both streams keeps their order.
            *index = output.copiers.iter().position(|copier| copier.identity == identity);
            if index.is_none() && (ranks > 1 || may_be_open_in_parent(identity)) {
                let ((reader, writer), file) = (io::pipe()?, stream.try_clone_to_owned()?.into());
                *index = Some(output.copiers.len());
                output.copiers.push(Copier { reader, writer, file, identity });
            }
        }
        Ok(output)
    }

    /// Gives each rank pipes of its own, so that its lines can be labelled.
    pub(super) fn by_rank() -> SharedOutput {
        SharedOutput { is_by_rank: true, ..SharedOutput::default() }
    }

    /// Returns the standard output and error of a rank.
    pub(super) fn streams(&self) -> io::Result<[Stdio; 2]> {
        let [stdout, stderr] = self.by_stream.map(|index| match index {
            Some(index) => self.copiers[index].writer.try_clone().map(Stdio::from),
            None if self.is_by_rank => Ok(Stdio::piped()),
            None => Ok(Stdio::inherit()),
        });
        Ok([stdout?, stderr?])
    }

    pub(super) fn into_copiers(self) -> Vec<Copier> {
        self.copiers
    }
}

impl Copier {
    /// Copies until `step_end` is closed, and then what is in the pipe. A process that outlives the step may keep that open.
    pub(super) fn run(mut self, step_end: &PipeReader) -> io::Result<()> {
        let mut buffer = Vec::new();
        loop {
            let mut fds = [PollFd::new(step_end, PollFlags::IN), PollFd::new(&self.reader, PollFlags::IN)];
            retry_on_intr(|| poll(&mut fds, None))?;
            let has_ended = !fds[0].revents().is_empty();
            buffer.resize(usize::try_from(ioctl_fionread(&self.reader)?).map_err(io::Error::other)?, 0);
            self.reader.read_exact(&mut buffer)?;
            self.file.write_all(&buffer)?;
            if has_ended {
                return Ok(());
            }
        }
    }
}

/// Returns the device and inode of a regular file that is not in append mode.
fn file_with_offset(stream: BorrowedFd<'_>) -> Option<(u64, u64)> {
    let (status, flags) = (fstat(stream).ok()?, fcntl_getfl(stream).ok()?);
    (FileType::from_raw_mode(status.st_mode) == FileType::RegularFile && !flags.contains(OFlags::APPEND))
        .then_some((status.st_dev, status.st_ino))
}

/// Returns whether the parent can give the file to other steps too.
fn may_be_open_in_parent(identity: (u64, u64)) -> bool {
    fs::read_dir(format!("/proc/{}/fd", std::os::unix::process::parent_id())).map_or(true, |fds| {
        fds.flatten().any(|fd| fs::metadata(fd.path()).is_ok_and(|file| (file.dev(), file.ino()) == identity))
    })
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;
    use std::process::Command;

    use super::*;

    #[test]
    fn ranks_write_a_shared_file_through_one_pipe() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let output = SharedOutput::new([file.as_fd(), file.as_fd()], 2).unwrap();
        let [stdout, stderr] = output.streams().unwrap();
        let script = "test -p /dev/stdout && echo out && echo error >&2 && echo out";
        Command::new("sh").args(["-c", script]).stdout(stdout).stderr(stderr).status().unwrap();
        let (step_end, _) = io::pipe().unwrap();
        output.into_copiers().into_iter().for_each(|copier| copier.run(&step_end).unwrap());
        assert_eq!(fs::read_to_string(file.path()).unwrap(), "out\nerror\nout\n");
    }

    #[test]
    fn a_file_in_append_mode_or_of_one_rank_needs_no_pipe() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let appended = File::options().append(true).open(file.path()).unwrap();
        for (stream, ranks) in [(file.as_fd(), 1), (appended.as_fd(), 2)] {
            assert!(SharedOutput::new([stream; 2], ranks).unwrap().into_copiers().is_empty());
        }
    }
}
