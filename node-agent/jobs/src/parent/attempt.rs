//! Runs one attempt from its start or resumption until it has ended or is suspended, and records that.

use std::cell::Cell;
use std::fs::File;
use std::future::pending;
use std::io;
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use checkpoint::restore::GuessedFiles;
use cluster::queue::{AttemptEnd, KeptTask, SuspendCause};
use futures::future::join_all;
use machine::clock::unix_ms;
use machine::losses::LossReportFile;
use machine::procfs::{self, Process};
use machine::runs::FileId;
use migration::arrive::cgroups::{ChargedMemory, TaskCgroup};
use tokio::signal::unix;
use tokio::time::{sleep, timeout};

use super::copy::{CopyProgress, copy_output};
use super::kept::{Keeper, KeptProcesses, ThawError, Wakeup, lost_with_helper};
use super::link::{DONE_MESSAGE, IDLE_MESSAGE, RUNNING_MESSAGE};
use super::missing::find_late_path;
use super::periodic::Periodic;
use super::renewal::Occasion;
use super::resume::{RestoreFailure, ResumeError, Resumption};
use super::signals::{ParentSignals, lost_in_shutdown};
use super::spawn::{RunningProgram, WaitingChild};
use super::supervise::{Outcome, Supervisor};
use super::suspend::Suspender;
use super::time_limit::TimeLimit;
use crate::launch::Launch;
use crate::output::{self, OutputWriter};
use crate::record::{
    AttemptProgress, FinalStatus, Mark, RecordLock, StartedProcess, SuspendedAttempt, TaskRecord,
};
use crate::script::AttemptScript;
use crate::shutdown::ShutdownMark;
use crate::usage::{HomeUsage, ReapedUsage};
use crate::{if_exists, tree};

/// How an attempt gets its program.
pub(super) enum Beginning {
    Start(WaitingChild),
    Resume(SuspendedAttempt),
}

/// An attempt that this parent may run. `N` sends a message to the agent, and `C` waits for the reply to a request.
pub(super) struct Attempt<'a, N, C> {
    record: &'a TaskRecord,
    /// The record, accessed through `_dir`: once it is removed, a job of another cluster may reuse its name.
    pinned_record: TaskRecord,
    _dir: File,
    launch: &'a Launch,
    parent: &'a Process,
    cgroup: Option<&'a TaskCgroup>,
    notify_agent: N,
    call_agent: C,
    /// What a rollback must not take back.
    progress: Cell<AttemptProgress>,
}

/// A program that has begun to run under this parent.
struct Stretch {
    program: RunningProgram,
    writers: [OutputWriter; 2],
    time_limit: TimeLimit,
    started: (u64, Instant),
    /// The state that the program has been resumed from.
    earlier: Option<SuspendedAttempt>,
}

impl<'a, N: AsyncFn(&[u8]), C: AsyncFn()> Attempt<'a, N, C> {
    pub(super) fn new(
        record: &'a TaskRecord,
        launch: &'a Launch,
        parent: &'a Process,
        cgroup: Option<&'a TaskCgroup>,
        notify_agent: N,
        call_agent: C,
    ) -> io::Result<Attempt<'a, N, C>> {
        let dir = File::open(record.dir())?;
        let pinned_record = TaskRecord::from_dir(procfs::fd_path(&dir));
        Ok(Attempt {
            record,
            pinned_record,
            _dir: dir,
            launch,
            parent,
            cgroup,
            notify_agent,
            call_agent,
            progress: Cell::default(),
        })
    }

    /// Runs the attempt until its last process has exited. `exits` receives SIGCHLD. Returns this process if it has
    /// offered to be reused.
    pub(super) async fn run(
        &self,
        lock: RecordLock,
        beginning: Beginning,
        losses: LossReportFile,
        exits: unix::Signal,
        signals: &mut ParentSignals,
    ) -> Option<Process> {
        let stretch = match beginning {
            Beginning::Start(child) => self.start(&lock, child, signals).await,
            Beginning::Resume(earlier) => self.resume(&lock, earlier, signals).await,
        };
        if let Some(stretch) = stretch {
            return self.supervise(lock, stretch, losses, exits, signals).await;
        }
        drop(lock);
        (self.notify_agent)(DONE_MESSAGE).await;
        None
    }

    /// Starts the program, or records why that has failed.
    async fn start(
        &self,
        lock: &RecordLock,
        child: WaitingChild,
        signals: &mut ParentSignals,
    ) -> Option<Stretch> {
        // After an error, the start itself finds out.
        let late = find_late_path(self.launch).await.unwrap_or_default();
        if self.record.set_missing_path(late.as_deref()).is_ok() && late.is_some() {
            return None;
        }
        if let Some(delay) = AttemptScript::of(self.launch).and_then(|script| script.start_delay()) {
            sleep(delay).await;
        }
        let started = (unix_ms(), Instant::now());
        match child.exec(self.record, lock, self.launch).await {
            Ok(program) => {
                let mark = program.gate.as_ref().map(|gate| gate.mark.clone());
                let time_limit = TimeLimit::new(self.launch, program.deadline, mark);
                let writers = OutputWriter::pair(self.pinned_record.dir());
                Some(Stretch { program, writers, time_limit, started, earlier: None })
            }
            Err(end) => {
                let end = self.shutdown_end(signals).await.unwrap_or(end);
                self.write_status(lock, &FinalStatus { leaves_nothing: true, ..FinalStatus::from_end(end) })
                    .await;
                None
            }
        }
    }

    /// Restores the program, or records why that has failed.
    async fn resume(
        &self,
        lock: &RecordLock,
        earlier: SuspendedAttempt,
        signals: &mut ParentSignals,
    ) -> Option<Stretch> {
        let Attempt { record, launch, parent, cgroup, .. } = *self;
        self.progress.set(AttemptProgress { suspensions: earlier.number, run_ms: earlier.run_ms });
        if !earlier.is_saved() {
            self.write_status_durably(lock, &earlier.ended(lost_with_helper())).await;
            return None;
        }
        if record.has_mark(Mark::Disturbed) {
            // Another user can cause this, so it comes with a receipt, like a guess.
            let receipt = earlier.guesses_receipt.clone().unwrap_or_default();
            let failed = earlier.failed(DISTURBED_REASON.into(), Some(receipt));
            self.write_with_retry(|record| record.write_suspended(lock, &failed)).await;
            self.write_with_retry(|record| record.set_mark_durably(Mark::Disturbed, false)).await;
            return None;
        }
        // A failure holds the job, so a further try shows that its owner has released it.
        let is_requested = earlier.resume_error.is_some() || earlier.cause == SuspendCause::Request;
        let guessed = if is_requested {
            GuessedFiles::OmitReported(earlier.guesses_receipt.as_deref().unwrap_or_default())
        } else {
            GuessedFiles::Refuse
        };
        let (rollback, is_patient) = (earlier.rollback.as_ref(), !is_requested);
        let resumption = Resumption { record, lock, launch, parent, cgroup, guessed, rollback, is_patient };
        let resumed = resumption.resume(self.pinned_record.dir(), signals).await;
        let late = if let Err(ResumeError::Late(path)) = &resumed { Some(path.as_str()) } else { None };
        if let Err(error) = record.set_missing_path(late) {
            tracing::warn!(%error, "cannot record whether the job waits for a file");
        }
        match resumed {
            Ok((program, writers)) => {
                let (time_limit, started) =
                    (TimeLimit::resumed(launch, &earlier), (unix_ms(), Instant::now()));
                return Some(Stretch { program, writers, time_limit, started, earlier: Some(earlier) });
            }
            Err(ResumeError::Interrupted | ResumeError::Late(_)) => {}
            Err(ResumeError::Failed(RestoreFailure { reason, guesses_receipt })) => {
                let failed =
                    SuspendedAttempt { kept: KeptTask::default(), ..earlier.failed(reason, guesses_receipt) };
                self.write_with_retry(|record| record.write_suspended(lock, &failed)).await;
            }
            Err(ResumeError::Ended(end)) => self.write_status_durably(lock, &earlier.ended(end)).await,
        }
        None
    }

    async fn supervise(
        &self,
        mut lock: RecordLock,
        stretch: Stretch,
        losses: LossReportFile,
        exits: unix::Signal,
        signals: &mut ParentSignals,
    ) -> Option<Process> {
        let Stretch { program, writers, mut time_limit, started: (started_unix_ms, started_at), earlier } =
            stretch;
        let (RunningProgram { started, outputs, gate, .. }, launch) = (program, self.launch);
        let pipes = outputs.each_ref().map(|pipe| FileId::of_link(procfs::fd_path(pipe)));
        let cgroup = started.cgroup.clone();
        let mut supervisor = Supervisor::new(started, self.pinned_record.clone(), losses, exits);
        let progress = CopyProgress::new(earlier.as_ref().map_or(0, |earlier| earlier.dropped_bytes));
        // A copier closes its pipe only once that is empty and has no writer, so closing these never waits for a lock.
        let open_pipes: Arc<Vec<OwnedFd>> =
            Arc::new(outputs.iter().flat_map(|pipe| pipe.get_ref().try_clone()).collect());
        supervisor.periodic = Periodic::new((&self.pinned_record, launch), &open_pipes, &progress);
        let copies = outputs.into_iter().zip(writers);
        let mut copies = join_all(
            copies.map(|(output, writer)| tokio::spawn(copy_output(output, writer, Arc::clone(&progress)))),
        );
        let start_failure = Cell::new(None);
        let report = async || (self.notify_agent)(RUNNING_MESSAGE).await;
        let mut report_start = pin!(async {
            sleep(START_REPORT_DELAY).await;
            report().await;
            if let Some(gate) = gate {
                start_failure.set(gate.open(&self.pinned_record, launch).await.err());
            }
            pending::<Outcome>().await
        });
        let first_start = earlier.as_ref().map_or(started_unix_ms, |earlier| earlier.usage.started_unix_ms);
        let suspender = || Suspender {
            record: self.record.clone(),
            launch: launch.clone(),
            pipes,
            started_unix_ms: first_start,
        };
        let usage_with = |reaped: ReapedUsage| {
            let usage = HomeUsage::ending_now(started_unix_ms, reaped);
            earlier.as_ref().map_or(usage, |earlier| usage.continuing(earlier.usage))
        };
        let mut suspensions = earlier.as_ref().map_or(0, |earlier| earlier.number);
        let end = loop {
            let outcome = tokio::select! {
                // A gate sends its failure before it exits.
                biased;
                never = &mut report_start => never,
                outcome = supervisor.wait_for_program(&mut time_limit, signals, &suspender, &usage_with, &report) => outcome,
            };
            let (cause, kept) = match outcome {
                Outcome::Ended(end) => {
                    break start_failure.take().filter(|_| matches!(end, AttemptEnd::Exit(_))).unwrap_or(end);
                }
                Outcome::Saved(cause) => (cause, None),
                Outcome::Frozen(cause, kept) => (cause, Some(*kept)),
            };
            let ((run_ms, is_warned), began) = (time_limit.progress(), Instant::now());
            let usage = usage_with(supervisor.current_usage());
            // Only a process outside the job can still write to the pipes.
            let _ = timeout(SUSPENDED_DRAIN_TIMEOUT, progress.wait_until_stored(&open_pipes)).await;
            let suspended = SuspendedAttempt {
                number: suspensions + 1,
                cause,
                resume_error: None,
                guesses_receipt: None,
                run_ms,
                is_warned,
                dropped_bytes: progress.dropped_bytes(),
                usage,
                kept: kept.as_ref().map(|kept| kept.state.clone()).unwrap_or_default(),
                rollback: None,
            };
            self.progress.set(AttemptProgress { suspensions: suspended.number, run_ms });
            self.write_with_retry(|record| {
                output::sync(record.dir()).and_then(|()| record.write_suspended(&lock, &suspended))
            })
            .await;
            drop(lock);
            time_limit.discount(began.elapsed());
            let resumed = match kept {
                Some(kept) => {
                    self.keep(kept, suspended, supervisor.program(), &mut time_limit, signals).await
                }
                None => None,
            };
            let Some(resumed) = resumed else {
                (self.notify_agent)(DONE_MESSAGE).await;
                return None;
            };
            (lock, suspensions) = resumed;
            report().await;
        };
        drop(open_pipes);
        self.progress.set(AttemptProgress { suspensions, run_ms: time_limit.progress().0 });
        let usage = usage_with(supervisor.usage());
        if end == AttemptEnd::TimeLimit && launch.setting.has_slurm_variables {
            output::redirected::report_time_limit(launch).await;
        }
        let is_long = started_at.elapsed() >= SYNCED_RUN_TIME_MIN
            || suspensions > 0
            || launch.options.newer.checkpoint_interval_ms.is_some();
        let end = self.check_exit(end, is_long, signals).await;
        if matches!(end, AttemptEnd::Lost { .. }) && self.pinned_record.periodic_checkpoint().is_some() {
            // The attempt continues from its checkpoint, so nothing may be left of it.
            tree::kill_after(supervisor.program(), Duration::ZERO).await;
        }
        // The program's output is already in the pipes, but leftover processes may keep them open for a long time.
        let drained = timeout(OUTPUT_DRAIN_TIMEOUT, &mut copies).await.ok();
        let (dropped_bytes, has_leftovers) = (progress.dropped_bytes(), supervisor.has_processes());
        let leaves_nothing =
            !has_leftovers && suspensions == 0 && matches!(drained.as_deref(), Some([Ok(0), Ok(0)]));
        // Files that a task has left on tmpfs would count against the next one in its cgroup.
        let has_left_memory =
            || cgroup.as_deref().and_then(ChargedMemory::read).is_some_and(|left| left.shared_bytes > 0);
        let is_reusable = !is_long
            && !has_leftovers
            && drained.is_some()
            && supervisor.has_reaped_all()
            && !has_left_memory();
        let status = FinalStatus { end, dropped_bytes, has_leftovers, leaves_nothing, usage: Some(usage) };
        if is_long {
            self.write_status_durably(&lock, &status).await;
        } else {
            self.write_status(&lock, &status).await;
        }
        // Signalling the tree starts a thread, and a process with threads cannot fork.
        if is_reusable
            && let Some(own) = procfs::process(std::process::id()).filter(|own| own.thread_count == 1)
        {
            drop(lock);
            (self.notify_agent)(IDLE_MESSAGE).await;
            return Some(own);
        }
        (self.notify_agent)(DONE_MESSAGE).await;
        supervisor.wait_for_descendants(time_limit).await;
        if drained.is_none() {
            copies.await;
        }
        None
    }

    /// Keeps the processes of a suspension that is recorded. If they continue, it returns the record's lock and the number of
    /// suspensions so far. Otherwise they are gone, and the attempt is saved or has a result.
    async fn keep(
        &self,
        mut kept: KeptProcesses,
        mut suspended: SuspendedAttempt,
        program: &StartedProcess,
        time_limit: &mut TimeLimit,
        signals: &mut ParentSignals,
    ) -> Option<(RecordLock, u32)> {
        let keeper = Keeper { record: &self.pinned_record, program, launch: self.launch };
        // The agent takes an unsaved attempt for lost as soon as the checkpoint is unlocked, so that lasts until the end.
        let (end, _checkpoint) = loop {
            (self.notify_agent)(RUNNING_MESSAGE).await;
            let lock = match keeper.wait(&mut kept, time_limit, signals).await {
                Wakeup::Resume(lock) => lock,
                Wakeup::Renew(occasion) => {
                    let began = Instant::now();
                    let is_alive;
                    (kept, is_alive) = keeper.renew(kept, occasion, signals).await;
                    if occasion == Occasion::Shutdown || !is_alive {
                        break (None, keeper.kill(kept).await);
                    }
                    time_limit.discount(began.elapsed());
                    continue;
                }
                Wakeup::Discard(lost) => {
                    break (Some(lost).filter(|_| !suspended.is_saved()), keeper.kill(kept).await);
                }
                Wakeup::End(end) => break (Some(end), keeper.kill(kept).await),
            };
            // An agent of release 0.3.0 may have counted a failed restore as another suspension.
            suspended = self.pinned_record.suspended().ok().flatten().unwrap_or(suspended);
            let began = Instant::now();
            let thawed = keeper.thaw(&lock, kept).await;
            time_limit.discount(began.elapsed());
            match thawed {
                Ok(()) => return Some((lock, suspended.number)),
                Err(ThawError::Failed(still_kept, reason)) => {
                    (kept, suspended) = (*still_kept, suspended.failed(reason, None));
                    self.progress
                        .set(AttemptProgress { suspensions: suspended.number, run_ms: suspended.run_ms });
                    self.write_with_retry(|record| record.write_suspended(&lock, &suspended)).await;
                }
                Err(ThawError::Died(checkpoint)) => {
                    tree::kill_after(program, Duration::ZERO).await;
                    break ((!suspended.is_saved()).then(lost_with_helper), checkpoint);
                }
                Err(ThawError::Lost(reason)) => {
                    tree::kill_after(program, Duration::ZERO).await;
                    self.write_status_durably(&lock, &suspended.ended(AttemptEnd::Lost { reason })).await;
                    return None;
                }
            }
        };
        let (end, lock) = (end?, keeper.lock().await?);
        if !keeper.has_ended() {
            self.write_status_durably(&lock, &suspended.ended(end)).await;
        }
        None
    }

    /// Returns `end`, unless that is a status of the program which a shutdown may have caused.
    async fn check_exit(&self, end: AttemptEnd, is_long: bool, signals: &mut ParentSignals) -> AttemptEnd {
        if !matches!(end, AttemptEnd::Exit(_) | AttemptEnd::Signal(_)) {
            return end;
        }
        // An agent that was signalled just before the program has left its mark by the time it replies. A short task
        // cannot afford that request.
        if is_long {
            (self.call_agent)().await;
        }
        self.shutdown_end(signals).await.unwrap_or(end)
    }

    /// Returns the result of the attempt if the agent or this process has learned of a shutdown.
    async fn shutdown_end(&self, signals: &mut ParentSignals) -> Option<AttemptEnd> {
        let is_marked = || ShutdownMark::beside(&self.launch.wardens).exists();
        signals.shutdown_end().await.or_else(|| is_marked().then(lost_in_shutdown))
    }

    /// Writes the final status so that it survives a power cut. The output is synced first, because the agent may report
    /// the status as soon as it exists.
    async fn write_status_durably(&self, lock: &RecordLock, status: &FinalStatus) {
        let synced_output = output::sync(self.pinned_record.dir());
        self.write_status(lock, status).await;
        if let Err(error) = synced_output.and(if_exists(self.pinned_record.sync_status())) {
            tracing::warn!("cannot sync the job's output and status to disk: {error}");
        }
    }

    async fn write_status(&self, lock: &RecordLock, status: &FinalStatus) {
        self.write_with_retry(|record| record.write_end(lock, status, self.progress.get())).await;
    }

    /// Writes the attempt's state to its record, retrying indefinitely, because only this process knows it.
    async fn write_with_retry(&self, write: impl Fn(&TaskRecord) -> io::Result<()>) {
        let mut pause = STATUS_WRITE_RETRY_MIN;
        while let Err(error) = write(&self.pinned_record) {
            tracing::error!(
                "{}: cannot write the job's status, will retry: {error}",
                self.record.dir().display()
            );
            // The record was removed with the job, or with the whole cluster.
            if error.kind() == io::ErrorKind::NotFound {
                return;
            }
            sleep(pause).await;
            pause = (pause * 2).min(STATUS_WRITE_RETRY_MAX);
        }
    }
}

const DISTURBED_REASON: &str = "a signal, a connection or other input has reached it during its suspension, and its \
    checkpoint lacks that; resume again to continue without it";

/// How long a program runs before the agent is notified. A shorter one is never managed, and costs no commit of its PID.
const START_REPORT_DELAY: Duration = Duration::from_millis(20);

/// Run time from which an attempt's output and status are synced to disk before its end is reported.
const SYNCED_RUN_TIME_MIN: Duration = Duration::from_secs(1);

/// Time allowed for draining the output pipes after the program has exited.
const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(500);

/// The same after a suspension, because a restore would lose what is left in them.
const SUSPENDED_DRAIN_TIMEOUT: Duration = Duration::from_secs(30);

const STATUS_WRITE_RETRY_MIN: Duration = Duration::from_millis(100);

const STATUS_WRITE_RETRY_MAX: Duration = Duration::from_secs(5);
