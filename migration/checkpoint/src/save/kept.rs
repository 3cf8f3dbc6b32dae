//! Keeps the processes of a suspended job frozen, with all their state in the kernel.
//!
//! The helper that has saved them stays their tracer. They die with it, and it kills them if its client goes away.
//!
//! ```text
//! client                          helper
//!                         ◀──     Kept
//!                         ◀──     Disturbed, once for each checkpoint, and Changed
//!   Check                 ──▶
//!                         ◀──     any of those two, then Done
//!   Refill                ──▶     writes the memory back
//!                         ◀──     Refilled, or NotRefilled and the tree stays frozen
//!   Renew, with a link    ──▶     carries out an order on that link, releases the memory, and starts again from Kept
//!   Thaw or Kill          ──▶
//!                         ◀──     Done
//! ```

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use machine::exit::error_chain;
use machine::procfs::ProcessMemory;
use migration::process::tracee::Waiter;
use serde::{Deserialize, Serialize};

use super::changed_files::ChangedFiles;
use super::inspect::Inspection;
use super::release::{Content, Released};
use super::tcp::KilledConnections;
use super::tree::FrozenTree;
use super::{SaveError, channels};
use crate::description::Description;
use crate::link::Link;

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    Check,
    Refill,
    Renew,
    Thaw,
    Kill,
}

#[derive(Debug, Serialize, Deserialize)]
enum Reply {
    Kept {
        memory_bytes: u64,
        reboot_obstacle: Option<String>,
        /// Whether the checkpoint lacks input already.
        is_disturbed: bool,
    },
    Disturbed,
    Changed(Option<String>),
    Refilled,
    NotRefilled(String),
    /// The tree has been killed.
    Failed(String),
    Done,
}

/// Is called several times a second while the client waits for the helper, which a user's FUSE server can block. An error
/// ends the wait, and the client must then kill the helper.
pub type Patience<'a> = &'a dyn Fn() -> io::Result<()>;

/// The client's end. Any error of its methods means that the processes must not run.
#[derive(Debug)]
pub struct KeptTree {
    link: Link,
    /// The memory that the processes still have.
    pub memory_bytes: u64,
    /// Whether a signal or other input has reached the processes since their checkpoint.
    pub is_disturbed: bool,
    /// A change of a file for which a restore would be refused.
    pub changed_file: Option<String>,
    /// Describes a temporary file that is not in the checkpoint, and that a reboot would delete.
    pub reboot_obstacle: Option<String>,
}

impl KeptTree {
    /// Takes over the link after [`save`](super::save) has succeeded with an order that keeps the tree.
    ///
    /// # Errors
    /// Fails if the helper has gone.
    pub fn new(link: Link, patience: Patience<'_>) -> io::Result<KeptTree> {
        let mut tree = KeptTree {
            link,
            memory_bytes: 0,
            is_disturbed: false,
            changed_file: None,
            reboot_obstacle: None,
        };
        tree.is_disturbed = tree.wait_until_kept(patience)?;
        Ok(tree)
    }

    /// Returns whether the checkpoint lacks input already.
    fn wait_until_kept(&mut self, patience: Patience<'_>) -> io::Result<bool> {
        match self.receive(patience)? {
            Reply::Kept { memory_bytes, reboot_obstacle, is_disturbed } => {
                (self.memory_bytes, self.reboot_obstacle) = (memory_bytes, reboot_obstacle);
                Ok(is_disturbed)
            }
            other => Err(unexpected(other)),
        }
    }

    /// Asks the helper to check for new input and changed files now.
    ///
    /// # Errors
    /// Fails if the helper has gone.
    pub fn check(&mut self, patience: Patience<'_>) -> io::Result<()> {
        self.request(&Request::Check, patience).and_then(expect_done)
    }

    /// Lets `save` give the helper another order for a refilled tree, whose memory is then released again. `save` returns
    /// whether the new checkpoint has replaced the old one.
    ///
    /// # Errors
    /// Fails if the helper has gone.
    pub fn renew(&mut self, save: impl FnOnce(&Link) -> bool, patience: Patience<'_>) -> io::Result<()> {
        let (link, helpers_end) = Link::pair()?;
        self.link.send(&Request::Renew, Some(helpers_end.as_fd()))?;
        drop(helpers_end);
        let is_replaced = save(&link);
        // This ends an order that the client has given up.
        drop(link);
        let kept = self.wait_until_kept(patience);
        // All reports until here concern the old checkpoint.
        if is_replaced {
            (self.is_disturbed, self.changed_file) = (!matches!(kept, Ok(false)), None);
        }
        kept.map(drop)
    }

    /// Reads what the helper has reported, without waiting.
    ///
    /// # Errors
    /// Fails if the helper has gone.
    pub fn poll(&mut self) -> io::Result<()> {
        self.receive_within(Duration::ZERO)?.map_or(Ok(()), |other| Err(unexpected(other)))
    }

    /// Has the memory written back. The inner error tells why that has failed; the tree is then still kept.
    ///
    /// # Errors
    /// Fails if the helper has gone.
    pub fn refill(&mut self, patience: Patience<'_>) -> io::Result<Result<(), String>> {
        match self.request(&Request::Refill, patience)? {
            Reply::Refilled => Ok(Ok(())),
            Reply::NotRefilled(reason) => Ok(Err(reason)),
            other => Err(unexpected(other)),
        }
    }

    /// Lets a refilled tree continue.
    ///
    /// # Errors
    /// Fails if the helper has gone. A part of the tree may have run.
    pub fn thaw(mut self, patience: Patience<'_>) -> io::Result<()> {
        self.request(&Request::Thaw, patience).and_then(expect_done)
    }

    /// Has the processes killed. Returns whether they have been disturbed until then.
    #[must_use]
    pub fn kill(mut self) -> bool {
        // The caller kills whatever the helper does not.
        if self.link.send(&Request::Kill, None).is_ok() {
            let _ = self.receive_within(KILL_TIMEOUT);
        }
        self.is_disturbed
    }

    fn request(&mut self, request: &Request, patience: Patience<'_>) -> io::Result<Reply> {
        self.link.send(request, None)?;
        self.receive(patience)
    }

    fn receive(&mut self, patience: Patience<'_>) -> io::Result<Reply> {
        loop {
            if let Some(reply) = self.receive_within(PATIENCE_INTERVAL)? {
                return Ok(reply);
            }
            patience()?;
        }
    }

    fn receive_within(&mut self, timeout: Duration) -> io::Result<Option<Reply>> {
        while self.link.is_readable_within(timeout) {
            match self.link.receive()? {
                Reply::Disturbed => self.is_disturbed = true,
                Reply::Changed(file) => self.changed_file = file,
                reply => return Ok(Some(reply)),
            }
        }
        Ok(None)
    }
}

fn expect_done(reply: Reply) -> io::Result<()> {
    if let Reply::Done = reply { Ok(()) } else { Err(unexpected(reply)) }
}

fn unexpected(reply: Reply) -> io::Error {
    if let Reply::Failed(reason) = reply {
        io::Error::other(reason)
    } else {
        io::ErrorKind::InvalidData.into()
    }
}

/// The helper's end: a tree whose file is complete, and that dies with this process.
#[derive(Debug)]
pub(super) struct Keeper {
    pub(super) tree: FrozenTree,
    /// Set if the file is a checkpoint.
    pub(super) saved: Option<SavedTree>,
    pub(super) waiter: Waiter,
}

/// Carries out an order from a link for a frozen tree, and returns the new checkpoint.
pub(super) type Renewer<'a> = &'a dyn Fn(&Link, &mut FrozenTree, &Waiter) -> Option<(File, Inspection)>;

/// A checkpoint, and what has happened since it was written.
#[derive(Debug)]
pub(super) struct SavedTree {
    description: Description,
    reboot_obstacle: Option<String>,
    is_disturbed: bool,
    changed_files: ChangedFiles,
    /// When input and files are checked next.
    due_at: [Instant; 2],
}

impl Keeper {
    /// Releases the tree's memory, and serves the client until the tree runs again or is dead.
    pub(super) fn serve(
        mut self,
        link: &Link,
        file: File,
        content: Content,
        renewer: Renewer<'_>,
    ) -> io::Result<()> {
        let served = self.keep(link, file, content, renewer);
        let Keeper { mut tree, saved, waiter } = self;
        let connections = saved.map(|saved| KilledConnections::hold(&tree, &saved.description));
        // Dropping the tree would let processes run that have no memory.
        let killed = tree.kill(&waiter);
        connections.into_iter().for_each(KilledConnections::reset);
        link.send(
            &served.and(killed).map_or_else(|error| Reply::Failed(error_chain(&error)), |()| Reply::Done),
            None,
        )
    }

    fn keep(
        &mut self,
        link: &Link,
        mut file: File,
        content: Content,
        renewer: Renewer<'_>,
    ) -> Result<(), SaveError> {
        let (mut released, mut is_refilled) = (self.release(link, content)?, false);
        loop {
            let pause = self.saved.as_ref().map_or(IDLE_INTERVAL, SavedTree::time_until_due);
            if !link.is_readable_within(pause) {
                self.check(link, Checks::Due)?;
                continue;
            }
            match link.receive_with_fd()? {
                (Request::Check, _) => {
                    self.check(link, Checks::All)?;
                    link.send(&Reply::Done, None)?;
                }
                (Request::Refill, _) => match released.refill(&file) {
                    Ok(()) => {
                        released.resume_time(&mut self.tree, &self.waiter)?;
                        is_refilled = true;
                        link.send(&Reply::Refilled, None)?;
                    }
                    Err(error) => link.send(&Reply::NotRefilled(error_chain(&error)), None)?,
                },
                (Request::Renew, Some(other)) if is_refilled => {
                    let (mut content, signals) = (released.into_content(), self.tree.pending_signals());
                    if let Some((new, inspection)) = renewer(&other.into(), &mut self.tree, &self.waiter) {
                        let (new_content, saved) = SavedTree::of(inspection);
                        (file, content, self.saved) = (new, new_content, Some(saved));
                        self.tree.set_saved_signals(signals);
                    }
                    (released, is_refilled) = (self.release(link, content)?, false);
                }
                (Request::Thaw, _) if is_refilled => {
                    // A thread that another one kills cannot be detached, and must not take the others along later.
                    self.tree.set_dies_with_helper(false)?;
                    self.tree.thaw();
                    return Ok(());
                }
                (Request::Renew | Request::Thaw | Request::Kill, _) => {
                    return Ok(self.check(link, Checks::Input)?);
                }
            }
        }
    }

    fn release(&mut self, link: &Link, content: Content) -> Result<Released, SaveError> {
        let released = Released::release(&mut self.tree, content, &self.waiter)?;
        let measured = self.tree.frozen.keys().filter_map(|pid| ProcessMemory::measure(pid.get()));
        let memory_bytes = measured.map(|memory| memory.proportional_bytes).sum();
        let reboot_obstacle = self.saved.as_ref().and_then(|saved| saved.reboot_obstacle.clone());
        let is_disturbed =
            self.saved.as_ref().is_some_and(|saved| has_new_input(&self.tree, &saved.description));
        link.send(&Reply::Kept { memory_bytes, reboot_obstacle, is_disturbed }, None)?;
        Ok(released)
    }

    /// Reports what has happened since the checkpoint.
    fn check(&mut self, link: &Link, checks: Checks) -> io::Result<()> {
        let Some(SavedTree {
            description, is_disturbed, changed_files, due_at: [input_at, files_at], ..
        }) = &mut self.saved
        else {
            return Ok(());
        };
        if checks != Checks::Due || *input_at <= Instant::now() {
            let began = Instant::now();
            if !*is_disturbed && has_new_input(&self.tree, description) {
                *is_disturbed = true;
                link.send(&Reply::Disturbed, None)?;
            }
            *input_at = next_check(began, INPUT_COST_DIVISOR);
        }
        if checks == Checks::All || checks == Checks::Due && *files_at <= Instant::now() {
            let began = Instant::now();
            if changed_files.update(description) {
                link.send(&Reply::Changed(changed_files.reason()), None)?;
            }
            *files_at = next_check(began, FILES_COST_DIVISOR);
        }
        Ok(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Checks {
    Due,
    Input,
    All,
}

impl SavedTree {
    /// Splits a written checkpoint into its content, and what detects later changes.
    pub(super) fn of(inspection: Inspection) -> (Content, SavedTree) {
        let reboot_obstacle = inspection.description.obstacle_to_reboot();
        let (content, description) = inspection.into_parts();
        let (changed_files, due_at) = (ChangedFiles::default(), [Instant::now() + CHECK_INTERVAL_MIN; 2]);
        (content, SavedTree { description, reboot_obstacle, is_disturbed: false, changed_files, due_at })
    }

    fn time_until_due(&self) -> Duration {
        self.due_at[0].min(self.due_at[1]).saturating_duration_since(Instant::now())
    }
}

/// Returns whether the processes have received something that their checkpoint lacks. Its sender has seen a success.
fn has_new_input(tree: &FrozenTree, saved: &Description) -> bool {
    tree.has_new_signal() || !matches!(channels::find_new_input(tree, saved), Ok(None))
}

fn next_check(began: Instant, cost_divisor: u32) -> Instant {
    Instant::now() + CHECK_INTERVAL_MIN.max(began.elapsed() * cost_divisor).min(CHECK_INTERVAL_MAX)
}

const PATIENCE_INTERVAL: Duration = Duration::from_millis(200);

const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// One check that has waited for a server must not delay the next for hours.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The checks take about these parts of a core at most. That of the files is cheap unless one has changed.
const INPUT_COST_DIVISOR: u32 = 1000;
const FILES_COST_DIVISOR: u32 = 50;

const IDLE_INTERVAL: Duration = Duration::from_secs(3600);

/// How long a client waits for the helper's last report. A process in an uninterruptible sleep can delay that.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
