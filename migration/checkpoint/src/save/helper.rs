//! The process that saves a tree.
//!
//! Its effective IDs are the user's, so it reads and writes files only as the user could. It keeps the capabilities to
//! trace and to open mapped files. Its real user stays root, so that the user cannot stop it while it holds a process.

use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use machine::exit::error_chain;
use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::{confine, namespaces, pagemap};
use machine::units::{format_mib, to_usize};
use machine::user_files::Credentials;
use migration::back::timeouts::{TimedCall, enforce_deadlines};
use migration::process::tracee::Waiter;
use nix::sys::signal::{SigSet, Signal};
use rustix::thread::CapabilitySet;

use super::inspect::{Inspection, inspect};
use super::tree::{self, FrozenTree};
use super::{Order, Proceed, Report, SaveError, Summary};
use crate::content::{self, BLOCK_BYTES, ContentIndex};
use crate::file::{self, CONTENT_OFFSET};
use crate::link::Link;
use crate::temporary::Candidates;

/// Where the processes of a tree are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Whereabouts {
    /// All are at home, and stay there while the helper runs.
    Home,
    /// Some were away or migrating, so the request must be repeated.
    Coming,
}

/// Asks the agent to bring processes home and to keep them there. An error is the reason why it cannot.
pub type BringHome<'a> = &'a mut dyn FnMut(&[LocalPid]) -> Result<Whereabouts, String>;

/// Receives an order on `link` and carries it out for `user`. For root, it acts as the owner of the program.
///
/// # Errors
/// Fails if the client has gone. Other errors are sent to the client.
pub fn serve(link: &Link, user: &Credentials, bring_home: BringHome<'_>) -> io::Result<()> {
    let (order, file) = link.receive_with_fd::<Order>()?;
    let file = File::from(file.ok_or(io::ErrorKind::InvalidInput)?);
    let mut late_calls = Vec::new();
    let report = match carry_out(link, &order, &file, user, bring_home, &mut late_calls) {
        Ok(()) => Report::Done,
        Err(SaveError::Obstacles(why)) => Report::Failed { is_refusal: true, why: first_reasons(why) },
        Err(error) => {
            let is_refusal =
                matches!(error, SaveError::Refused(_) | SaveError::Freeze(_) | SaveError::Capture(_));
            Report::Failed { is_refusal, why: vec![error_chain(&error)] }
        }
    };
    let sent = link.send(&report, None);
    drop(file);
    // A child does this, because the agent keeps the tree at home for as long as this process runs.
    if !late_calls.is_empty() {
        let _ = namespaces::fork_child(|| i32::from(enforce_deadlines(&late_calls).is_err()));
    }
    sent
}

/// Sends the client the reason why its order is not even read.
///
/// # Errors
/// Fails if the client has gone.
pub fn refuse(link: &Link, error: &dyn std::error::Error) -> io::Result<()> {
    // Closing a socket with an unread message would reset the connection.
    link.receive::<Order>()?;
    link.send(&Report::Failed { is_refusal: true, why: vec![error_chain(error)] }, None)
}

fn first_reasons(mut reasons: Vec<String>) -> Vec<String> {
    let more = reasons.len().saturating_sub(REASONS_MAX);
    reasons.truncate(REASONS_MAX);
    reasons.extend((more > 0).then(|| format!("and {more} more")));
    reasons
}

fn carry_out(
    link: &Link,
    order: &Order,
    file: &File,
    caller: &Credentials,
    bring_home: BringHome<'_>,
    late_calls: &mut Vec<TimedCall>,
) -> Result<(), SaveError> {
    let user = match order.job {
        None if caller.uid == 0 => Credentials::of_process(order.program)?,
        Some(_) if order.job.as_ref().is_some_and(|job| Some(job.parent) != parent_pid()) => {
            return Err(SaveError::Refused("only its parent can save a job".into()));
        }
        _ => caller.clone(),
    };
    act_as(&user)?;
    let waiter = Waiter::new()?;
    let (mut frozen, mut inspection) = freeze_when_possible(link, order, &user, bring_home, &waiter)?;
    let written = write(link, file, &mut inspection, order.stops);
    let Inspection { description, outputs, .. } = inspection;
    if written.is_err() || !order.stops {
        *late_calls = frozen.thaw();
    }
    let summary = Summary { processes: description.processes.len(), bytes: written? };
    // The files that the tree has written and closed are unknown, and must be no older than the checkpoint.
    rustix::fs::sync();
    outputs.iter().try_for_each(File::sync_all).map_err(SaveError::Write)?;
    file.sync_all().map_err(SaveError::Write)?;
    link.send(&Report::Saved(summary), None)?;
    link.receive::<Proceed>()?;
    frozen.kill(&waiter)
}

fn parent_pid() -> Option<LocalPid> {
    procfs::parent_and_start(LocalPid::own()).map(|(parent, _)| parent)
}

fn act_as(user: &Credentials) -> Result<(), SaveError> {
    // These read this process's own memory through `/proc`, which only root can.
    let _ = migration::vdso::Image::local();
    pagemap::probe_kernel();
    // A limit on the size of files then only fails the write.
    SigSet::from(Signal::SIGXFSZ).thread_block().map_err(io::Error::from)?;
    confine::set_soft_limit((rustix::process::Resource::Nofile, u64::MAX))?;
    if user.uid != 0 {
        let kept = CapabilitySet::SYS_PTRACE | confine::restore_capability()?;
        confine::act_as_user(user.uid, user.gid, &user.groups, kept)?;
    }
    Ok(())
}

/// Freezes the tree at an instant at which it can be saved. Many obstacles last only for a moment.
fn freeze_when_possible(
    link: &Link,
    order: &Order,
    user: &Credentials,
    bring_home: BringHome<'_>,
    waiter: &Waiter,
) -> Result<(FrozenTree, Inspection), SaveError> {
    let (started_at, mut pause) = (Instant::now(), RETRY_PAUSE_MIN);
    let mut deadline = started_at + OBSTACLE_TIMEOUT;
    loop {
        let tried = match bring_home(&tree::list_own(order, user)?) {
            Ok(Whereabouts::Home) => FrozenTree::freeze(order, user, waiter).and_then(|mut frozen| {
                let inspection = inspect(&mut frozen, order, user, waiter)?;
                Ok((frozen, inspection))
            }),
            Ok(Whereabouts::Coming) => {
                (deadline, pause) = (
                    started_at + HOMECOMING_TIMEOUT.min(started_at.elapsed() + OBSTACLE_TIMEOUT),
                    RETRY_PAUSE_MIN,
                );
                Err(SaveError::obstacle("its processes have not all come home in time"))
            }
            Err(reason) => Err(SaveError::obstacle(reason)),
        };
        match tried {
            Err(SaveError::Obstacles(_)) if Instant::now() < deadline => {}
            result => return result,
        }
        if link.is_readable_within(pause) {
            return Err(io::Error::from(io::ErrorKind::Interrupted).into());
        }
        pause = (pause * 2).min(RETRY_PAUSE_MAX);
    }
}

/// Writes the whole file, and returns its size.
fn write(link: &Link, file: &File, inspection: &mut Inspection, stops: bool) -> Result<u64, SaveError> {
    let Inspection { description, stores, .. } = inspection;
    let (content_bytes, needed, present) =
        (description.content_bytes(), description.memory_bytes(), procfs::memory_bytes());
    if stops && needed > present {
        let (needed, present) = (format_mib(needed), format_mib(present));
        return Err(SaveError::Refused(format!(
            "a restore would need {needed} of memory, and this node has {present}"
        )));
    }
    let reserve = |bytes| link.send(&Report::Reserve(bytes), None).and_then(|()| link.receive::<Proceed>());
    reserve(CONTENT_OFFSET + content_bytes)?;
    // A link in a temporary directory must not lead where only the capabilities would.
    let temporary = confine::without_capabilities(|| Candidates::list(description.origin.uid))?;
    let (index, mut reported_at) = (ContentIndex::new(&description.areas), Instant::now());
    let digests: Vec<AtomicU64> =
        (0..content::block_count(content_bytes)).map(|_| AtomicU64::new(0)).collect();
    let copy = |offset, block: &mut [u8]| {
        index.for_each_part(offset, block, |owner, start, part| stores.get(owner)?.read(start, part))?;
        digests[to_usize(offset / BLOCK_BYTES)].store(content::digest(offset, block), Ordering::Relaxed);
        temporary.search(block);
        file.write_all_at(block, CONTENT_OFFSET + offset).map_err(SaveError::Write)?;
        // This starts the writeback, which would otherwise only begin with the sync.
        let length = (block.len() as u64).try_into().ok();
        let _ = rustix::fs::fadvise(file, CONTENT_OFFSET + offset, length, rustix::fs::Advice::DontNeed);
        Ok::<(), SaveError>(())
    };
    content::for_each_block(content_bytes, copy, |progress| {
        if reported_at.elapsed() > PROGRESS_INTERVAL {
            reported_at = Instant::now();
            link.send(&Report::Progress(progress), None)?;
        }
        Ok(())
    })?;
    description.digests = digests.into_iter().map(AtomicU64::into_inner).collect();
    let directories =
        description.processes.iter().filter_map(|process| Some(&process.running()?.settings.directory));
    let needed_files = description.files.iter().filter(|file| file.is_needed()).map(|file| &file.path);
    for path in needed_files.chain(directories).chain(description.pipes.iter().flat_map(|pipe| &pipe.path)) {
        temporary.search(path.as_path().as_os_str().as_bytes());
    }
    description.temporary = confine::without_capabilities(|| temporary.save())?;
    let too_large = || SaveError::Refused("its memory consists of too many separate ranges".into());
    let encoded = file::encode(description).ok_or_else(too_large)?;
    let bytes = CONTENT_OFFSET + content_bytes + encoded.len() as u64;
    reserve(bytes)?;
    file::finish(file, content_bytes, &encoded).map_err(SaveError::Write)?;
    Ok(bytes)
}

/// How long an obstacle may last before the checkpoint is refused.
const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(2);

const HOMECOMING_TIMEOUT: Duration = Duration::from_secs(1800);
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(5);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(200);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);
const REASONS_MAX: usize = 8;
