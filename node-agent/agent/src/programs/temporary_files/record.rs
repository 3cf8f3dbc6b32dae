//! Keeps the record of one temporary directory up to date with the kernel's events.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use checkpoint::PAM_TMPDIR_NAME;
use itertools::Itertools;
use machine::clock::unix_ms;
use machine::runs::{EntryUse, FileId};
use machine::sys::fanotify::directories::{DirectoryEvent, Interest};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::directories::{Coverage, Directories};
use super::entry::{Access, Entry, SavedEntry, Shares};
use super::floods::Floods;
use super::forks::Forks;
use super::inbox::{Batch, Inbox, Loss};
use super::lineage::{Actor, Lineages};
use super::{TreeQuery, VISIT};

#[derive(Debug)]
pub(super) struct Record {
    pub(super) directories: Directories,
    /// By their relative paths.
    pub(super) entries: HashMap<OsString, Entry>,
    /// The entries that have most recently lost their names, perhaps to a rename.
    removed: VecDeque<Entry>,
    /// The entry in which each process has last removed a name, by PID.
    last_removals: HashMap<u32, (OsString, FileId)>,
    pub(super) inbox: Arc<Mutex<Inbox>>,
    floods: Floods,
    shares: Shares,
    made_room_at: Option<Instant>,
    /// Modifications that have been read, and wait for earlier events of the other kind.
    postponed: Option<Batch>,
    /// For each [`Interest`], the time up to which all events have been applied.
    complete_unix_ms: [u64; 2],
    /// Until when events of any user may be missing: the last scan, or for good if an entry has not fitted since.
    incomplete_until_unix_ms: u64,
}

/// A record as an agent leaves it to the next.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedRecord {
    /// The time up to which the record is complete.
    unix_ms: u64,
    entries: Vec<SavedEntry>,
}

/// How a file has got its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Origin {
    /// A known process has just created it.
    KnownCreator,
    /// An unknown process has created it, perhaps long ago.
    UnknownCreator,
    Rename,
    /// The file has had the name for an unknown time.
    Scan,
}

impl Record {
    /// Starts watching a directory. Its present entries are unknown until [`Record::scan`].
    pub(super) fn new(path: &Path, forks: Arc<Mutex<Forks>>) -> io::Result<Record> {
        let directories = Directories::new(path)?;
        let inbox = Inbox::new(Arc::clone(&directories.watchers), Lineages::new(forks));
        Ok(Record {
            directories,
            entries: HashMap::new(),
            removed: VecDeque::new(),
            last_removals: HashMap::new(),
            inbox: Arc::new(Mutex::new(inbox)),
            floods: Floods::default(),
            shares: Shares::default(),
            made_room_at: None,
            postponed: None,
            complete_unix_ms: [0; 2],
            incomplete_until_unix_ms: u64::MAX,
        })
    }

    /// Watches all that exists now, whose use until now is not known completely.
    pub(super) fn scan(&mut self) -> io::Result<()> {
        self.entries.values_mut().chain(&mut self.removed).for_each(Entry::set_unwatched);
        let listed = self.directories.reset()?;
        self.incomplete_until_unix_ms = 0;
        for name in self.entries.keys().cloned().chain(listed).collect::<HashSet<_>>() {
            self.look_up_entry(&name, Origin::Scan);
        }
        self.incomplete_until_unix_ms = self.incomplete_until_unix_ms.max(unix_ms());
        Ok(())
    }

    /// Returns the ID of the directory, and the gap in the record of a tree's visits to the entries of other users.
    pub(super) fn gap_in_visits(&self, tree: &TreeQuery) -> Option<(FileId, EntryUse)> {
        let flooded_until = self.floods.contains(tree.uid).then_some(u64::MAX);
        let missed_until = [&self.shares.visits, &self.shares.listings].map(|it| it.missed_until(tree.uid));
        let end = missed_until
            .into_iter()
            .flatten()
            .chain(flooded_until)
            .fold(self.incomplete_until_unix_ms, u64::max);
        let id = FileId::of_link(self.directories.open("".as_ref()).ok()?.proc_fd_path())?;
        Some((id, EntryUse { gap: (end >= tree.since_unix_ms).then_some((0, end)), ..VISIT }))
    }

    /// Returns the record for the next scan.
    pub(super) fn save(&self) -> SavedRecord {
        SavedRecord {
            unix_ms: self.complete_unix_ms.into_iter().min().unwrap_or(0),
            entries: self.entries.values().map(Entry::save).collect(),
        }
    }

    /// Adds an earlier record to a scan.
    pub(super) fn load(&mut self, saved: &SavedRecord) {
        let by_file = saved.entries.iter().into_group_map_by(|entry| entry.id);
        for entry in self.entries.values_mut() {
            // A file with two names has two histories.
            if let Some([earlier]) = by_file.get(&entry.id).map(Vec::as_slice) {
                entry.load(earlier, saved.unix_ms, &self.shares);
            }
        }
    }

    /// Applies the oldest events that concern names. Returns their number.
    pub(super) fn apply_names(&mut self) -> io::Result<u64> {
        let batch = self.inbox.lock().next(Interest::Names)?;
        self.apply_batch(batch)
    }

    /// Applies the events that are queued now, and not those that follow. Returns whether that has succeeded in time.
    pub(super) fn catch_up(&mut self, timeout: Duration) -> io::Result<bool> {
        let (deadline, started_unix_ms) = (Instant::now() + timeout, unix_ms());
        let mut left = self.inbox.lock().queued_count(Interest::Modifications)?;
        loop {
            let batch = match self.postponed.take() {
                Some(batch) => batch,
                None => {
                    let batch = self.inbox.lock().next(Interest::Modifications)?;
                    left = left.saturating_sub(batch.events.len().max(1) as u64);
                    batch
                }
            };
            // The modifications can concern entries that the other queue has yet to add.
            if !self.catch_up_with_names(deadline)? {
                self.postponed = Some(batch);
                return Ok(false);
            }
            self.apply_batch(batch)?;
            if left == 0 {
                let complete = &mut self.complete_unix_ms[Interest::Modifications as usize];
                *complete = started_unix_ms.max(*complete);
                return Ok(true);
            }
            if Instant::now() >= deadline {
                return Ok(false);
            }
        }
    }

    fn catch_up_with_names(&mut self, deadline: Instant) -> io::Result<bool> {
        let mut left = self.inbox.lock().queued_count(Interest::Names)?;
        loop {
            left = left.saturating_sub(self.apply_names()?.max(1));
            if left == 0 || Instant::now() >= deadline {
                return Ok(left == 0);
            }
        }
    }

    /// Takes a step towards recording the entries of users whose flood has ended. Returns when the next is due.
    pub(super) fn recover_from_floods(&mut self) -> io::Result<Option<Instant>> {
        if let Some(uid) = self.floods.take_due() {
            if self.inbox.lock().readmit_if_calm(uid) {
                self.shares.visits.record_gap(uid);
                self.directories.remove_missing(uid);
                let known =
                    self.entries.iter().filter(|(_, entry)| entry.owner == uid).map(|(name, _)| name.clone());
                let new =
                    self.directories.list_top()?.into_iter().filter(|name| !self.entries.contains_key(name));
                self.floods.add_stale(uid, known.chain(new));
            } else {
                self.floods.add(uid);
            }
        }
        for (uid, name) in self.floods.take_stale() {
            // The events of another user's new entry are yet to come.
            let is_own = match self.entries.get(&name) {
                Some(entry) => entry.owner == uid,
                None => self.directories.open(name.as_ref()).is_ok_and(|file| file.metadata().uid() == uid),
            };
            if is_own {
                self.look_up_entry(&name, Origin::Scan);
            }
        }
        Ok(self.floods.next_step_at())
    }

    /// Returns the number of its events.
    fn apply_batch(&mut self, Batch { kind, complete_unix_ms, events }: Batch) -> io::Result<u64> {
        let count = events.len();
        for event in events {
            match event {
                Ok((actor, event)) => self.apply(&event, &actor),
                Err(Loss::User(uid)) => {
                    self.floods.add(uid);
                    let all = self.entries.values_mut().chain(&mut self.removed);
                    all.filter(|entry| entry.owner == uid).for_each(Entry::set_unwatched);
                }
                Err(Loss::Overflow) => {
                    let saved = SavedRecord { unix_ms: self.complete_unix_ms[kind as usize], ..self.save() };
                    self.scan()?;
                    self.load(&saved);
                }
            }
        }
        if let Some(read_unix_ms) = complete_unix_ms {
            self.complete_unix_ms[kind as usize] = read_unix_ms;
        }
        Ok(count as u64)
    }

    fn apply(&mut self, event: &DirectoryEvent, actor: &Actor) {
        let Some(directory) = self.directories.path_of(&event.directory) else { return };
        let path: PathBuf = directory.iter().chain(event.name.as_deref()).collect();
        let Some(top) = path.iter().next() else { return };
        let nested = self.nested_entry_at(&path);
        let names = || nested.iter().map(|nested| nested.as_os_str()).chain([top]);
        let known = |name: &OsStr| self.entries.get(name).map(|entry| (name.to_owned(), entry.id));
        let source = event.is_removed().then(|| names().find_map(known)).flatten();
        // A scan finds only the entries at the top.
        if let Some(nested) = &nested
            && !self.entries.contains_key(nested.as_os_str())
            && !((event.is_added() || event.is_removed()) && *nested == path)
        {
            self.look_up_entry(nested.as_os_str(), Origin::Scan);
        }
        names().for_each(|name| self.apply_to(name, &path, event, actor));
        self.follow_rename(event, names(), source);
        if event.is_removed() && event.name.is_none() {
            self.directories.remove_deleted(&event.directory);
        }
    }

    /// Returns the name of the entry in one of root's directories at or above this path. Users have entries there too.
    fn nested_entry_at(&self, path: &Path) -> Option<PathBuf> {
        let top = path.iter().next()?;
        let depth = if top == PAM_TMPDIR_NAME { 3 } else { 2 };
        (path.iter().count() >= depth && self.entries.get(top)?.owner == 0)
            .then(|| path.iter().take(depth).collect())
    }

    /// Connects the two events of a rename, which have only the process in common. `source` has just lost a name.
    fn follow_rename<'a>(
        &mut self,
        event: &DirectoryEvent,
        names: impl Iterator<Item = &'a OsStr>,
        source: Option<(OsString, FileId)>,
    ) {
        if let Some(earlier) = event.is_moved_in().then(|| self.last_removals.remove(&event.pid)).flatten() {
            names.for_each(|name| self.inherit(name, &earlier));
        }
        if let Some(source) = source {
            if self.last_removals.len() >= LAST_REMOVALS_MAX {
                self.last_removals.clear();
            }
            self.last_removals.insert(event.pid, source);
        }
    }

    /// Gives an entry the history of the one that a file has been moved from, which may have been that file.
    fn inherit(&mut self, name: &OsStr, (source_name, source_id): &(OsString, FileId)) {
        let Some(mut entry) = self.entries.remove(name) else { return };
        let mut candidates = self.entries.get(source_name).into_iter().chain(&self.removed);
        if let Some(source) =
            candidates.find(|it| it.id == *source_id && [0, entry.owner].contains(&it.owner))
        {
            entry.inherit(source, &self.shares);
        }
        self.entries.insert(name.to_owned(), entry);
    }

    /// Applies an event for `path` to an entry at or above it.
    fn apply_to(&mut self, name: &OsStr, path: &Path, event: &DirectoryEvent, actor: &Actor) {
        let is_known = |pid| self.entries.get(name).is_some_and(|entry| entry.has_pid(pid));
        let origin = match actor {
            _ if event.is_moved_in() => Origin::Rename,
            Actor::Gone(pid) if !is_known(*pid) => Origin::UnknownCreator,
            _ => Origin::KnownCreator,
        };
        if path == name && event.name.is_some() {
            // The kernel merges events, and the name may have changed again, so the directory decides what exists.
            if event.is_added() || event.is_removed() && self.entries.contains_key(name) {
                self.look_up_entry(name, origin);
            }
        } else if event.is_added() && event.is_directory() {
            self.watch_tree(name, path, origin);
        }
        // An entry that has this name now is not the one that was removed.
        if path == name
            && event.is_removed()
            && !(event.is_added() || event.is_opened() || event.is_changed())
        {
            return;
        }
        let (Some(entry), access) = (self.entries.get_mut(name), access_in(event)) else { return };
        if name == PAM_TMPDIR_NAME && entry.owner == 0 && is_in_own_tmpdir(path, actor) {
            return;
        }
        entry.record_use(actor, access, &self.shares);
        let is_owners = matches!(actor, Actor::Known(lineage) if lineage.uid == entry.owner);
        if is_owners
            && access == Access::Touch
            && !event.is_directory()
            && path != name
            && let Ok(file) = self.directories.open(path)
        {
            entry.record_open(&file, &self.shares.opened);
            let owner = entry.owner;
            self.make_room_for_opened_files(owner);
        }
    }

    /// Drops the older half of a user's opened files once no more fit. Most of those have been deleted.
    fn make_room_for_opened_files(&mut self, owner: u32) {
        // Other users may have taken the room, and each attempt visits all entries.
        if self.shares.opened.claim(owner, 1).is_ok()
            || self.made_room_at.is_some_and(|at| at.elapsed() < ROOM_INTERVAL)
        {
            return;
        }
        self.made_room_at = Some(Instant::now());
        let own = self.entries.values_mut().chain(&mut self.removed).filter(|entry| entry.owner == owner);
        let own: Vec<&mut Entry> = own.collect();
        let times: Vec<u64> = own.iter().flat_map(|entry| entry.opening_times()).sorted_unstable().collect();
        if let Some(median) = times.get(times.len() / 2) {
            own.into_iter().for_each(|entry| entry.drop_opened(*median));
        }
    }

    /// Adds, replaces or removes the entry with this name.
    fn look_up_entry(&mut self, name: &OsStr, origin: Origin) {
        let (mut earlier, has_past) =
            (self.entries.remove(name), matches!(origin, Origin::Rename | Origin::Scan));
        let file = self.directories.open(name.as_ref()).ok();
        let Some(mut entry) = file.as_ref().and_then(|file| Entry::new(file, &self.shares, earlier.as_mut()))
        else {
            if file.is_some() {
                self.incomplete_until_unix_ms = u64::MAX;
            }
            self.removed.truncate(REMOVED_ENTRIES_MAX);
            return earlier.into_iter().for_each(|earlier| self.removed.push_front(earlier));
        };
        // Without a birth time, a new file can have the ID of a deleted one.
        let renamed = self.removed.iter().position(|removed| has_past && removed.id == entry.id);
        let renamed = renamed.and_then(|at| self.removed.remove(at));
        if origin == Origin::Scan && renamed.iter().chain(&earlier).all(|known| known.id != entry.id) {
            entry.record_gap();
        }
        renamed.into_iter().chain(earlier).for_each(|known| entry.succeed(known));
        if self.floods.contains(entry.owner) {
            entry.set_unwatched();
        }
        self.entries.insert(name.to_owned(), entry);
        if file.is_some_and(|file| file.metadata().is_dir()) {
            self.watch_tree(name, name.as_ref(), origin);
        }
    }

    /// Watches a directory at or below an entry.
    fn watch_tree(&mut self, entry: &OsStr, path: &Path, origin: Origin) {
        let Some(entry) = self.entries.get_mut(entry) else { return };
        match self.directories.watch_tree(path.to_owned(), origin == Origin::KnownCreator) {
            Ok(Coverage::SinceCreation) => {}
            Ok(Coverage::AfterRead) => entry.record_unknown_reader(),
            Ok(Coverage::FromNowOn) => match origin {
                Origin::Rename => {}
                Origin::UnknownCreator | Origin::Scan => entry.record_gap(),
                // Its creator has almost certainly filled it. Any other process that writes much is seen when it closes its file.
                Origin::KnownCreator => entry.record_late_watch(),
            },
            Err(_) => entry.set_unwatched(),
        }
    }
}

/// Returns whether a user's process is in their own part of libpam-tmpdir's directory. That is no visit to root's entry.
fn is_in_own_tmpdir(path: &Path, actor: &Actor) -> bool {
    let part = path.iter().nth(1).and_then(|name| name.to_str()?.parse().ok());
    matches!(actor, Actor::Known(lineage) if lineage.uid != 0 && part == Some(lineage.uid))
}

fn access_in(event: &DirectoryEvent) -> Access {
    let is_new_file = event.is_added() && !event.is_directory();
    if event.is_changed() || event.is_removed() || event.is_moved_in() || is_new_file {
        Access::Change
    } else if event.is_directory() && !event.is_added() {
        Access::List
    } else {
        Access::Touch
    }
}

const ROOM_INTERVAL: Duration = Duration::from_secs(1);

const REMOVED_ENTRIES_MAX: usize = 64;
const LAST_REMOVALS_MAX: usize = 4096;
