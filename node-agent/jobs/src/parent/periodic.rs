//! Takes the periodic checkpoints of an attempt, whose program runs on.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use checkpoint::Progress;
use checkpoint::code_store::CodeStore;
use checkpoint::save::{self, Destination};
use machine::losses::LossReportFile;
use machine::sys::pidfd;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tokio::task::{JoinHandle, spawn_blocking};

use super::copy::CopyProgress;
use super::signals::ParentSignals;
use super::suspend::{Suspender, allocate_within_share, open_code_store, patience, shorten_reason};
use crate::launch::Launch;
use crate::output;
use crate::record::{CheckpointKind, HEARTBEAT_INTERVAL, PeriodicCheckpoint, StartedProcess, TaskRecord};
use crate::shutdown::ShutdownMark;
use crate::tree;
use crate::usage::HomeUsage;

/// The schedule of an attempt's periodic checkpoints, and its stored output.
pub(super) struct Periodic {
    interval: Duration,
    due_at: Instant,
    pipes: Arc<Vec<OwnedFd>>,
    copied: Arc<CopyProgress>,
    heartbeats: JoinHandle<()>,
}

impl Drop for Periodic {
    fn drop(&mut self) {
        self.heartbeats.abort();
    }
}

/// The state of the attempt when a checkpoint begins.
pub(super) struct Occasion {
    pub(super) suspender: Suspender,
    pub(super) program: StartedProcess,
    pub(super) losses: Option<Arc<LossReportFile>>,
    /// When the time limit needs the parent.
    pub(super) deadline: Option<Instant>,
    pub(super) run_ms: u64,
    pub(super) usage: HomeUsage,
}

impl Periodic {
    /// Returns `None` unless the job has asked for them.
    pub(super) fn new(
        (record, launch): (&TaskRecord, &Launch),
        pipes: &Arc<Vec<OwnedFd>>,
        copied: &Arc<CopyProgress>,
    ) -> Option<Periodic> {
        let interval = Duration::from_millis(launch.options.newer.checkpoint_interval_ms?);
        let due_at = Instant::now() + interval.min(FIRST_DELAY_MAX);
        let heartbeats = tokio::spawn(write_heartbeats(record.clone()));
        Some(Periodic { interval, due_at, pipes: Arc::clone(pipes), copied: Arc::clone(copied), heartbeats })
    }

    pub(super) fn due_at(&self) -> Instant {
        self.due_at
    }

    /// Tries to take a checkpoint, and records the outcome. Returns whether that is a failure.
    pub(super) async fn save(&mut self, occasion: Occasion, signals: &mut ParentSignals) -> bool {
        let (program, is_abandoned) = (occasion.program.clone(), Arc::new(AtomicBool::new(false)));
        let (pipes, copied) = (Arc::clone(&self.pipes), Arc::clone(&self.copied));
        let one_try = Try { occasion, pipes, copied, is_abandoned: Arc::clone(&is_abandoned) };
        let mut work = spawn_blocking(move || one_try.run());
        let has_failed = loop {
            tokio::select! {
                joined = &mut work => break joined,
                signal = signals.recv() => if let Some(signal) = signal {
                    tree::signal_as_root(&program, signal).await;
                } else {
                    is_abandoned.store(true, Ordering::Relaxed);
                    break work.await;
                },
            }
        };
        self.due_at = Instant::now() + self.interval;
        has_failed.unwrap_or(true)
    }
}

async fn write_heartbeats(record: TaskRecord) {
    loop {
        let own = record.clone();
        // After a failure, a rollback only asks its user sooner.
        let _ = spawn_blocking(move || own.write_heartbeat()).await;
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
    }
}

struct Try {
    occasion: Occasion,
    pipes: Arc<Vec<OwnedFd>>,
    copied: Arc<CopyProgress>,
    is_abandoned: Arc<AtomicBool>,
}

impl Try {
    /// Returns whether it has recorded a failure. A try that the attempt's end or suspension has cut short is none.
    fn run(&self) -> bool {
        let record = &self.occasion.suspender.record;
        let failure = self.write().err();
        let is_cut_short = || self.check_wanted().is_err() || self.occasion.program.process().is_none();
        let is_recorded = failure.is_none() || !is_cut_short();
        let recorded = is_recorded.then(|| record.set_periodic_failure(failure.as_deref()));
        if let Err(error) = record.remove_next_periodic().and(recorded.transpose()) {
            tracing::warn!(%error, "cannot record the outcome of a periodic checkpoint");
        }
        is_recorded && failure.is_some()
    }

    fn write(&self) -> Result<(), String> {
        let Occasion { suspender: suspender @ Suspender { record, launch, .. }, program, .. } =
            &self.occasion;
        let prepare = || {
            self.check_wanted()?;
            record.sync_launch()?;
            io::Result::Ok((record.create_next_periodic(launch.owner.uid)?, suspender.start_helper()?))
        };
        let ((file, is_second_file), (link, helper)) =
            prepare().map_err(|error| format!("its home cannot save it: {error}"))?;
        let mut order = suspender.order(program, None, false);
        (order.stops, order.copies.has_outputs) = (false, true);
        let patience = patience(record, launch);
        let mut destination = NextFile { of: self, patience: &patience, file, is_second_file, output: None };
        let saved = save::save(&link, &order, &mut destination, "");
        drop(link);
        // The processes cannot be frozen again before it has gone, and their owner can block it.
        if poll(&mut [PollFd::new(&helper, PollFlags::IN)], Some(&HELPER_EXIT_TIMEOUT)) != Ok(1) {
            let _ = pidfd::send_signal(helper.as_fd(), libc::SIGKILL);
        }
        saved.map(drop).map_err(|failure| shorten_reason(&failure.why.join("; ")))
    }

    /// Fails if the parent has other work, or the program may have noticed a loss or a shutdown.
    fn check_wanted(&self) -> io::Result<()> {
        let Occasion { suspender: Suspender { record, launch, .. }, losses, deadline, .. } = &self.occasion;
        let is_unwanted = self.is_abandoned.load(Ordering::Relaxed)
            || record.is_stop_requested()
            || record.suspend_request().is_some()
            || deadline.is_some_and(|deadline| deadline <= Instant::now())
            || losses.as_ref().is_some_and(|losses| losses.first_reason().is_some())
            || ShutdownMark::beside(&launch.wardens).exists();
        if is_unwanted { Err(io::ErrorKind::Interrupted.into()) } else { Ok(()) }
    }
}

struct NextFile<'a> {
    of: &'a Try,
    patience: &'a dyn Fn() -> io::Result<()>,
    file: File,
    is_second_file: bool,
    /// The lengths of the stored output while the processes are frozen, and the bytes that it lacks.
    output: Option<([u64; 2], u64)>,
}

impl Destination for NextFile<'_> {
    fn file(&self) -> &File {
        &self.file
    }

    fn reserve(&mut self, bytes: u64) -> io::Result<()> {
        let Try {
            occasion: Occasion { suspender: Suspender { record, launch, .. }, .. }, pipes, copied, ..
        } = self.of;
        let began = Instant::now();
        while self.output.is_none() {
            if copied.is_stored(pipes) {
                self.output = Some((output::lengths(record.dir())?, copied.dropped_bytes()));
            } else if began.elapsed() > OUTPUT_TIMEOUT {
                return Err(io::Error::other("a process outside the job keeps writing to its output"));
            } else {
                sleep(OUTPUT_POLL_INTERVAL);
            }
        }
        allocate_within_share(record, launch, &self.file, bytes)
    }

    fn open_code_store(&mut self) -> Option<CodeStore> {
        let Suspender { record, launch, .. } = &self.of.occasion.suspender;
        open_code_store(record, launch, CheckpointKind::Periodic)
    }

    fn poll(&mut self, _: Option<Progress>) -> io::Result<()> {
        self.of.check_wanted().and_then(|()| (self.patience)())
    }

    fn commit(&mut self) -> io::Result<()> {
        let Occasion { suspender: Suspender { record, .. }, run_ms, usage, .. } = &self.of.occasion;
        let (output_lengths, dropped_bytes) = self.output.ok_or(io::ErrorKind::InvalidData)?;
        self.of.check_wanted()?;
        output::sync(record.dir())?;
        record.write_periodic(&PeriodicCheckpoint {
            is_second_file: self.is_second_file,
            run_ms: *run_ms,
            dropped_bytes,
            output_lengths,
            usage: *usage,
            rollback_count: 0,
        })
    }
}

/// An early first checkpoint is small, and shows at once whether the job can be saved. A restored attempt gets one too, because
/// its last may be nearly an interval old.
const FIRST_DELAY_MAX: Duration = Duration::from_secs(10);

const HELPER_EXIT_TIMEOUT: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };

const OUTPUT_TIMEOUT: Duration = Duration::from_secs(5);
const OUTPUT_POLL_INTERVAL: Duration = Duration::from_millis(1);
