//! Copies the output of the ranks to its destinations, in whole lines.
//!
//! Other steps may write to the same file or pipe, so each write ends with a line, and is no larger than a pipe takes at once.

use std::fs::File;
use std::io::{self, ErrorKind, IsTerminal, PipeReader, PipeWriter, Read, Write};

use memchr::{memchr, memrchr};
use rustix::buffer::spare_capacity;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{FileType, fstat};
use rustix::io::{ioctl_fionread, retry_on_intr};

/// The pipes of all ranks, and their destinations.
#[derive(Debug, Default)]
pub(super) struct Relay {
    sources: Vec<Source>,
    sinks: Vec<Sink>,
}

/// The index of a destination.
#[derive(Clone, Copy, Debug)]
pub(super) struct SinkId(usize);

#[derive(Debug)]
struct Source {
    pipe: PipeReader,
    sink: usize,
    label: Option<String>,
    is_buffered: bool,
    /// The bytes that have been read and not written. Between two reads, that is less than a line.
    pending: Vec<u8>,
}

#[derive(Debug)]
struct Sink {
    file: File,
    /// The size up to which the kernel does not mix a write with others.
    atomic_bytes: usize,
    error: Option<io::Error>,
}

impl Relay {
    pub(super) fn add_sink(&mut self, file: File) -> SinkId {
        let kind = fstat(&file).map(|status| FileType::from_raw_mode(status.st_mode));
        let atomic_bytes =
            if matches!(kind, Ok(FileType::Fifo | FileType::Socket)) { libc::PIPE_BUF } else { usize::MAX };
        self.sinks.push(Sink { file, atomic_bytes, error: None });
        SinkId(self.sinks.len() - 1)
    }

    pub(super) fn is_terminal(&self, SinkId(sink): SinkId) -> bool {
        self.sinks[sink].file.is_terminal()
    }

    /// Returns a rank's end of a new pipe. Without a label, and unless it `is_buffered`, a part of a line is passed on at once.
    pub(super) fn add_source(
        &mut self,
        SinkId(sink): SinkId,
        label: Option<String>,
        is_buffered: bool,
    ) -> io::Result<PipeWriter> {
        let (pipe, writer) = io::pipe()?;
        self.sources.push(Source {
            pipe,
            sink,
            is_buffered: is_buffered || label.is_some(),
            label,
            pending: Vec::new(),
        });
        Ok(writer)
    }

    /// Copies until `step_end` is closed, and then what is in the pipes. A process outside the step may keep those open. A
    /// byte from `step_end` asks for the unfinished lines.
    ///
    /// A destination that fails loses its pipes, so its ranks get SIGPIPE. That says all about a reader that has gone.
    pub(super) fn run(mut self, mut step_end: &PipeReader) -> io::Result<()> {
        let mut has_ended = false;
        while !has_ended && !self.sources.is_empty() {
            let pipes = self.sources.iter().map(|source| &source.pipe).chain([step_end]);
            let mut fds: Vec<_> = pipes.map(|pipe| PollFd::new(pipe, PollFlags::IN)).collect();
            retry_on_intr(|| poll(&mut fds, None))?;
            let ready: Vec<bool> = fds.iter().map(|fd| !fd.revents().is_empty()).collect();
            let is_urgent = ready.last() == Some(&true);
            has_ended = is_urgent && step_end.read(&mut [0])? == 0;
            let mut ready = ready.into_iter();
            self.sources.retain_mut(|source| {
                let sink = &mut self.sinks[source.sink];
                match ready.next() {
                    _ if is_urgent => source.drain(sink),
                    Some(true) if source.copy(sink) == 0 => return false,
                    _ => {}
                }
                sink.error.is_none()
            });
        }
        let mut errors = self.sinks.into_iter().filter_map(|sink| sink.error);
        errors.find(|error| error.kind() != ErrorKind::BrokenPipe).map_or(Ok(()), Err)
    }
}

impl Source {
    /// Reads once, and writes the lines that are complete. Returns the number of new bytes, which is 0 at the end.
    fn copy(&mut self, sink: &mut Sink) -> usize {
        let known = self.pending.len();
        self.pending.reserve(READ_BYTES);
        let count =
            retry_on_intr(|| rustix::io::read(&self.pipe, spare_capacity(&mut self.pending))).unwrap_or(0);
        let complete = match memrchr(b'\n', &self.pending[known..]) {
            _ if count == 0 || !self.is_buffered => self.pending.len(),
            Some(last) => known + last + 1,
            None if self.pending.len() >= LINE_BYTES_MAX => self.pending.len(),
            None => 0,
        };
        self.flush(complete, sink);
        count
    }

    fn drain(&mut self, sink: &mut Sink) {
        let mut left = ioctl_fionread(&self.pipe).unwrap_or(0);
        while left > 0
            && let count @ 1.. = self.copy(sink)
        {
            left = left.saturating_sub(count as u64);
        }
        self.flush(self.pending.len(), sink);
    }

    fn flush(&mut self, length: usize, sink: &mut Sink) {
        match &self.label {
            None => sink.write_lines(&self.pending[..length]),
            Some(label) => {
                let lines = self.pending[..length].split_inclusive(|byte| *byte == b'\n');
                let parts =
                    lines.map(|line| [label.as_bytes(), line.strip_suffix(b"\n").unwrap_or(line), b"\n"]);
                sink.write_lines(&parts.flatten().collect::<Vec<_>>().concat());
            }
        }
        self.pending.drain(..length);
    }
}

impl Sink {
    fn write_lines(&mut self, mut lines: &[u8]) {
        while !lines.is_empty() && self.error.is_none() {
            let (head, _) = lines.split_at(lines.len().min(self.atomic_bytes));
            let is_last = head.len() == lines.len();
            let newline = (!is_last).then(|| memrchr(b'\n', head).or_else(|| memchr(b'\n', lines))).flatten();
            let (part, rest) = lines.split_at(newline.map_or(lines.len(), |at| at + 1));
            (self.error, lines) = (self.write_all(part).err(), rest);
        }
    }

    fn write_all(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            match self.file.write(bytes) {
                Ok(count) => bytes = &bytes[count..],
                // Another process that has the file can make it non-blocking.
                Err(error) if [ErrorKind::WouldBlock, ErrorKind::Interrupted].contains(&error.kind()) => {
                    retry_on_intr(|| poll(&mut [PollFd::new(&self.file, PollFlags::OUT)], None))?;
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

const READ_BYTES: usize = 1 << 16;

/// A longer line is passed on in parts.
const LINE_BYTES_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use std::os::fd::OwnedFd;

    use super::*;

    #[test]
    fn lines_stay_whole_and_an_unfinished_one_comes_last() {
        let ((mut output, destination), mut relay) = (io::pipe().unwrap(), Relay::default());
        let sink = relay.add_sink(OwnedFd::from(destination).into());
        let [mut first, mut second] =
            [None, Some("1: ".to_owned())].map(|label| relay.add_source(sink, label, true).unwrap());
        let (step_end, step_runs) = io::pipe().unwrap();
        let relay = std::thread::spawn(move || relay.run(&step_end));
        first.write_all(b"a\nhal").and_then(|()| second.write_all(b"b\nc")).unwrap();
        let mut start = [0; 7];
        output.read_exact(&mut start).unwrap();
        first.write_all(b"f\n").unwrap();
        drop(step_runs);
        relay.join().unwrap().unwrap();
        assert_eq!((&start, io::read_to_string(output).unwrap().as_str()), (b"a\n1: b\n", "half\n1: c\n"));
    }
}
