//! Keeps the processes of a suspended job frozen, with all their state in the kernel.
//!
//! The helper that has saved them stays their tracer. They die with it, and it kills them if its client goes away.
//!
//! ```text
//! client                          helper
//!                         ◀──     Kept
//!                         ◀──     Disturbed, at most once
//!   Refill                ──▶     writes the memory back
//!                         ◀──     Refilled, or NotRefilled and the tree stays frozen
//!   Thaw or Kill          ──▶
//!                         ◀──     Done
//! ```

use std::fs::File;
use std::io;
use std::time::{Duration, Instant};

use machine::exit::error_chain;
use machine::procfs::ProcessMemory;
use migration::process::tracee::Waiter;
use serde::{Deserialize, Serialize};

use super::release::{Content, Released};
use super::tcp::KilledConnections;
use super::tree::FrozenTree;
use super::{SaveError, channels};
use crate::description::Description;
use crate::link::Link;

#[derive(Debug, Serialize, Deserialize)]
enum Request {
    Refill,
    Thaw,
    Kill,
}

#[derive(Debug, Serialize, Deserialize)]
enum Reply {
    Kept {
        memory_bytes: u64,
    },
    Disturbed,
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
}

impl KeptTree {
    /// Takes over the link after [`save`](super::save) has succeeded with an order that keeps the tree.
    ///
    /// # Errors
    /// Fails if the helper has gone.
    pub fn new(link: Link, patience: Patience<'_>) -> io::Result<KeptTree> {
        let mut tree = KeptTree { link, memory_bytes: 0, is_disturbed: false };
        match tree.receive(patience)? {
            Reply::Kept { memory_bytes } => Ok(KeptTree { memory_bytes, ..tree }),
            other => Err(unexpected(other)),
        }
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
        match self.request(&Request::Thaw, patience)? {
            Reply::Done => Ok(()),
            other => Err(unexpected(other)),
        }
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
                reply => return Ok(Some(reply)),
            }
        }
        Ok(None)
    }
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
    pub(super) content: Content,
    /// The description of the checkpoint, if the file is one.
    pub(super) saved: Option<Description>,
    pub(super) waiter: Waiter,
}

impl Keeper {
    /// Releases the tree's memory, and serves the client until the tree runs again or is dead.
    pub(super) fn serve(self, link: &Link, file: &File) -> io::Result<()> {
        let Keeper { mut tree, content, saved, waiter } = self;
        let served = keep(&mut tree, content, saved.as_ref(), (link, file), &waiter);
        let connections = saved.map(|saved| KilledConnections::hold(&tree, &saved));
        // Dropping the tree would let processes run that have no memory.
        let killed = tree.kill(&waiter);
        connections.into_iter().for_each(KilledConnections::reset);
        link.send(
            &served.and(killed).map_or_else(|error| Reply::Failed(error_chain(&error)), |()| Reply::Done),
            None,
        )
    }
}

fn keep(
    tree: &mut FrozenTree,
    content: Content,
    mut saved: Option<&Description>,
    (link, file): (&Link, &File),
    waiter: &Waiter,
) -> Result<(), SaveError> {
    let released = Released::release(tree, content, waiter)?;
    let measured = tree.frozen.keys().filter_map(|pid| ProcessMemory::measure(pid.get()));
    link.send(&Reply::Kept { memory_bytes: measured.map(|memory| memory.proportional_bytes).sum() }, None)?;
    let (mut pause, mut is_refilled) = (Duration::ZERO, false);
    loop {
        let request = link.is_readable_within(pause).then(|| link.receive()).transpose()?;
        let began = Instant::now();
        if matches!(request, None | Some(Request::Kill))
            && saved.take_if(|saved| is_disturbed(tree, saved)).is_some()
        {
            link.send(&Reply::Disturbed, None)?;
        }
        pause = if saved.is_some() {
            CHECK_INTERVAL_MIN.max(began.elapsed() * CHECK_COST_DIVISOR)
        } else {
            IDLE_INTERVAL
        };
        match request {
            None => {}
            Some(Request::Refill) => match released.refill(file) {
                Ok(()) => {
                    released.resume_time(tree, waiter)?;
                    is_refilled = true;
                    link.send(&Reply::Refilled, None)?;
                }
                Err(error) => link.send(&Reply::NotRefilled(error_chain(&error)), None)?,
            },
            Some(Request::Thaw) if is_refilled => {
                // A thread that another one kills cannot be detached, and must not take the others along later.
                tree.set_dies_with_helper(false)?;
                tree.thaw();
                return Ok(());
            }
            Some(Request::Thaw | Request::Kill) => return Ok(()),
        }
    }
}

/// Returns whether the processes have received something that their checkpoint lacks. Its sender has seen a success.
fn is_disturbed(tree: &FrozenTree, saved: &Description) -> bool {
    tree.has_new_signal() || !matches!(channels::find_new_input(tree, saved), Ok(None))
}

const PATIENCE_INTERVAL: Duration = Duration::from_millis(200);

const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The checks for input take at most this part of a core.
const CHECK_COST_DIVISOR: u32 = 1000;

const IDLE_INTERVAL: Duration = Duration::from_secs(3600);

/// How long a client waits for the helper's last report. A process in an uninterruptible sleep can delay that.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
