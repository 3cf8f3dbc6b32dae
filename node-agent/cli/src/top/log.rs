//! Feeds the dashboard with the end of a task's output.

use std::sync::Arc;
use std::time::Duration;

use ::jobs::output::Stream;
use machine::exit::Failure;
use protocol::api::jobs::{JobRequest, TaskOutput};
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tui::{Event, LOG_BYTES_MAX, LogTail};

use super::Feed;
use crate::args::CommonArgs;
use crate::jobs::send_job_request;
use crate::{OrFail, connect};

/// Sends the dashboard the end of a task's output whenever it has changed, until the task has finished.
pub(super) async fn follow(feed: &Feed, slots: &RequestSlots, task: String) {
    let mut tails = Stream::ALL.map(StreamTail::new);
    let mut sent = None;
    loop {
        let mut failure = None;
        for tail in &mut tails {
            let stream = tail.stream;
            let read = async |attempt: Option<u32>, offset: u64| {
                slots
                    .read(&feed.common, JobRequest::Output { job: task.clone(), attempt, stream, offset })
                    .await
            };
            failure = failure.or(tail.update(read).await.err());
        }
        let log = to_log_tail(&task, &tails, failure.as_ref());
        if sent.as_ref() != Some(&log) {
            feed.send(Event::Log(log.clone()));
        }
        if log.is_finished {
            return;
        }
        sent = Some(log);
        sleep(if failure.is_some() { RETRY_INTERVAL } else { POLL_INTERVAL }).await;
    }
}

fn to_log_tail(task: &str, tails: &[StreamTail; 2], failure: Option<&Failure>) -> LogTail {
    let notes: Vec<&str> = tails.iter().filter_map(|tail| tail.note.as_deref()).collect();
    LogTail {
        task: task.to_owned(),
        stdout: tails[0].text(),
        stderr: tails[1].text(),
        is_truncated: tails.iter().any(StreamTail::is_truncated),
        is_finished: failure.is_none() && tails.iter().all(|tail| tail.is_finished),
        note: failure.map(Failure::to_string).or_else(|| (!notes.is_empty()).then(|| notes.join("; "))),
    }
}

/// The last [`STREAM_BYTES_MAX`] bytes of one stream of a task's latest attempt.
struct StreamTail {
    stream: Stream,
    attempt: u32,
    bytes: Vec<u8>,
    /// The offset in the stream that follows `bytes`.
    end: u64,
    is_finished: bool,
    /// The stream's file, or why a part of it is not stored.
    note: Option<String>,
}

impl StreamTail {
    fn new(stream: Stream) -> StreamTail {
        StreamTail { stream, attempt: 0, bytes: Vec::new(), end: 0, is_finished: false, note: None }
    }

    /// Reads what the task has written since the last call, but no more than is kept. `read` gets an attempt and an
    /// offset, as [`JobRequest::Output`] does.
    async fn update(
        &mut self,
        mut read: impl AsyncFnMut(Option<u32>, u64) -> Result<TaskOutput, Failure>,
    ) -> Result<(), Failure> {
        let latest = read(None, u64::MAX).await?;
        if latest.attempt != self.attempt {
            *self = StreamTail { attempt: latest.attempt, ..StreamTail::new(self.stream) };
        }
        let stream_end = latest.chunk.offset;
        // A file can be truncated.
        if stream_end < self.end && latest.file_error.is_none() {
            (self.bytes, self.end) = (Vec::new(), 0);
        }
        while self.end < stream_end {
            let start = self.end.max(stream_end.saturating_sub(STREAM_BYTES_MAX as u64));
            let chunk = read(Some(self.attempt), start).await?.chunk;
            if chunk.bytes.is_empty() || chunk.offset < start {
                break;
            }
            if chunk.offset != self.end {
                self.bytes.clear();
            }
            self.end = chunk.offset.saturating_add(chunk.bytes.len() as u64);
            self.bytes.extend(chunk.bytes);
            let excess = self.bytes.len().saturating_sub(STREAM_BYTES_MAX);
            self.bytes.drain(..excess);
        }
        self.is_finished = latest.is_finished && !latest.will_retry;
        let name = self.stream.name();
        self.note = match (latest.file, latest.dropped_bytes) {
            (Some(path), _) => {
                let error =
                    latest.file_error.map(|why| format!(", which cannot be read {why}")).unwrap_or_default();
                Some(format!("{name} goes to {}{error}", String::from_utf8_lossy(&path)))
            }
            // The count is for both streams.
            (None, dropped @ 1..) if self.stream == Stream::Out => Some(format!(
                "{dropped} bytes of output could not be kept: the disk of the job's home was full"
            )),
            (None, _) => None,
        };
        Ok(())
    }

    fn is_truncated(&self) -> bool {
        self.end > self.bytes.len() as u64
    }

    /// Returns the kept output. If its beginning is missing, it starts with the first whole line.
    fn text(&self) -> String {
        let newline = self.bytes.iter().position(|byte| *byte == b'\n').filter(|_| self.is_truncated());
        let start = newline.map(|at| at + 1).filter(|start| *start < self.bytes.len()).unwrap_or(0);
        String::from_utf8_lossy(&self.bytes[start..]).into_owned()
    }
}

/// Limits the requests for output that are in progress. The agent counts a connection against the user's limit until
/// the task's home has replied, even if the dashboard has moved on to another task.
pub(super) struct RequestSlots(Arc<Semaphore>);

impl Default for RequestSlots {
    fn default() -> RequestSlots {
        RequestSlots(Arc::new(Semaphore::new(REQUESTS_MAX)))
    }
}

impl RequestSlots {
    /// Sends a request for output. It keeps its slot until the reply arrives, even if this future is dropped.
    async fn read(&self, common: &CommonArgs, request: JobRequest) -> Result<TaskOutput, Failure> {
        let slot = Arc::clone(&self.0).acquire_owned().await.or_fail(CANNOT_READ)?;
        let common = common.clone();
        let reply = tokio::spawn(async move {
            let _slot = slot;
            send_job_request(&mut connect(&common).await?, request).await
        });
        reply.await.or_fail(CANNOT_READ)??.content().map(|output: Box<_>| *output)
    }
}

const CANNOT_READ: &str = "cannot read the output";

const STREAM_BYTES_MAX: usize = LOG_BYTES_MAX / 2;

const REQUESTS_MAX: usize = 4;

const POLL_INTERVAL: Duration = Duration::from_millis(500);

const RETRY_INTERVAL: Duration = Duration::from_secs(3);

#[cfg(test)]
mod tests {
    use ::jobs::output::OutputChunk;

    use super::*;

    /// Updates `tail` from an attempt that has written `text`. Returns the number of bytes that were read.
    async fn update(tail: &mut StreamTail, attempt: u32, text: &str) -> usize {
        let mut total = 0;
        let read = async |_: Option<u32>, offset: u64| -> Result<TaskOutput, Failure> {
            let start = usize::try_from(offset).unwrap().min(text.len());
            let bytes = text.as_bytes()[start..text.len().min(start + 50_000)].to_vec();
            total += bytes.len();
            let chunk = OutputChunk { offset: start as u64, bytes, turns: Vec::new() };
            Ok(TaskOutput {
                chunk,
                attempt,
                is_finished: false,
                will_retry: false,
                file: None,
                dropped_bytes: 0,
                file_error: None,
            })
        };
        tail.update(read).await.unwrap();
        total
    }

    #[tokio::test]
    async fn a_tail_reads_only_new_bytes_and_no_more_than_it_keeps() {
        let mut tail = StreamTail::new(Stream::Out);
        assert_eq!(update(&mut tail, 0, "a\n").await, 2);
        assert_eq!(update(&mut tail, 0, "a\nbc\n").await, 3);
        assert_eq!((tail.text().as_str(), tail.is_truncated()), ("a\nbc\n", false));
        let long = format!("a\nbc\n{}last\n", "123456789\n".repeat(100_000));
        assert_eq!(update(&mut tail, 0, &long).await, STREAM_BYTES_MAX);
        assert!(
            tail.is_truncated()
                && tail.text().starts_with("123456789\n")
                && tail.text().ends_with("9\nlast\n")
        );
        assert_eq!(update(&mut tail, 0, &long).await, 0);
        assert_eq!(update(&mut tail, 1, "retry\n").await, 6);
        assert_eq!((tail.text().as_str(), tail.is_truncated()), ("retry\n", false));
    }
}
