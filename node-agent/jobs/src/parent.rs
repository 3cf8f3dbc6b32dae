//! The parent process of one attempt of a job: the hidden subcommand `job-parent`.
//!
//! It starts the program, stores its output, kills its process tree at the time limit, forwards signals and records the
//! exit status. None of this needs an agent: a restarted agent reads the [record](super::record).

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use cluster::queue::TaskId;
use futures::future::join_all;
use machine::cgroup;
use machine::clock::unix_ms;
use machine::exit::{ExitCode, Failure};
use machine::losses::LossReportFile;
use machine::procfs;
use rustix::fs::Mode;
use rustix::process::Signal;
use tokio::io::AsyncReadExt;
use tokio::net::unix::pipe::Receiver;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};

use crate::output::OutputWriter;
use crate::record::{FinalStatus, RecordLock, TaskRecord};
use crate::usage::HomeUsage;
use spawn::{RunningProgram, start_program};
use supervise::Supervisor;

mod spawn;
mod supervise;

/// Runs the parent process of the attempt whose record is in `dir`, until the attempt ends.
///
/// `notify` prompts the agent at the given socket to check the task after each change; an agent that is down
/// checks by itself when it starts.
///
/// # Errors
/// Fails if the record cannot be read or the parent cannot be set up. The result of the attempt itself goes into the
/// record.
pub fn main(dir: &Path, notify: impl AsyncFn(&Path, TaskId)) -> Result<(), Failure> {
    let failed = |error: io::Error| {
        Failure::new(ExitCode::Failed, format!("cannot supervise the job in {}", dir.display()), error)
    };
    rustix::process::umask(Mode::from_raw_mode(0o077));
    let record = TaskRecord::from_dir(dir.to_owned());
    let Some(lock) = record.lock().map_err(failed)? else { return Ok(()) };
    if record.read_started_process().map_err(failed)?.is_some() || record.status().map_err(failed)?.is_some()
    {
        return Ok(());
    }
    let _cgroup_guard = cgroup::leave_agent_cgroup(&record.read_launch().map_err(failed)?.wardens);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    runtime.block_on(run_attempt(&record, &lock, notify)).map_err(failed)
}

async fn run_attempt(
    record: &TaskRecord,
    lock: &RecordLock,
    notify: impl AsyncFn(&Path, TaskId),
) -> io::Result<()> {
    let launch = record.read_launch()?;
    let notify_agent = async || {
        let _ = timeout(NOTIFY_AGENT_TIMEOUT, notify(&launch.agent, launch.task)).await;
    };
    let signals = forwarded_signals()?;
    // Access the record through a descriptor: once it is removed, a job of another cluster may reuse its name.
    let dir = File::open(record.dir())?;
    let pinned_record = TaskRecord::from_dir(format!("/proc/self/fd/{}", dir.as_raw_fd()).into());
    let parent = procfs::process(std::process::id()).ok_or(io::ErrorKind::NotFound)?;
    let losses = LossReportFile::create(&launch.wardens, &parent)?;
    rustix::process::set_child_subreaper(Some(rustix::process::getpid()))?;
    let exits = signal(SignalKind::child())?;
    let started_unix_ms = unix_ms();
    let program = start_program(record, lock, &launch, &parent).await?;
    let RunningProgram { started, outputs, deadline } = match program {
        Ok(program) => program,
        Err(end) => {
            write_status_with_retry(&pinned_record, lock, &FinalStatus::from_end(end)).await;
            notify_agent().await;
            return Ok(());
        }
    };
    let mut supervisor = Supervisor::new(started, pinned_record.clone(), exits);
    notify_agent().await;
    let dropped = Arc::new(AtomicU64::new(0));
    let copies = outputs.map(|(output, stream)| {
        let writer = OutputWriter::new(pinned_record.dir(), stream);
        tokio::spawn(copy_output(output, writer, Arc::clone(&dropped)))
    });
    let mut copies = join_all(copies);
    let end = supervisor.wait_for_program(deadline, losses, signals).await;
    let usage = Some(HomeUsage::of_reaped_children(started_unix_ms));
    // The program's output is already in the pipes, but leftover processes may keep them open for a long time.
    let is_drained = timeout(OUTPUT_DRAIN_TIMEOUT, &mut copies).await.is_ok();
    let (dropped_bytes, has_leftovers) = (dropped.load(Ordering::Relaxed), supervisor.has_processes());
    let status = FinalStatus { end, dropped_bytes, has_leftovers, usage };
    write_status_with_retry(&pinned_record, lock, &status).await;
    notify_agent().await;
    supervisor.wait_for_descendants().await;
    if !is_drained {
        copies.await;
    }
    Ok(())
}

async fn copy_output(mut output: Receiver, mut writer: OutputWriter, dropped: Arc<AtomicU64>) {
    let mut buffer = vec![0; OUTPUT_BUFFER_BYTES];
    while let Ok(length @ 1..) = output.read(&mut buffer).await {
        dropped.fetch_add(writer.write(&buffer[..length]), Ordering::Relaxed);
    }
}

/// Returns a channel of the received signals that must be forwarded to the program.
fn forwarded_signals() -> io::Result<mpsc::Receiver<Signal>> {
    let (sender, receiver) = mpsc::channel(QUEUED_SIGNALS_MAX);
    for forwarded in [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM, Signal::USR1, Signal::USR2] {
        let mut stream = signal(SignalKind::from_raw(forwarded.as_raw()))?;
        let sender = sender.clone();
        tokio::spawn(async move {
            while stream.recv().await.is_some() && sender.send(forwarded).await.is_ok() {}
        });
    }
    Ok(receiver)
}

/// Writes the attempt's final status to its task record, retrying indefinitely, because only this process knows it.
async fn write_status_with_retry(record: &TaskRecord, lock: &RecordLock, status: &FinalStatus) {
    let mut pause = STATUS_WRITE_RETRY_MIN;
    while let Err(error) = record.write_status(lock, status) {
        tracing::error!("{}: cannot write the job's status, will retry: {error}", record.dir().display());
        // The record was removed with the job, or with the whole cluster.
        if error.kind() == io::ErrorKind::NotFound {
            return;
        }
        sleep(pause).await;
        pause = (pause * 2).min(STATUS_WRITE_RETRY_MAX);
    }
}

/// The hidden subcommand that runs a job's parent: the process that starts and supervises one attempt.
pub const PARENT_SUBCOMMAND: &str = "job-parent";

/// The hidden subcommand that executes a job's program.
pub const PROGRAM_SUBCOMMAND: &str = "job-program";

/// Time allowed for draining the output pipes after the program has exited.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

const NOTIFY_AGENT_TIMEOUT: Duration = Duration::from_secs(1);

const STATUS_WRITE_RETRY_MIN: Duration = Duration::from_millis(100);

const STATUS_WRITE_RETRY_MAX: Duration = Duration::from_secs(5);

const OUTPUT_BUFFER_BYTES: usize = 64 << 10;

/// Capacity of the queue of signals to forward. Further signals stay pending.
const QUEUED_SIGNALS_MAX: usize = 16;
