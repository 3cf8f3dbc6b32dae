//! Frees the memory of a frozen tree that a file holds, and writes it back.
//!
//! The mappings stay as they are, and only lose their pages. The helper never reaps a process that is killed meanwhile, so
//! its PID cannot come to name another one.

use std::collections::{BTreeSet, HashMap};
use std::fs::File;
use std::io;
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::FileExt;

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::{kcmp, ptrace, signal};
use machine::units::{format_mib, to_usize};
use migration::leave::capture::abort_rseq_section;
use migration::leave::deputize::parts_without;
use migration::leave::freeze::FrozenProcess;
use migration::leave::obstacles;
use migration::leave::robust_lists::RobustListHead;
use migration::process::call_site::RecoveryArea;
use migration::process::memory::open_memory;
use migration::process::tracee::{TraceError, Waiter};
use migration::travel::image::Layout;
use migration::travel::pages::PAGE;
use rustix::fs::{Advice, FallocateFlags, fadvise, fallocate};

use super::memory::{is_releasable, releasable_pages};
use super::timers::PausedTimers;
use super::tree::FrozenTree;
use super::{SaveError, process};
use crate::content::{self, BLOCK_BYTES, ContentIndex, Store, Stores};
use crate::description::{Area, AreaOwner};
use crate::file::{CONTENT_OFFSET, FormatError};

/// The memory of a tree that is, or will be, in the content of a file.
#[derive(Debug, Default)]
pub(super) struct Content {
    pub(super) areas: Vec<Area>,
    pub(super) stores: Stores,
    pub(super) digests: Vec<u64>,
    /// The layout of each frozen member, by its index.
    pub(super) layouts: Vec<(usize, Layout)>,
    /// The files behind the anonymous shared mappings.
    pub(super) anonymous_files: Vec<usize>,
}

impl Content {
    /// Selects the private memory of a tree that cannot be saved. The obstacles are those of a migration, because they
    /// include all that lets the kernel or a device use the pages of a frozen process.
    pub(super) fn of_private_memory(tree: &mut FrozenTree, waiter: &Waiter) -> Result<Content, SaveError> {
        let mut content = Content::default();
        for (index, member) in tree.members.iter().enumerate() {
            let Some(frozen) = tree.frozen.get(&member.pid) else { continue };
            let checked = check_releasable(frozen, tree);
            let Some(frozen) = tree.frozen.get_mut(&member.pid) else { continue };
            let (layout, ranges) = checked
                .and_then(|()| process::check_no_dispatch(frozen, waiter))
                .and_then(|()| releasable_pages(member.pid))
                .map_err(|error| error.in_process(member.pid))?;
            let owner = AreaOwner::Process(index);
            content.areas.push(Area { owner, ranges });
            content.stores.insert(owner, Store::Process(member.pid, open_memory(member.pid)?));
            content.layouts.push((index, layout));
        }
        Ok(content)
    }

    pub(super) fn bytes(&self) -> u64 {
        self.areas.iter().map(Area::bytes).sum()
    }
}

fn check_releasable(frozen: &FrozenProcess, tree: &FrozenTree) -> Result<(), SaveError> {
    let pid = frozen.pid;
    let mut reasons: Vec<String> =
        obstacles::find_for_checkpoint(pid)?.into_iter().map(String::from).collect();
    if procfs::status_value(&pid.to_string(), "VmPin")? != "0 kB" {
        reasons.push("a device uses its memory".into());
    }
    if tree.frozen.keys().any(|other| *other > pid && kcmp::have_same_memory(pid, *other)) {
        reasons.push("it shares its address space (clone)".into());
    }
    if !reasons.is_empty() {
        return Err(SaveError::Obstacles(reasons));
    }
    Ok(RecoveryArea::find_unused(frozen).map(drop)?)
}

/// The memory and the timers that a tree needs back before it may run.
#[derive(Debug, Default)]
pub(super) struct Released {
    content: Content,
    /// The sorted ranges that have lost their pages.
    ranges: HashMap<AreaOwner, Vec<Range<u64>>>,
    timers: HashMap<LocalPid, PausedTimers>,
}

impl Released {
    /// Frees what `content` holds. The tree must die with this process from here on, also after an error.
    pub(super) fn release(
        tree: &mut FrozenTree,
        content: Content,
        waiter: &Waiter,
    ) -> Result<Released, SaveError> {
        let (mut released, mut needs_shared_memory) = (Released::default(), false);
        for (index, layout) in &content.layouts {
            let pid = tree.members[*index].pid;
            let Some(frozen) = tree.frozen.get_mut(&pid) else { continue };
            let mut release = || {
                let needed = prepare_threads(frozen)?;
                let is_shared = |page: &u64| layout.vma_at(*page).is_some_and(|vma| !is_releasable(vma));
                needs_shared_memory |= needed.iter().any(is_shared);
                release_process(frozen, layout, &needed, waiter)
            };
            let Some((ranges, timers)) = unless_killed(pid, release())? else { continue };
            released.ranges.insert(AreaOwner::Process(*index), ranges);
            released.timers.insert(pid, timers);
        }
        released.content = content;
        // If a process is killed, the kernel must find its robust locks, and their new state must stay.
        let files = if needs_shared_memory { Vec::new() } else { released.content.anonymous_files.clone() };
        for owner in files.into_iter().map(AreaOwner::File) {
            // After an error the memory stays.
            let _ = released.release_file(owner);
        }
        Ok(released)
    }

    fn release_file(&mut self, owner: AreaOwner) -> io::Result<()> {
        let Store::File(saved) = self.content.stores.get(owner)? else { return Ok(()) };
        let file = File::options().write(true).open(procfs::fd_path(saved))?;
        let size = file.metadata()?.len();
        fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, 0, size)?;
        self.content.stores.insert(owner, Store::File(file));
        self.ranges.insert(owner, std::iter::once(0..size).collect());
        Ok(())
    }

    /// Writes the pages back from `file`. It can be repeated after an error.
    pub(super) fn refill(&self, file: &File) -> Result<(), SaveError> {
        let Content { areas, stores, digests, .. } = &self.content;
        let is_released = |area: &&Area| self.ranges.contains_key(&area.owner);
        let needed: u64 = areas.iter().filter(is_released).map(Area::bytes).sum();
        let available = procfs::available_memory_bytes()?;
        if needed > available {
            let (needed, available) = (format_mib(needed), format_mib(available));
            return Err(SaveError::Refused(format!(
                "it needs {needed} of memory, and {available} are available"
            )));
        }
        let index = ContentIndex::new(areas);
        let copy = |offset: u64, block: &mut [u8]| {
            file.read_exact_at(block, CONTENT_OFFSET + offset)?;
            // Otherwise the page cache would take as much fresh memory as the processes.
            if let Some(start) = offset.checked_sub(CACHED_BYTES.get()).filter(|_| offset % CACHED_BYTES == 0)
            {
                let _ = fadvise(file, start, Some(CACHED_BYTES), Advice::DontNeed);
            }
            if content::digest(offset, block) != digests[to_usize(offset / BLOCK_BYTES)] {
                return Err(io::Error::other(FormatError::DamagedBlock(CONTENT_OFFSET + offset)));
            }
            index.for_each_part(offset, block, |owner, start, part| {
                let ranges = self.ranges.get(&owner).map_or(&[][..], Vec::as_slice);
                write_within(stores.get(owner)?, ranges, start, part)
            })
        };
        Ok(content::for_each_block(self.content.bytes(), copy, |_| Ok(()))?)
    }

    /// Returns the content of a refilled tree, so that it can be released again.
    pub(super) fn into_content(self) -> Content {
        self.content
    }

    /// Lets the timers and timeouts of a refilled tree run again.
    pub(super) fn resume_time(&self, tree: &mut FrozenTree, waiter: &Waiter) -> Result<(), SaveError> {
        for (pid, frozen) in &mut tree.frozen {
            unless_killed(*pid, resume_time_of(frozen, self.timers.get(pid), waiter))?;
        }
        Ok(())
    }
}

/// Pauses the timers of a process, and discards its pages except the `needed` ones. Returns the ranges that have lost them.
fn release_process(
    frozen: &mut FrozenProcess,
    layout: &Layout,
    needed: &BTreeSet<u64>,
    waiter: &Waiter,
) -> Result<(Vec<Range<u64>>, PausedTimers), SaveError> {
    let (pid, memory) = (frozen.pid, open_memory(frozen.pid)?);
    let area = RecoveryArea::find_unused(frozen)?;
    let stack = frozen.threads.first().ok_or(TraceError::Died(pid))?.task.registers()?.rsp;
    let timers = frozen
        .inject_in_leader(&area, waiter, |remote| Ok(PausedTimers::pause(pid, remote, &memory, stack)))??;
    let ranges = frozen.inject_in_leader(&area, waiter, |remote| {
        let mut ranges = Vec::new();
        for vma in layout.vmas.iter().filter(|vma| is_releasable(vma)) {
            let advice = if vma.advice.locked { libc::MADV_DONTNEED_LOCKED } else { libc::MADV_DONTNEED };
            for part in parts_without(vma.start..vma.end, needed) {
                // Pages that stay after an error are only written again.
                let _ = remote.call(
                    libc::SYS_madvise,
                    [part.start, part.end - part.start, advice.unsigned_abs().into()],
                )?;
                ranges.push(part);
            }
        }
        Ok(ranges)
    })?;
    area.erase()?;
    Ok((ranges, timers))
}

/// Aborts the restartable sequences, which the kernel would forget in an injected call. Returns the pages that the kernel
/// uses while the process is frozen, or when it is killed.
fn prepare_threads(frozen: &FrozenProcess) -> Result<BTreeSet<u64>, SaveError> {
    let memory = &open_memory(frozen.pid)?;
    let field = |number| procfs::stat_field(frozen.pid, number);
    let pages_of = |bytes: Range<u64>| (bytes.start & !(PAGE - 1)..bytes.end).step_by(to_usize(PAGE));
    let start = field(ARGUMENTS_START_FIELD)?;
    let end = field(ENVIRONMENT_END_FIELD)?.min(start.saturating_add(KEPT_ARGUMENT_BYTES_MAX));
    let mut pages: BTreeSet<u64> = pages_of(start..end).collect();
    for task in frozen.threads.iter().map(|thread| &thread.task) {
        let (rseq, mut registers) = (ptrace::rseq_area(task.tid()).unwrap_or_default(), task.registers()?);
        abort_rseq_section(&mut registers, rseq, memory);
        task.set_registers(&registers)?;
        pages.extend(pages_of(rseq.pointer..rseq.pointer + u64::from(rseq.size)));
        let (head, _) = ptrace::robust_list(task.tid()).unwrap_or_default();
        pages.extend(
            RobustListHead::read(memory, head, head).iter().flat_map(|head| head.pages_read_at_exit(memory)),
        );
    }
    Ok(pages)
}

/// `timers` is given for a process that accepts injected calls.
fn resume_time_of(
    frozen: &mut FrozenProcess,
    timers: Option<&PausedTimers>,
    waiter: &Waiter,
) -> Result<(), SaveError> {
    let Some(timers) = timers else { return Ok(frozen.restart_timeouts(None, waiter)?) };
    let (memory, area) = (open_memory(frozen.pid)?, RecoveryArea::find_unused(frozen)?);
    if !timers.is_empty() {
        frozen.inject_in_leader(&area, waiter, |remote| Ok(timers.resume(remote, &memory)))??;
    }
    frozen.restart_timeouts(Some(&area), waiter)?;
    Ok(area.erase()?)
}

/// Writes those of the bytes for address `start` that lie in `ranges`.
fn write_within(store: &Store, ranges: &[Range<u64>], start: u64, bytes: &[u8]) -> io::Result<()> {
    let end = start + bytes.len() as u64;
    let first = ranges.partition_point(|range| range.end <= start);
    for range in ranges[first..].iter().take_while(|range| range.start < end) {
        let (from, to) = (range.start.max(start), range.end.min(end));
        let written = store.write(from, &bytes[to_usize(from - start)..to_usize(to - start)]);
        match store {
            Store::Process(pid, _) => unless_killed(*pid, written).map(drop)?,
            Store::File(_) | Store::Mapping(..) | Store::Ignored => written?,
        }
    }
    Ok(())
}

/// Drops the error of work on a process that has got SIGKILL. Its parent learns of that when the tree continues.
fn unless_killed<T, E>(pid: LocalPid, result: Result<T, E>) -> Result<Option<T>, E> {
    let is_killed = || {
        let pending = procfs::signals(pid).map_or(u64::MAX, |signals| signals.pending());
        signal::in_set(pending, libc::SIGKILL)
            || procfs::process(pid).is_none_or(|process| process.has_no_memory || process.zombie)
    };
    match result {
        Err(_) if is_killed() => Ok(None),
        result => result.map(Some),
    }
}

/// How much of the file a refill leaves in the page cache behind it.
const CACHED_BYTES: NonZeroU64 = NonZeroU64::new(16 * BLOCK_BYTES).unwrap();

/// Fields of `/proc/PID/stat`; see proc_pid_stat(5).
const ARGUMENTS_START_FIELD: usize = 48;
const ENVIRONMENT_END_FIELD: usize = 51;

/// How much of its command line and environment a process keeps, for `ps`.
const KEPT_ARGUMENT_BYTES_MAX: u64 = 128 << 10;
