//! The process that saves a tree.
//!
//! Its effective IDs are the user's, so it reads and writes files only as the user could. It keeps the capabilities to
//! trace and to open mapped files. Its real user stays root, so that the user cannot stop it while it holds a process.
//! It keeps its own mounts, so that `/proc` is the kernel's, and looks up the tree's paths below the caller's root directory.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use machine::exit::error_chain;
use machine::pid::LocalPid;
use machine::procfs;
use machine::runs::TemporaryUse;
use machine::sys::{confine, namespaces, pagemap};
use machine::units::{format_mib, to_usize};
use machine::user_files::Credentials;
use migration::back::timeouts::{TimedCall, enforce_deadlines};
use migration::process::tracee::Waiter;
use nix::sys::signal::{SigSet, Signal};
use rustix::thread::CapabilitySet;

use super::inspect::{Inspection, inspect};
use super::kept::{Keeper, SavedTree};
use super::release::Content;
use super::tcp::KilledConnections;
use super::temporary::{Candidates, later, update};
use super::tree::{self, FrozenTree};
use super::{Order, Proceed, Report, SaveError, Saves, Summary, channels, code, disks};
use crate::TEMPORARY_DIRECTORIES;
use crate::caller::Mounts;
use crate::content::{self, BLOCK_BYTES, ContentIndex, Stores};
use crate::description::{Area, CopyPlace, Description, Object, SavedFile};
use crate::file::{self, CONTENT_OFFSET, CheckpointFile};
use crate::link::Link;
use crate::restore::{create_temporary_files, keep_from_cleaners, may_be_cleaned};

pub use super::temporary::writers::Writers;

/// Where the processes of a tree are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Whereabouts {
    /// All are at home, and stay there while the helper runs.
    Home,
    /// Some were away or migrating, so the request must be repeated.
    Coming,
}

/// The helper's requests to the agent.
pub trait Agent {
    /// Brings processes home and keeps them there.
    ///
    /// # Errors
    /// Returns the reason why it cannot.
    fn bring_home(&self, pids: &[LocalPid]) -> Result<Whereabouts, String>;

    /// Returns the record of a frozen tree's temporary files. It is empty if the agent does not reply.
    fn temporary_use(&self, program: LocalPid, started_unix_ms: u64) -> TemporaryUse;
}

/// Receives an order on `link` and carries it out for `user`. For root, it acts as the owner of the program.
/// Only the parent of a job, for which `is_job` is set, may name a job.
///
/// # Errors
/// Fails if the client has gone. Other errors are sent to the client.
pub fn serve(
    link: &Link,
    user: &Credentials,
    mounts: &Mounts,
    is_job: bool,
    agent: &dyn Agent,
) -> io::Result<()> {
    let (order, file) = link.receive_with_fd::<Order>()?;
    let file = File::from(file.filter(|_| order.job.is_some() == is_job).ok_or(io::ErrorKind::InvalidInput)?);
    let mut late_calls = Vec::new();
    let report = match carry_out(link, &order, &file, user, mounts, agent, &mut late_calls) {
        Ok(None) => Report::Done,
        Ok(Some((keeper, content))) => {
            // If the client has gone, the keeper finds that out too, and kills the tree.
            let _ = link.send(&Report::Done, None);
            return keeper.serve(link, file, content, &|link, tree, waiter| {
                let saved = save_again(link, tree, user, mounts, agent, waiter);
                let (report, saved) = match saved {
                    Ok(saved) => (Report::Done, Some(saved)),
                    Err(error) => (failure_report(error), None),
                };
                let _ = link.send(&report, None);
                saved
            });
        }
        Err(error) => failure_report(error),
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

/// Becomes `user`, and fills `output` with an [update](CheckpointFile::apply_update) of their checkpoint. It holds the last boot's, if
/// any, and is left empty if nothing has changed since. Returns who can change the files.
///
/// # Errors
/// Fails if the checkpoint is damaged, or the update cannot be made.
pub fn write_update(
    checkpoint: File,
    output: &File,
    existed: Option<&File>,
    user: &Credentials,
    search_deadline: Instant,
) -> io::Result<Writers> {
    let CheckpointFile { description: mut tree, mut hidden, .. } =
        read_as_user(checkpoint, output, existed, user)?;
    output.set_len(0)?;
    hidden.return_visible_items(&mut tree);
    let (mut entries, has_older_files) = update::read_again(&tree)?;
    entries.extend(later::list(&tree, &entries, &TEMPORARY_DIRECTORIES.map(Path::new), search_deadline));
    let mut writers = Writers::of(&entries);
    writers.have_unsaved_changes = has_older_files || !hidden.entries.is_empty();
    hidden.add_to(&mut entries);
    if !update::are_same(&entries, &tree.temporary) {
        file::finish(output, 0, &file::encode(&entries).ok_or(io::ErrorKind::FileTooLarge)?)?;
    }
    Ok(writers)
}

/// Becomes `user`, creates the temporary files of their suspended job that a reboot has deleted, and keeps cleaners from deleting
/// them. `update` is the last boot's update, or empty. It keeps the [list](CheckpointFile::read_existed_list) `existed`.
/// Returns whether a mount keeps an entry from being created, so that other programs may use its name meanwhile.
///
/// # Errors
/// Fails if the checkpoint is damaged, or an entry or the list cannot be written.
pub fn keep_temporary_files(
    checkpoint: File,
    update: &File,
    existed: Option<&File>,
    user: &Credentials,
) -> io::Result<bool> {
    let checkpoint = read_as_user(checkpoint, update, existed, user)?;
    let tree = &checkpoint.description;
    if may_be_cleaned(&tree.origin) {
        keep_from_cleaners(tree);
    }
    let created = create_temporary_files(&checkpoint, existed);
    let is_late = checkpoint.hidden.entries.iter().any(|entry| !tree.existed_temporary.contains(&entry.path));
    // The resumption reports any other obstacle.
    if is_late && !tree.origin.is_this_boot() { Ok(true) } else { created.map(|()| false) }
}

fn read_as_user(
    checkpoint: File,
    update: &File,
    existed: Option<&File>,
    user: &Credentials,
) -> io::Result<CheckpointFile> {
    if user.uid != 0 {
        confine::act_as_user(user.uid, user.gid, &user.groups, CapabilitySet::empty())?;
    }
    let mut checkpoint = CheckpointFile::open(checkpoint).map_err(io::Error::other)?;
    if update.metadata()?.len() > 0 {
        checkpoint.apply_update(update).map_err(io::Error::other)?;
    }
    existed.into_iter().for_each(|list| checkpoint.read_existed_list(list));
    checkpoint.set_hidden_files_aside();
    Ok(checkpoint)
}

fn failure_report(error: SaveError) -> Report {
    let is_refusal = matches!(error, SaveError::Refused(_) | SaveError::Freeze(_) | SaveError::Capture(_));
    match error {
        SaveError::Obstacles(why) => Report::Failed { is_refusal: true, why: first_reasons(why) },
        SaveError::Away(why) => Report::Away(why),
        error => Report::Failed { is_refusal, why: vec![error_chain(&error)] },
    }
}

fn first_reasons(mut reasons: Vec<String>) -> Vec<String> {
    let more = reasons.len().saturating_sub(REASONS_MAX);
    reasons.truncate(REASONS_MAX);
    reasons.extend((more > 0).then(|| format!("and {more} more")));
    reasons
}

/// Returns the tree if it is to be kept.
fn carry_out(
    link: &Link,
    order: &Order,
    file: &File,
    caller: &Credentials,
    mounts: &Mounts,
    agent: &dyn Agent,
    late_calls: &mut Vec<TimedCall>,
) -> Result<Option<(Keeper, Content)>, SaveError> {
    let is_for_owner = order.job.is_none() && caller.uid == 0;
    let user = if is_for_owner { Credentials::of_process(order.program)? } else { caller.clone() };
    if order.expected.is_some_and(|expected| expected.uid != user.uid) {
        return Err(SaveError::Refused("it runs as another user".into()));
    }
    act_as(&user, order.saves())?;
    let (waiter, mut tree) = (Waiter::new()?, FrozenTree::default());
    let mut thaw = |tree: &mut FrozenTree| {
        let new: Vec<TimedCall> = tree.thaw().into_iter().filter(|call| !late_calls.contains(call)).collect();
        late_calls.extend(new);
    };
    let mut try_freeze = |tree: &mut FrozenTree| {
        let selected = tree.freeze(order, &user, &waiter).and_then(|()| match order.saves() {
            Saves::Everything => {
                Ok(Selection::Checkpoint(Box::new(inspect(tree, order, &user, mounts, &waiter)?)))
            }
            Saves::Memory => Content::of_private_memory(tree, &waiter).map(Selection::Memory),
            Saves::Nothing => Ok(Selection::Memory(Content::default())),
        });
        selected.inspect_err(|_| thaw(tree))
    };
    let (content, saved) = match when_possible(link, order, &user, agent, || try_freeze(&mut tree))? {
        Selection::Memory(mut content) => {
            write_memory(link, file, &mut content, order).inspect_err(|_| thaw(&mut tree))?;
            (content, None)
        }
        Selection::Checkpoint(mut inspection) => {
            // Once it is thawed, the program may exit.
            let mount_table = procfs::mount_table(order.program);
            let written = write(link, file, &mut inspection, order, mounts, agent);
            if !order.stops {
                thaw(&mut tree);
            }
            written
                .and_then(|bytes| Ok(disks::sync_local(&mount_table?, mounts).map(|()| bytes)?))
                .and_then(|bytes| commit(link, file, &inspection, bytes, order, &tree))
                .inspect_err(|_| thaw(&mut tree))?;
            if order.keeps().is_none() {
                let connections = KilledConnections::hold(&tree, &inspection.description);
                return tree.kill(&waiter).map(|()| connections.reset()).map(|()| None);
            }
            let (content, saved) = SavedTree::of(*inspection);
            (content, Some(saved))
        }
    };
    tree.set_dies_with_helper(true)?;
    Ok(Some((Keeper { tree, saved, waiter }, content)))
}

/// Receives another order for a kept tree that has its memory, and writes a new checkpoint.
fn save_again(
    link: &Link,
    tree: &mut FrozenTree,
    user: &Credentials,
    mounts: &Mounts,
    agent: &dyn Agent,
    waiter: &Waiter,
) -> Result<(File, Inspection), SaveError> {
    let (order, file) = link.receive_with_fd::<Order>()?;
    let file = File::from(file.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidInput))?);
    let mut inspection = inspect(tree, &order, user, mounts, waiter)?;
    let bytes = write(link, &file, &mut inspection, &order, mounts, agent)?;
    disks::sync_local(&procfs::mount_table(order.program)?, mounts)?;
    commit(link, &file, &inspection, bytes, &order, tree)?;
    Ok((file, inspection))
}

/// What is to be written of a frozen tree.
enum Selection {
    Checkpoint(Box<Inspection>),
    Memory(Content),
}

/// Syncs the file and the tree's outputs, and has the client give the file its name.
fn commit(
    link: &Link,
    file: &File,
    Inspection { description, outputs, code_directory, .. }: &Inspection,
    bytes: u64,
    order: &Order,
    tree: &FrozenTree,
) -> Result<(), SaveError> {
    outputs.iter().chain([file]).try_for_each(File::sync_all).map_err(SaveError::Write)?;
    if order.stops && order.keeps().is_none() {
        check_undisturbed(tree, description)?;
    }
    let is_replaced =
        |number| description.open_files.iter().any(|open| open.object == Object::Stream(number));
    let summary = Summary {
        processes: description.processes.len(),
        bytes,
        replaced_streams: [0, 1, 2].map(is_replaced),
        needs_input: description.needs_input,
        lacks_temporary_files: description.unsaved_temporary_files().next().is_some(),
        has_code: description.files.iter().any(SavedFile::has_copy_of_code),
    };
    ask(link, &Report::Saved(summary))?;
    code_directory.iter().for_each(|own| code::release_earlier_copies(own, description));
    Ok(())
}

/// Checks that killing the tree loses nothing that it has received since it was frozen.
fn check_undisturbed(tree: &FrozenTree, description: &Description) -> Result<(), SaveError> {
    if tree.has_new_signal() {
        return Err(SaveError::Refused("it has received a signal while it was being saved".into()));
    }
    if let Some(name) = channels::find_new_input(tree, description)? {
        return Err(SaveError::Refused(format!("another program has used {name} while it was being saved")));
    }
    Ok(())
}

/// Sends a report, and waits for the client's permission to go on.
fn ask(link: &Link, report: &Report) -> Result<(), SaveError> {
    link.send(report, None)?;
    Ok(link.receive::<Proceed>().map(drop)?)
}

fn act_as(user: &Credentials, saves: Saves) -> Result<(), SaveError> {
    let scope = procfs::read_text("/proc/sys/kernel/yama/ptrace_scope").unwrap_or_default();
    if saves == Saves::Everything && user.uid != 0 && scope.trim().parse().is_ok_and(|scope: u8| scope > 1) {
        let why =
            "its user may not trace processes, as a restore must; see the sysctl kernel.yama.ptrace_scope";
        return Err(SaveError::Refused(why.into()));
    }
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

/// Brings the tree home, and calls `freeze` until it finds an instant without obstacles. Many last only for a moment.
fn when_possible<T>(
    link: &Link,
    order: &Order,
    user: &Credentials,
    agent: &dyn Agent,
    mut freeze: impl FnMut() -> Result<T, SaveError>,
) -> Result<T, SaveError> {
    let timeout = if order.saves() == Saves::Everything { OBSTACLE_TIMEOUT } else { FALLBACK_TIMEOUT };
    let (started_at, mut pause) = (Instant::now(), RETRY_PAUSE_MIN);
    let mut deadline = started_at + timeout;
    loop {
        let (pids, asked_at) = (tree::list_own(order, user)?, Instant::now());
        let tried = match agent.bring_home(&pids) {
            Ok(Whereabouts::Home) => {
                // A busy agent must not use up the time for further tries.
                deadline += asked_at.elapsed();
                freeze()
            }
            Ok(Whereabouts::Coming) => {
                (deadline, pause) =
                    (started_at + HOMECOMING_TIMEOUT.min(started_at.elapsed() + timeout), RETRY_PAUSE_MIN);
                Err(SaveError::Away("its processes have not all come home in time".into()))
            }
            Err(reason) => Err(SaveError::Away(reason)),
        };
        match tried {
            Err(SaveError::Obstacles(_) | SaveError::Away(_)) if Instant::now() < deadline => {}
            result => return result,
        }
        if link.is_readable_within(pause) {
            return Err(io::Error::from(io::ErrorKind::Interrupted).into());
        }
        pause = (pause * 2).min(RETRY_PAUSE_MAX);
    }
}

/// Writes the whole file, and returns its size.
fn write(
    link: &Link,
    file: &File,
    inspection: &mut Inspection,
    order: &Order,
    mounts: &Mounts,
    agent: &dyn Agent,
) -> Result<u64, SaveError> {
    let Inspection { description, stores, history, code, code_directory, .. } = inspection;
    let content_bytes = description.content_bytes();
    check_memory(description.memory_bytes(), order)?;
    ask(link, &Report::Reserve(CONTENT_OFFSET + content_bytes))?;
    let temporary = Candidates::list(&mounts.root);
    description.digests =
        write_content(link, file, &description.areas, stores, |block| temporary.search(block))?;
    if order.copies.code == Some(CopyPlace::CodeStore) {
        *code_directory = code::store(link, std::mem::take(code), description)?;
    }
    let recorded = agent.temporary_use(order.program, description.origin.started_unix_ms);
    temporary.describe(description, &recorded, *history);
    let precedes_reboot = order.job.as_ref().is_some_and(|job| job.precedes_reboot);
    if let Some(obstacle) = description.obstacle_to_reboot().filter(|_| precedes_reboot) {
        return Err(SaveError::Refused(obstacle));
    }
    let too_large = || {
        SaveError::Refused("it has too many separate ranges of memory, or too many pending signals".into())
    };
    let encoded = file::encode(description).ok_or_else(too_large)?;
    let bytes = CONTENT_OFFSET + content_bytes + encoded.len() as u64;
    ask(link, &Report::Reserve(bytes))?;
    file::finish(file, content_bytes, &encoded).map_err(SaveError::Write)?;
    Ok(bytes)
}

/// Writes a file that has only content, and has the client accept it.
fn write_memory(link: &Link, file: &File, content: &mut Content, order: &Order) -> Result<(), SaveError> {
    let bytes = content.bytes();
    if bytes > 0 {
        check_memory(bytes, order)?;
        ask(link, &Report::Reserve(CONTENT_OFFSET + bytes))?;
        content.digests = write_content(link, file, &content.areas, &content.stores, |_| {})?;
        // A write error must show while the pages still exist.
        file.sync_data().map_err(SaveError::Write)?;
    }
    ask(link, &Report::Saved(Summary { bytes, ..Summary::default() }))
}

/// Checks that the tree fits once each process has its own copy of the pages that it shares since a fork.
fn check_memory(needed: u64, order: &Order) -> Result<(), SaveError> {
    let limit = order.job.as_ref().and_then(|job| job.memory_limit_bytes);
    for (bytes, what) in [(limit, "its limit is"), (order.stops.then(procfs::memory_bytes), "this node has")]
    {
        if let Some(bytes) = bytes.filter(|bytes| needed > *bytes) {
            let (needed, bytes) = (format_mib(needed), format_mib(bytes));
            return Err(SaveError::Refused(format!(
                "a restore would need {needed} of memory, and {what} {bytes}"
            )));
        }
    }
    Ok(())
}

/// Copies the areas into the file, and shows each block to `search`. Returns the digests.
fn write_content(
    link: &Link,
    file: &File,
    areas: &[Area],
    stores: &Stores,
    search: impl Fn(&[u8]) + Sync,
) -> Result<Vec<u64>, SaveError> {
    let content_bytes = areas.iter().map(Area::bytes).sum();
    let (index, mut reported_at) = (ContentIndex::new(areas), Instant::now());
    let digests: Vec<AtomicU64> =
        (0..content::block_count(content_bytes)).map(|_| AtomicU64::new(0)).collect();
    let copy = |offset, block: &mut [u8]| {
        index.for_each_part(offset, block, |owner, start, part| stores.get(owner)?.read(start, part))?;
        digests[to_usize(offset / BLOCK_BYTES)].store(content::digest(offset, block), Ordering::Relaxed);
        search(block);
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
    Ok(digests.into_iter().map(AtomicU64::into_inner).collect())
}

/// How long an obstacle may last before the checkpoint is refused.
const OBSTACLE_TIMEOUT: Duration = Duration::from_secs(2);

/// The same for an order that saves less, which follows such a refusal.
const FALLBACK_TIMEOUT: Duration = Duration::from_millis(500);

const HOMECOMING_TIMEOUT: Duration = Duration::from_secs(1800);
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(5);
const RETRY_PAUSE_MAX: Duration = Duration::from_millis(200);
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);
const REASONS_MAX: usize = 8;
