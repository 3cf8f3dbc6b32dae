//! Reads one output stream of one attempt, and prints it.

use std::collections::VecDeque;
use std::io::{IsTerminal, Write};

use cluster::queue::OsBytes;
use jobs::output::{OutputChunk, Stream};
use machine::accounts::look_up_user_name;
use machine::exit::{ExitCode, Failure};
use protocol::api::job_client::JobClient;
use protocol::api::jobs::{JobRequest, JobRow, TaskOutput};
use transport::escape;

use crate::args::CommonArgs;
use crate::output::{check_written, print_status};

/// One output stream of one attempt to run a task, with the current read position.
pub(super) struct OutputReader<'a> {
    /// The task. It is requested by its number, since another job could take its name before all output is shown.
    row: &'a JobRow,
    stream: Stream,
    /// The offset that follows the bytes received.
    pub(super) offset: u64,
    /// Offset at which to stop, even if there is more output.
    pub(super) stop_offset: Option<u64>,
    /// Whether all bytes have been received.
    pub(super) is_done: bool,
    /// Bytes of the attempt's output that did not fit on the home's disk.
    pub(super) dropped_bytes: u64,
    /// The file to which the stream is redirected.
    pub(super) file: Option<OsBytes>,
    /// Where and why the latest read of that file has failed.
    pub(super) file_error: Option<String>,
    /// The bytes that are not printed yet, each with the length of the other stream that comes before them.
    pending: VecDeque<(u64, Vec<u8>)>,
    /// Whether to escape control characters: another user's job must not control the reader's terminal.
    escapes_controls: bool,
}

impl<'a> OutputReader<'a> {
    pub(super) fn new(row: &'a JobRow, stream: Stream, offset: u64) -> OutputReader<'a> {
        let is_terminal = match stream {
            Stream::Out => std::io::stdout().is_terminal(),
            Stream::Err | Stream::Steps => std::io::stderr().is_terminal(),
        };
        OutputReader {
            row,
            stream,
            offset,
            stop_offset: None,
            is_done: false,
            dropped_bytes: 0,
            file: None,
            file_error: None,
            pending: VecDeque::new(),
            escapes_controls: is_terminal
                && row.user != look_up_user_name(rustix::process::geteuid().as_raw()),
        }
    }

    pub(super) async fn fetch(
        &self,
        agent: &mut JobClient,
        attempt: Option<u32>,
        offset: u64,
    ) -> Result<TaskOutput, Failure> {
        let request = JobRequest::Output { job: self.row.id.clone(), attempt, stream: self.stream, offset };
        agent.request(&request).await?.content().map(|output: Box<_>| *output)
    }

    pub(super) fn needs_chunk(&self) -> bool {
        !self.is_done && self.pending.is_empty()
    }

    pub(super) fn has_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Takes the next chunk of the stream.
    pub(super) fn receive(&mut self, common: &CommonArgs, output: TaskOutput) {
        let TaskOutput {
            chunk: OutputChunk { offset, mut bytes, turns },
            is_finished,
            dropped_bytes,
            file_error,
            ..
        } = output;
        let name = self.stream.name();
        if offset > self.offset {
            print_status(
                common,
                &format!("{} bytes of {name} were dropped: only the end is kept", offset - self.offset),
            );
        }
        (self.dropped_bytes, self.file_error) = (dropped_bytes, file_error);
        self.is_done =
            is_finished || self.stop_offset.is_some_and(|until| self.offset >= until || bytes.is_empty());
        // A file that has become shorter was written anew. An offset of 0 may also mean that it is not open yet.
        let is_truncated = self.file.is_some() && offset < self.offset;
        self.offset = match (is_truncated, offset) {
            (true, 0) => self.offset,
            (true, _) => 0,
            (false, _) => offset + bytes.len() as u64,
        };
        self.is_done &= !is_truncated || offset == 0;
        for turn in turns.iter().rev() {
            let at = usize::try_from(turn.offset.saturating_sub(offset))
                .map_or(bytes.len(), |at| at.min(bytes.len()));
            self.pending.push_front((turn.other_length, bytes.split_off(at)));
        }
        self.pending.push_front((0, bytes));
        self.pending.retain(|(_, bytes)| !bytes.is_empty());
    }

    /// Prints the bytes before which `other` has nothing left to print. Returns whether there were any.
    pub(super) fn print_due(&mut self, other: &OutputReader<'_>) -> Result<bool, Failure> {
        let waiting: usize = other.pending.iter().map(|(_, bytes)| bytes.len()).sum();
        let printed = if other.is_done && waiting == 0 {
            u64::MAX
        } else {
            other.offset.saturating_sub(waiting as u64)
        };
        let mut has_printed = false;
        while self.pending.front().is_some_and(|(after, _)| *after <= printed) {
            has_printed = self.print_next()?;
        }
        Ok(has_printed)
    }

    /// Prints the next pending bytes, if there are any.
    pub(super) fn print_next(&mut self) -> Result<bool, Failure> {
        let Some((_, bytes)) = self.pending.pop_front() else { return Ok(false) };
        let escaped = self.escapes_controls.then(|| escape::sanitize_lines(&String::from_utf8_lossy(&bytes)));
        let bytes = escaped.as_ref().map_or(bytes.as_slice(), String::as_bytes);
        let written = match self.stream {
            Stream::Out => std::io::stdout().write_all(bytes).and_then(|()| std::io::stdout().flush()),
            Stream::Err | Stream::Steps => std::io::stderr().write_all(bytes),
        };
        check_written(written, "cannot write the output").map(|()| true)
    }

    /// Returns why the stream's file was not shown to its end.
    pub(super) fn file_failure(&self) -> Option<Failure> {
        let what = format!("cannot read {}", String::from_utf8_lossy(self.file.as_ref()?));
        Some(Failure::new(ExitCode::NotFound, what, self.file_error.as_ref()?))
    }

    /// Names the stream's file, if it has one.
    pub(super) fn mention_file(&self, common: &CommonArgs) {
        let Some(path) = self.file.as_deref().map(String::from_utf8_lossy) else { return };
        let place = match &self.row.home {
            Some(home) => format!(" at {home}"),
            None if self.row.attempt == 0 => ", but the job has not started".to_owned(),
            None => String::new(),
        };
        print_status(common, &format!("{} goes to {path}{place}", self.stream.name()));
    }
}
