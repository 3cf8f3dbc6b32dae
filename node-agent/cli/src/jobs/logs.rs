//! `homing logs`: copies a job's standard output to standard output, and its standard error to standard error.

use std::collections::HashMap;
use std::io::IsTerminal;
use std::ops::RangeInclusive;
use std::time::Duration;

use cluster::queue::OsBytes;
use jobs::output::{OutputChunk, Stream};
use machine::exit::{ExitCode, Failure};
use protocol::api::job_client::JobClient;
use protocol::api::jobs::{JobFilter, JobRow};
use tokio::time::sleep;

use super::args::LogsArgs;
use super::describe_job;
use super::filter::Pages;
use crate::args::CommonArgs;
use crate::output::{print_and_replace_failure, print_status, warn};
use reader::OutputReader;

mod reader;
mod tail;

/// How much of each file has been shown, by its node and path. The attempts of a task share their files, and so can tasks.
type ShownFiles = HashMap<(Option<String>, OsBytes), u64>;

pub(crate) async fn print_job_output(common: &CommonArgs, args: LogsArgs) -> Result<(), Failure> {
    let mut agent = JobClient::connect(&common.agent_socket()).await?;
    let row = agent.find_job(&args.job).await?;
    // If standard error is redirected, it should contain only the job's own output.
    if std::io::stderr().is_terminal() {
        print_status(common, &describe_job(&row));
    }
    let mut files = ShownFiles::new();
    if row.array.is_none() {
        return show_task(common, &mut agent, &row, &args, &mut files).await;
    }
    let mut pages = Pages::new(JobFilter { job: Some(row.id), ..JobFilter::default() });
    let mut result = Ok(());
    while let Some(tasks) = pages.fetch(&mut agent).await? {
        let has_output =
            |task: &&JobRow| task.home.is_some() || task.attempt > 0 || (args.follow && task.code.is_none());
        for task in tasks.iter().filter(has_output) {
            print_status(common, &format!("==> {} <==", task.id));
            match show_task(common, &mut agent, task, &args, &mut files).await {
                // Output that is gone, or a home that is down, must not hide the other tasks.
                Err(failure) if matches!(failure.code, ExitCode::NotFound | ExitCode::NoAgent) => {
                    print_and_replace_failure(common, &mut result, failure);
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
    files: &mut ShownFiles,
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
    let incomplete = show_attempts(common, agent, row, first..=last, offsets, args.follow, files).await?;
    let latest = if args.follow && row.code.is_none() { agent.find_job(&row.id).await.ok() } else { None };
    let JobRow { id, state, note, end_cause, .. } = latest.as_ref().unwrap_or(row);
    if end_cause.as_deref() == Some("not_started") {
        print_status(common, &format!("job {id} {note}"));
    }
    if state == "lost" {
        print_status(common, &format!("job {id} was lost, so output may be missing: {note}"));
    }
    incomplete.map_or(Ok(()), Err)
}

/// Shows what a task writes from now on.
pub(super) async fn follow_new_output(common: &CommonArgs, row: &JobRow) -> Result<(), Failure> {
    let mut agent = JobClient::connect(&common.agent_socket()).await?;
    let last = last_attempt(&mut agent, row).await?;
    let incomplete =
        show_attempts(common, &mut agent, row, last..=last, [u64::MAX; 2], true, &mut ShownFiles::new())
            .await?;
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
/// incomplete, if the home could not store or read all of it.
async fn show_attempts(
    common: &CommonArgs,
    agent: &mut JobClient,
    row: &JobRow,
    attempts: RangeInclusive<u32>,
    mut offsets: [u64; 2],
    follow: bool,
    files: &mut ShownFiles,
) -> Result<Option<Failure>, Failure> {
    let (mut attempt, last) = attempts.into_inner();
    let (mut missing, mut dropped_bytes) = (None, 0);
    loop {
        let mut readers = [0, 1].map(|at| OutputReader::new(row, Stream::ALL[at], offsets[at]));
        let shown = async {
            for reader in &mut readers {
                let end = reader.fetch(agent, Some(attempt), u64::MAX).await?;
                // Stop at the current end of the output, since the job could keep writing forever.
                reader.stop_offset = (!follow).then_some(end.chunk.offset);
                let Some(path) = end.file else { continue };
                let shown = files.get(&(row.home.clone(), path.clone())).copied();
                reader.offset = shown.unwrap_or(reader.offset.min(end.chunk.offset));
                // A file has the output of all attempts, and is shown with the last one.
                (reader.file, reader.is_done) = (Some(path), attempt < last);
                // After an error the file's end is unknown, which only a reader that follows it from its start can do without.
                reader.is_done |= end.file_error.is_some() && (!follow || offsets != [0; 2]);
                reader.file_error = end.file_error;
                if shown.is_none() && attempt == last {
                    reader.mention_file(common);
                }
            }
            show_attempt(common, agent, &mut readers, attempt).await
        };
        let shown = shown.await;
        // If both streams have one file, standard output shows it.
        for reader in readers.iter().rev().filter(|_| attempt >= last) {
            files.extend(reader.file.clone().map(|path| ((row.home.clone(), path), reader.offset)));
        }
        let is_retried = match shown {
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
            let incomplete = incomplete.or_else(|| readers.iter().find_map(OutputReader::file_failure));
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
) -> Result<bool, Failure> {
    let mut will_retry = false;
    loop {
        let mut has_new_output = false;
        for reader in readers.iter_mut().filter(|reader| reader.needs_chunk()) {
            let output = reader.fetch(agent, Some(attempt), reader.offset).await?;
            will_retry |= output.will_retry;
            reader.receive(common, output);
            has_new_output |= reader.has_pending();
        }
        let [out, err] = &mut *readers;
        while out.print_due(err)? | err.print_due(out)? {
            has_new_output = true;
        }
        // The order is lost with output that was dropped.
        if !has_new_output && (out.print_next()? || err.print_next()?) {
            continue;
        }
        if readers.iter().all(|reader| reader.is_done && !reader.has_pending()) {
            return Ok(will_retry);
        }
        if !has_new_output {
            sleep(OUTPUT_POLL_INTERVAL).await;
        }
    }
}

/// Interval between polls for more output.
const OUTPUT_POLL_INTERVAL: Duration = Duration::from_millis(100);
