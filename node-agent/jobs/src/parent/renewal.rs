//! Writes a new checkpoint of frozen processes whose old one lacks their input, or no longer matches their files.
//!
//! The processes need their memory for that, and their home has given it to other tasks. So it happens only while the
//! home is drained and runs no task, or shuts down. The processes stay frozen, and the old checkpoint stays until the new one is complete.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use checkpoint::Progress;
use checkpoint::code_store::CodeStore;
use checkpoint::link::Link;
use checkpoint::save::kept::{KeptTree, Patience};
use checkpoint::save::{self, Destination, Order};
use cluster::queue::UnusableCheckpoint;

use super::suspend::{allocate_within_share, open_code_store, patience, shorten_reason};
use crate::launch::Launch;
use crate::record::{CheckpointKind, TaskRecord};

/// Decides when a checkpoint is renewed, and records whether it is usable.
#[derive(Debug)]
pub(super) struct Renewals {
    record: TaskRecord,
    launch: Launch,
    /// The order that has written the first one.
    order: Order,
    /// Why the last renewal has failed.
    refusal: Option<String>,
    recorded: Option<UnusableCheckpoint>,
    /// The pause doubles, because a file may change all the time.
    pause: Duration,
    next_at: Instant,
    shutdown_seen_at: Option<Instant>,
}

/// Why a renewal may use the home's memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Occasion {
    Drain,
    Shutdown,
}

/// One try. It runs in a thread, and gives up once `is_abandoned` is set.
pub(super) struct Renewal {
    record: TaskRecord,
    launch: Launch,
    order: Order,
    occasion: Occasion,
    began: Instant,
    pub(super) is_abandoned: Arc<AtomicBool>,
}

impl Renewals {
    pub(super) fn new(record: TaskRecord, launch: Launch, order: Order) -> Renewals {
        Renewals {
            record,
            launch,
            order,
            refusal: None,
            recorded: None,
            pause: PAUSE_MIN,
            next_at: Instant::now(),
            shutdown_seen_at: None,
        }
    }

    pub(super) fn is_due(&self, tree: &KeptTree) -> bool {
        (is_outdated(tree) || tree.reboot_obstacle.is_some())
            && self.next_at <= Instant::now()
            && self.record.is_renewal_allowed()
    }

    /// Notes whether the home is shutting down, and returns that. An agent that restarts cancels a shutdown.
    pub(super) fn note_shutdown(&mut self, is_shutting_down: bool) -> bool {
        self.shutdown_seen_at = is_shutting_down.then(|| self.shutdown_seen_at.unwrap_or_else(Instant::now));
        is_shutting_down
    }

    /// Returns whether a shutdown has saved the running tasks, which can still change files, or has had the time for that.
    pub(super) fn is_due_at_shutdown(&self) -> bool {
        self.shutdown_seen_at.is_some_and(|at| at.elapsed() > SHUTDOWN_DELAY_MAX)
            || self.record.is_renewal_allowed()
    }

    pub(super) fn prepare(&self, occasion: Occasion) -> Renewal {
        let mut order = self.order.clone();
        // A drain can wait for a complete checkpoint. A shutdown takes what it can get.
        if let Some(job) = &mut order.job {
            (job.precedes_reboot, job.omits_input) =
                (occasion == Occasion::Drain, occasion == Occasion::Shutdown);
        }
        let (record, launch) = (self.record.clone(), self.launch.clone());
        let began = self.shutdown_seen_at.unwrap_or_else(Instant::now);
        Renewal { record, launch, order, occasion, began, is_abandoned: Arc::default() }
    }

    pub(super) fn on_tried(&mut self, refusal: Option<String>) {
        (self.refusal, self.next_at) = (refusal, Instant::now() + self.pause);
        self.pause = PAUSE_MAX.min(self.pause * 2);
    }

    /// Tells the agent whether the checkpoint could be restored after a reboot. After an error, the next call tries again.
    pub(super) fn record(&mut self, tree: &KeptTree) {
        let cause = tree.changed_file.as_ref().or(tree.reboot_obstacle.as_ref());
        self.refusal.take_if(|_| cause.is_none());
        let unusable = cause.map(|cause| {
            let reason = match self.refusal.as_ref().filter(|refusal| *refusal != cause) {
                Some(refusal) => format!("{cause}, and it cannot be saved again: {refusal}"),
                None => cause.clone(),
            };
            let reason = shorten_reason(&reason);
            UnusableCheckpoint { reason, is_renewal_refused: self.refusal.is_some() }
        });
        if unusable != self.recorded && self.record.set_unusable_checkpoint(unusable.as_ref()).is_ok() {
            self.recorded = unusable;
        }
    }
}

impl Renewal {
    /// Replaces `checkpoint` if that is needed. The inner error tells why it has not.
    ///
    /// # Errors
    /// Fails if the helper has gone or hangs, so that the processes must not run.
    pub(super) fn run(&self, tree: &mut KeptTree, checkpoint: &mut File) -> io::Result<Result<(), String>> {
        let of_job = patience(&self.record, &self.launch);
        let patience = || of_job().and_then(|()| self.check_shutdown());
        if self.occasion == Occasion::Shutdown {
            tree.check(&patience)?;
            if !is_outdated(tree) {
                return Ok(Ok(()));
            }
        }
        loop {
            match self.refill_in_turn(tree, &patience)? {
                Ok(()) => break,
                // The tasks that are being saved will free their memory.
                Err(_) if self.occasion == Occasion::Shutdown && patience().is_ok() => {}
                refused => return Ok(refused),
            }
            sleep(MEMORY_RETRY_INTERVAL);
        }
        let mut outcome = Ok(());
        let save = |link: &Link| {
            outcome = self.save(link, &patience).map(|file| *checkpoint = file);
            outcome.is_ok()
        };
        let renewed = tree.renew(save, &patience);
        let _ = self.record.remove_next_checkpoint();
        renewed.map(|()| outcome)
    }

    fn save(&self, link: &Link, patience: Patience<'_>) -> Result<File, String> {
        let file =
            self.record.create_next_checkpoint(self.launch.owner.uid).map_err(|error| error.to_string())?;
        let mut next = NextCheckpoint { renewal: self, patience, file, is_committed: false };
        match save::save(link, &self.order, &mut next, "") {
            Err(failure) if !next.is_committed => Err(failure.why.join("; ")),
            _ => {
                if let Err(error) = File::open(self.record.dir()).and_then(|dir| dir.sync_all()) {
                    tracing::warn!(%error, "cannot sync a new checkpoint");
                }
                Ok(next.file)
            }
        }
    }

    /// Refills the processes while no other parent does that, because both would count on the same free memory. A user can
    /// block their helper, so a turn lasts no longer than a slow disk would need.
    fn refill_in_turn(&self, tree: &mut KeptTree, patience: Patience<'_>) -> io::Result<Result<(), String>> {
        let turn = match self.take_turn(patience) {
            Ok(turn) => turn,
            Err(error) => return Ok(Err(error.to_string())),
        };
        let bytes = self.record.checkpoint_usage().map_or(0, |(_, bytes)| bytes);
        let turn_end = Instant::now() + TURN_MIN + Duration::from_secs(bytes / SLOW_DISK_BYTES_PER_SECOND);
        tree.refill(&|| {
            if Instant::now() > turn_end {
                turn.unlock()?;
            }
            patience()
        })
    }

    fn take_turn(&self, patience: Patience<'_>) -> io::Result<File> {
        let records = File::open(self.record.dir().join(".."))?;
        while records.try_lock().is_err() {
            self.check_wanted(patience)?;
            sleep(TURN_POLL_INTERVAL);
        }
        Ok(records)
    }

    /// Fails once the renewal should be given up.
    fn check_wanted(&self, patience: Patience<'_>) -> io::Result<()> {
        if self.record.is_resumption_requested() {
            return Err(io::Error::other("it is being resumed"));
        }
        patience()
    }

    fn check_shutdown(&self) -> io::Result<()> {
        let is_late = self.occasion == Occasion::Shutdown && self.began.elapsed() > SHUTDOWN_TIMEOUT;
        if is_late || self.is_abandoned.load(Ordering::Relaxed) {
            return Err(io::Error::other("its home is shutting down"));
        }
        Ok(())
    }
}

struct NextCheckpoint<'a> {
    renewal: &'a Renewal,
    patience: Patience<'a>,
    file: File,
    is_committed: bool,
}

impl Destination for NextCheckpoint<'_> {
    fn file(&self) -> &File {
        &self.file
    }

    fn reserve(&mut self, bytes: u64) -> io::Result<()> {
        let Renewal { record, launch, .. } = self.renewal;
        allocate_within_share(record, launch, &self.file, bytes)
    }

    fn open_code_store(&mut self) -> Option<CodeStore> {
        open_code_store(&self.renewal.record, &self.renewal.launch, CheckpointKind::Suspension)
    }

    fn poll(&mut self, _: Option<Progress>) -> io::Result<()> {
        self.renewal.check_wanted(self.patience)
    }

    fn commit(&mut self) -> io::Result<()> {
        (self.patience)()?;
        self.renewal.record.replace_checkpoint()?;
        self.is_committed = true;
        Ok(())
    }
}

fn is_outdated(tree: &KeptTree) -> bool {
    tree.is_disturbed || tree.changed_file.is_some()
}

const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// This leaves the agent the time to save the temporary files afterwards.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(60);

const SHUTDOWN_DELAY_MAX: Duration = Duration::from_secs(10);

const MEMORY_RETRY_INTERVAL: Duration = Duration::from_secs(1);
const TURN_POLL_INTERVAL: Duration = Duration::from_millis(20);

const TURN_MIN: Duration = Duration::from_secs(2);
const SLOW_DISK_BYTES_PER_SECOND: u64 = 100 << 20;
