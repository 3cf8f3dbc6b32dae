//! Processes that see each other's writes to memory: all of them move, or none does.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use rustix::fs::{SealFlags, fcntl_get_seals};

use super::segments;
use crate::procfs::{self, MapLine};
use crate::travel::shared;

/// Who moves together.
#[derive(Debug, Default)]
pub struct Sharers {
    /// The process that was asked for comes first.
    pub pids: Vec<u32>,
    sharing: Sharing,
    /// What of the memory others could have: it has a name, or is open somewhere.
    files: BTreeSet<u64>,
    /// Who has it open and does not move with them.
    strangers: Vec<u32>,
    /// All processes of this node at that time.
    seen: BTreeSet<u32>,
}

impl Sharers {
    /// Finds all processes that share memory with this one, or with one that does.
    ///
    /// # Errors
    /// When its mappings cannot be read: it is gone.
    pub fn of(pid: u32) -> io::Result<Sharers> {
        let mut sharers = Sharers { pids: vec![pid], ..Sharers::default() };
        sharers.search(Sharing::of(pid)?)?;
        Ok(sharers)
    }

    /// Whether any memory is shared, if only with itself.
    #[must_use]
    pub fn shares_memory(&self) -> bool {
        !self.sharing.shared.is_empty()
    }

    /// Takes in who has joined them, while all that are known stand still; whether anybody has.
    ///
    /// # Errors
    /// When the processes cannot be listed.
    pub fn have_grown(&mut self) -> io::Result<bool> {
        // They have run since the last search, and may have made memory and children.
        let mut present = Sharing::default();
        self.pids.iter().filter_map(|pid| Sharing::of(*pid).ok()).for_each(|sharing| present.join(sharing));
        self.search(present)
    }

    /// Finds who else has something of what the known ones have; whether anybody has.
    fn search(&mut self, present: Sharing) -> io::Result<bool> {
        // What nobody can open goes from parent to child alone, so who did not have it at the last search does not have it.
        let may_have_spread = !self.files.is_empty() || !present.is_within(&self.sharing);
        let (former, known) = (std::mem::take(&mut self.seen), self.pids.len());
        self.sharing = present;
        if self.shares_memory() {
            self.seen = pids()?;
        }
        let is_new = |pid: &u32| (may_have_spread || !former.contains(pid)) && !self.pids.contains(pid);
        self.take_in(self.seen.iter().copied().filter(is_new).collect());
        let has_grown = self.pids.len() > known;
        if may_have_spread || has_grown {
            self.find_files();
        }
        Ok(has_grown)
    }

    fn take_in(&mut self, others: Vec<u32>) {
        // Those that end meanwhile share nothing any more.
        let mut others: BTreeMap<u32, Sharing> =
            others.into_iter().filter_map(|other| Some((other, Sharing::of(other).ok()?))).collect();
        while let Some(next) =
            others.iter().find_map(|(pid, other)| other.meets(&self.sharing).then_some(*pid))
        {
            self.sharing.join(others.remove(&next).unwrap_or_default());
            self.pids.push(next);
        }
    }

    /// Looks which of the memory somebody can open, or has open.
    fn find_files(&mut self) {
        let Sharing { shared, is_file, .. } = &self.sharing;
        if is_file.is_empty() {
            (self.files, self.strangers) = Default::default();
            return;
        }
        let has_name = |memory: &u64| {
            let file = shared.get(memory).and_then(|memory| fs::metadata(memory).ok());
            file.is_some_and(|file| file.nlink() > 0)
        };
        self.files = is_file.iter().copied().filter(has_name).collect();
        // A warden has it open for a move.
        let others = self.seen.iter().filter(|pid| **pid != std::process::id());
        let open: Vec<u32> = others.copied().filter(|pid| has_open(*pid, is_file)).collect();
        if !open.is_empty() {
            self.files.extend(is_file);
        }
        self.strangers =
            open.into_iter().filter(|pid| !self.pids.contains(pid) && !is_ending(*pid)).collect();
    }

    /// Why the shared memory itself has to stay, if so.
    #[must_use]
    pub fn obstacles(&self) -> Vec<String> {
        let Sharing { shared, copied, .. } = &self.sharing;
        let mut found = Vec::new();
        if copied.iter().any(|memory| shared.contains_key(memory)) {
            found.push("one process has a copy of its own of memory that others share".to_owned());
        }
        for memory in self.files.iter().filter_map(|memory| shared.get(memory)) {
            // What is gone by now is seen when the processes stand still.
            let seals = File::open(memory).ok().and_then(|file| fcntl_get_seals(file).ok());
            if seals.is_some_and(|seals| seals.intersects(SealFlags::WRITE | SealFlags::FUTURE_WRITE)) {
                found.push("its shared memory is sealed (F_SEAL_WRITE)".to_owned());
            }
        }
        found.extend(self.strangers.iter().map(|stranger| {
            let name = procfs::command(*stranger).unwrap_or_default();
            format!("process {stranger} ({name}) has its shared memory open as a file")
        }));
        found
    }

    /// What the shared memory takes.
    #[must_use]
    pub fn shared_bytes(&self) -> u64 {
        let sizes = self.sharing.shared.values().filter_map(|memory| fs::metadata(memory).ok());
        sizes.map(|file| file.blocks() * BLOCK_BYTES).sum()
    }
}

/// Returns the identifiers of the shared memory that a process has mapped. Processes with one in common migrate together.
///
/// # Errors
/// If its mappings cannot be read.
pub fn memory_ids(pid: u32) -> io::Result<Vec<u64>> {
    Ok(Sharing::of(pid)?.shared.into_keys().collect())
}

/// Whether a process has ended, or has given up its memory on the way to that.
#[must_use]
pub fn is_ending(pid: u32) -> bool {
    // A process whose first thread has ended shows no memory either.
    procfs::status_value(&pid.to_string(), "VmSize").is_err()
        && procfs::threads(pid).map_or(true, |threads| threads.len() <= 1)
}

/// Whether any process but these has this memory, mapped or open.
#[must_use]
pub fn has_strangers(memory: u64, known: &[u32]) -> bool {
    let others = pids().unwrap_or_default().into_iter();
    let mut others = others.filter(|pid| !known.contains(pid) && *pid != std::process::id());
    let has_mapped =
        |pid| Sharing::of(pid).is_ok_and(|it| it.shared.contains_key(&memory) || it.copied.contains(&memory));
    others.any(|pid| has_mapped(pid) || has_open(pid, &BTreeSet::from([memory])))
}

/// The memory of one process, or of several, that others may have, too.
#[derive(Debug, Default)]
struct Sharing {
    /// By its number, where it can be opened.
    shared: BTreeMap<u64, PathBuf>,
    /// Of that, what can be open as a file.
    is_file: BTreeSet<u64>,
    /// Mapped so that writes are seen by nobody else.
    copied: BTreeSet<u64>,
}

impl Sharing {
    fn of(pid: u32) -> io::Result<Sharing> {
        let mut sharing = Sharing::default();
        for map in
            procfs::maps(pid)?.into_iter().filter(|map| map.segment().is_none() || segments::are_ours(pid))
        {
            if let Some(memory) = shared::at_home(pid, &map) {
                let place = format!("/proc/{pid}/map_files/{:x}-{:x}", map.start, map.end);
                sharing.shared.insert(memory, place.into());
                if shared::has_file(&map) {
                    sharing.is_file.insert(memory);
                }
            } else if let Some(memory) = shared::at_home(pid, &MapLine { shared: true, ..map }) {
                sharing.copied.insert(memory);
            }
        }
        Ok(sharing)
    }

    /// Whether one has memory of the other that somebody writes for both.
    fn meets(&self, other: &Sharing) -> bool {
        let sees = |one: &Sharing, other: &Sharing| {
            let mut all = one.shared.keys().chain(&one.copied);
            all.any(|memory| other.shared.contains_key(memory))
        };
        sees(self, other) || sees(other, self)
    }

    fn is_within(&self, other: &Sharing) -> bool {
        self.shared.keys().all(|memory| other.shared.contains_key(memory))
            && self.copied.is_subset(&other.copied)
    }

    fn join(&mut self, mut other: Sharing) {
        self.shared.append(&mut other.shared);
        self.is_file.append(&mut other.is_file);
        self.copied.append(&mut other.copied);
    }
}

/// Whether a process has one of these open as a file.
#[must_use]
pub fn has_open(pid: u32, memories: &BTreeSet<u64>) -> bool {
    open_in(pid).any(|number| memories.contains(&number))
}

/// The numbers of the memory that a process has open as files.
pub fn open_in(pid: u32) -> impl Iterator<Item = u64> {
    let entries = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
    let is_memory =
        |link: &PathBuf| fs::read_link(link).is_ok_and(|target| shared::is_name(&target.to_string_lossy()));
    entries
        .map(|entry| entry.path())
        .filter(is_memory)
        .filter_map(|link| shared::of_file(&fs::metadata(link).ok()?))
}

pub(super) fn pids() -> io::Result<BTreeSet<u32>> {
    let names = fs::read_dir("/proc")?.flatten().map(|entry| entry.file_name());
    Ok(names.filter_map(|name| name.to_str()?.parse().ok()).collect())
}

/// Of `st_blocks`.
const BLOCK_BYTES: u64 = 512;

#[cfg(test)]
mod tests;
