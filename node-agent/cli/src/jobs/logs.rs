//! `homing logs`: copies a job's standard output to standard output, and its standard error to standard error.

use std::io::{IsTerminal, Write};
use std::ops::RangeInclusive;
use std::time::Duration;

use machine::accounts::look_up_user_name;
use machine::exit::{ExitCode, Failure};
use protocol::api::job_client::JobClient;
use protocol::api::jobs::{JobFilter, JobRequest, JobResponse, JobRow, TaskOutput};
use tokio::time::sleep;
use transport::escape;

use super::args::LogsArgs;
use super::filter::Pages;
use super::{describe_job, unexpected_reply};
use crate::args::CommonArgs;
use crate::output::{check_written, print_status, warn};
use jobs::output::{OutputChunk, Stream};

mod tail;

pub(crate) async fn print_job_output(common: &CommonArgs, args: LogsArgs) -> Result<(), Failure> {
    let mut agent = JobClient::connect(&common.agent_socket()).await?;
    let row = agent.find_job(&args.job).await?;
    // If standard error is redirected, it should contain only the job's own output.
    if std::io::stderr().is_terminal() {
        print_status(common, &describe_job(&row));
    }
    if row.array.is_none() {
        return show_task(common, &mut agent, &row, &args).await;
    }
    let mut pages = Pages::new(JobFilter { job: Some(row.id), ..JobFilter::default() });
    let mut result = Ok(());
    while let Some(tasks) = pages.fetch(&mut agent).await? {
        let has_output =
            |task: &&JobRow| task.home.is_some() || task.attempt > 0 || (args.follow && task.code.is_none());
        for task in tasks.iter().filter(has_output) {
            print_status(common, &format!("==> {} <==", task.id));
            match show_task(common, &mut agent, task, &args).await {
                // Output that is gone, or a home that is down, must not hide the other tasks.
                Err(failure) if matches!(failure.code, ExitCode::NotFound | ExitCode::NoAgent) => {
                    super::targets::print_and_replace_failure(common, &mut result, failure);
                }
                shown => shown?,
            }
        }
    }
    result
}

async fn show_task(
    common: &CommonArgs,
    agent: &mut JobClient,
    row: &JobRow,
    args: &LogsArgs,
) -> Result<(), Failure> {
    let last = last_attempt(agent, row).await?;
    let mut offsets = [0; 2];
    if let Some(lines) = args.tail {
        for (offset, stream) in offsets.iter_mut().zip(Stream::ALL) {
            let reader = OutputReader::new(row, stream, 0);
            let read = async |offset: u64| -> Result<OutputChunk, Failure> {
                Ok(reader.fetch(agent, Some(last), offset).await?.chunk)
            };
            *offset = tail::find_start(lines, read).await?;
        }
    }
    let first = if args.last || args.tail.is_some() { last } else { 0 };
    let incomplete = show_attempts(common, agent, row, first..=last, offsets, args.follow).await?;
    let latest = if args.follow && row.code.is_none() { agent.find_job(&row.id).await.ok() } else { None };
    let JobRow { id, state, note, .. } = latest.as_ref().unwrap_or(row);
    if state == "lost" {
        print_status(common, &format!("job {id} was lost, so output may be missing: {note}"));
    }
    incomplete.map_or(Ok(()), Err)
}

/// Shows what a task writes from now on.
pub(super) async fn follow_new_output(common: &CommonArgs, row: &JobRow) -> Result<(), Failure> {
    let mut agent = JobClient::connect(&common.agent_socket()).await?;
    let last = last_attempt(&mut agent, row).await?;
    let incomplete = show_attempts(common, &mut agent, row, last..=last, [u64::MAX; 2], true).await?;
    if let Some(failure) = incomplete {
        warn(common, &failure);
    }
    Ok(())
}

/// Returns the number of a task's last attempt that has started. Each retry of a task is a new attempt.
async fn last_attempt(agent: &mut JobClient, row: &JobRow) -> Result<u32, Failure> {
    Ok(OutputReader::new(row, Stream::Out, 0).fetch(agent, None, u64::MAX).await?.attempt)
}

/// Prints the output of `attempts`, starting at `offsets` in the streams of the first one. With `follow`, also
/// prints what the last attempt still writes, and the output of later attempts. Returns why the output is
/// incomplete, if the home could not store all of it.
async fn show_attempts(
    common: &CommonArgs,
    agent: &mut JobClient,
    row: &JobRow,
    attempts: RangeInclusive<u32>,
    mut offsets: [u64; 2],
    follow: bool,
) -> Result<Option<Failure>, Failure> {
    let (mut attempt, last) = attempts.into_inner();
    let (mut missing, mut dropped_bytes) = (None, 0);
    loop {
        let should_note_redirect = attempt == last;
        let reader =
            |stream, offset| OutputReader { should_note_redirect, ..OutputReader::new(row, stream, offset) };
        let mut readers = [reader(Stream::Out, offsets[0]), reader(Stream::Err, offsets[1])];
        let is_retried = match show_attempt(common, agent, &mut readers, attempt, follow).await {
            // The output or the home of an earlier attempt may be gone, which must not hide the later ones.
            Err(failure) if matches!(failure.code, ExitCode::NotFound | ExitCode::NoAgent) => {
                if attempt >= last && !last_attempt(agent, row).await.is_ok_and(|last| attempt < last) {
                    return Err(failure);
                }
                missing.replace(failure).inspect(|earlier| warn(common, earlier));
                true
            }
            shown => shown?,
        };
        // Each stream reports the sum of both.
        dropped_bytes += readers[0].dropped_bytes.max(readers[1].dropped_bytes);
        if attempt >= last && !(follow && is_retried) {
            let incomplete = (dropped_bytes > 0).then(|| {
                let why = format!(
                    "{dropped_bytes} bytes of output could not be kept: the disk of the job's home was full"
                );
                Failure::new(ExitCode::NotFound, format!("the output of job {} is incomplete", row.id), why)
                    .with_advice("free space at that node, and submit the job again")
            });
            let Some(missing) = missing else { return Ok(incomplete) };
            incomplete.inspect(|failure| warn(common, failure));
            return Err(missing);
        }
        (attempt, offsets) = (attempt + 1, [0; 2]);
        print_status(common, &format!("{} is being retried: attempt {attempt}", row.id));
    }
}

/// Shows the output of one attempt. Returns whether another attempt follows.
async fn show_attempt(
    common: &CommonArgs,
    agent: &mut JobClient,
    readers: &mut [OutputReader<'_>; 2],
    attempt: u32,
    follow: bool,
) -> Result<bool, Failure> {
    if !follow {
        // Stop at the current end of the output, since the job could keep writing forever.
        for reader in &mut *readers {
            reader.stop_offset = Some(reader.fetch(agent, Some(attempt), u64::MAX).await?.chunk.offset);
        }
    }
    loop {
        let mut has_new_output = false;
        let mut will_retry = false;
        for reader in readers.iter_mut().filter(|reader| !reader.is_done) {
            let output = reader.fetch(agent, Some(attempt), reader.offset).await?;
            will_retry |= output.will_retry;
            has_new_output |= reader.print_chunk(common, output)?;
        }
        if readers.iter().all(|reader| reader.is_done) {
            return Ok(will_retry);
        }
        if !has_new_output {
            sleep(OUTPUT_POLL_INTERVAL).await;
        }
    }
}

/// One output stream of one attempt to run a task, with the current read position.
struct OutputReader<'a> {
    /// The task's ID in numeric form. The job's name is not used, since another job could take it before all output is
    /// shown.
    job: &'a str,
    stream: Stream,
    offset: u64,
    /// Offset at which to stop, even if there is more output.
    stop_offset: Option<u64>,
    is_done: bool,
    /// Bytes of the attempt's output that did not fit on the home's disk.
    dropped_bytes: u64,
    /// Whether the user has yet to be told if the job's output goes to a file, where `homing logs` cannot show it.
    should_note_redirect: bool,
    /// Whether to escape control characters: another user's job must not control the reader's terminal.
    escapes_controls: bool,
}

impl<'a> OutputReader<'a> {
    fn new(row: &'a JobRow, stream: Stream, offset: u64) -> OutputReader<'a> {
        let is_terminal = match stream {
            Stream::Out => std::io::stdout().is_terminal(),
            Stream::Err => std::io::stderr().is_terminal(),
        };
        OutputReader {
            job: &row.id,
            stream,
            offset,
            stop_offset: None,
            is_done: false,
            dropped_bytes: 0,
            should_note_redirect: true,
            escapes_controls: is_terminal
                && row.user != look_up_user_name(rustix::process::geteuid().as_raw()),
        }
    }

    async fn fetch(
        &self,
        agent: &mut JobClient,
        attempt: Option<u32>,
        offset: u64,
    ) -> Result<TaskOutput, Failure> {
        let request = JobRequest::Output { job: self.job.to_owned(), attempt, stream: self.stream, offset };
        match agent.request(&request).await? {
            JobResponse::Output(output) => Ok(*output),
            other => Err(unexpected_reply(&other)),
        }
    }

    /// Prints the next chunk of the job's output. Returns whether it contained any bytes.
    fn print_chunk(&mut self, common: &CommonArgs, output: TaskOutput) -> Result<bool, Failure> {
        let TaskOutput { chunk, is_finished, file, dropped_bytes, .. } = output;
        if let Some(path) = file.filter(|_| self.should_note_redirect) {
            let path = String::from_utf8_lossy(&path);
            print_status(common, &format!("{} goes to {path}", self.stream_name()));
            self.should_note_redirect = false;
        }
        if chunk.offset > self.offset {
            let (gap, name) = (chunk.offset - self.offset, self.stream_name());
            print_status(common, &format!("{gap} bytes of {name} were dropped: only the end is kept"));
        }
        self.dropped_bytes = dropped_bytes;
        self.is_done = is_finished || self.stop_offset.is_some_and(|until| self.offset >= until);
        self.offset = chunk.offset + chunk.bytes.len() as u64;
        self.write(&chunk.bytes)?;
        Ok(!chunk.bytes.is_empty())
    }

    fn write(&self, bytes: &[u8]) -> Result<(), Failure> {
        let escaped = self.escapes_controls.then(|| escape::sanitize_lines(&String::from_utf8_lossy(bytes)));
        let bytes = escaped.as_ref().map_or(bytes, String::as_bytes);
        let written = match self.stream {
            Stream::Out => std::io::stdout().write_all(bytes).and_then(|()| std::io::stdout().flush()),
            Stream::Err => std::io::stderr().write_all(bytes),
        };
        check_written(written, "cannot write the output")
    }

    fn stream_name(&self) -> &'static str {
        match self.stream {
            Stream::Out => "standard output",
            Stream::Err => "standard error",
        }
    }
}

/// Interval between polls for more output.
const OUTPUT_POLL_INTERVAL: Duration = Duration::from_millis(100);
