//! The record of one entry of a temporary directory, which stands for all files below it too.

use std::collections::HashMap;
use std::os::unix::fs::MetadataExt;

use itertools::Itertools;
use machine::clock::unix_ms;
use machine::runs::{EntryUse, FileId};
use machine::shares::{QuotaClaim, Quotas};
use machine::user_files::PathFd;
use serde::{Deserialize, Serialize};

use super::lineage::{Actor, ProcessKey};
use super::users::Users;
use super::visits::{Visitors, Visits};
use super::{TreeQuery, VISIT};

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) id: FileId,
    pub(super) owner: u32,
    /// The processes of its owner and of root.
    users: Users,
    /// The processes of each user but its owner.
    visitors: Visitors,
    /// Those that have listed one of its directories. They are not saved, because a restart leaves a gap anyway.
    listers: Visitors,
    /// The files below it that its owner has opened without a trace in their access times, as with `O_NOATIME`, and when.
    opened: HashMap<FileId, (u64, QuotaClaim)>,
    gaps: Gaps,
    /// Whether it is a regular file or a directory.
    causes_events: bool,
    is_watched: bool,
    claim: Option<QuotaClaim>,
}

/// The users' shares of a record. Each kind has its own, so that none displaces another.
#[derive(Debug)]
pub(super) struct Shares {
    /// For entries and their users.
    entries: Quotas,
    pub(super) opened: Quotas,
    pub(super) visits: Visits,
    pub(super) listings: Visits,
}

impl Default for Shares {
    fn default() -> Shares {
        Shares {
            entries: Quotas::new(RECORDS_MAX, RECORDS_MAX / 2),
            opened: Quotas::new(OPENED_FILES_MAX, OPENED_FILES_MAX / 10),
            visits: Visits::new(Quotas::new(RECORDS_MAX, RECORDS_MAX / 4)),
            listings: Visits::new(Quotas::new(RECORDS_MAX / 4, RECORDS_MAX / 16)),
        }
    }
}

/// When an entry may have been used without a record, in milliseconds since 1970.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Gaps {
    /// The end of the last time in which unknown processes may have changed it.
    changed_until: Option<u64>,
    /// The last time that an unknown process opened it.
    unknown_reader_at: Option<u64>,
    /// The last time that one of its directories was found to be filled before it was watched.
    watched_late_at: Option<u64>,
    /// The last time of an opening that is missing from its opened files.
    unlisted_at: Option<u64>,
    /// The start and end of each time without an agent or with lost events, oldest first.
    downtimes: Vec<(u64, u64)>,
}

/// An entry as an agent leaves it to the next.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SavedEntry {
    pub(super) id: FileId,
    users: Vec<ProcessKey>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    visitors: Vec<(u32, Vec<ProcessKey>)>,
    opened: Vec<(FileId, u64)>,
    gaps: Gaps,
}

/// The kind of a process's access at or below an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    /// Opening a directory, as any search of `/tmp` does.
    List,
    /// Opening another file, or creating an empty directory.
    Touch,
    /// Adding any other name, removing one, modifying a file, or closing one that was open for writing.
    Change,
}

impl Gaps {
    fn merge(&mut self, other: &Gaps) {
        self.changed_until = self.changed_until.max(other.changed_until);
        self.unknown_reader_at = self.unknown_reader_at.max(other.unknown_reader_at);
        self.watched_late_at = self.watched_late_at.max(other.watched_late_at);
        self.unlisted_at = self.unlisted_at.max(other.unlisted_at);
        self.downtimes = self.downtimes.iter().merge(&other.downtimes).copied().dedup().collect();
    }
}

impl Entry {
    /// Returns an entry that no process has used, or `None` if its owner's share is exhausted. It can take the
    /// place of an `earlier` one in that share.
    pub(super) fn new(file: &PathFd, shares: &Shares, earlier: Option<&mut Entry>) -> Option<Entry> {
        let owner = file.metadata().uid();
        let inherited = || earlier.filter(|earlier| earlier.owner == owner)?.claim.take();
        // Following a link causes no event, and a restore cannot open a FIFO to claim it.
        let causes_events = file.metadata().is_file() || file.metadata().is_dir();
        Some(Entry {
            id: FileId::of_link(file.proc_fd_path())?,
            owner,
            users: Users::default(),
            visitors: Visitors::default(),
            listers: Visitors::default(),
            opened: HashMap::new(),
            gaps: Gaps::default(),
            causes_events,
            is_watched: causes_events,
            claim: Some(shares.entries.claim(owner, 1).ok().or_else(inherited)?),
        })
    }

    /// Adds the history of an entry that had this name or this file.
    pub(super) fn succeed(&mut self, earlier: Entry) {
        self.gaps.merge(&earlier.gaps);
        self.users.merge(earlier.users);
        // Otherwise any user could make a tree depend on the file that takes the name of one that it has used.
        if earlier.owner == self.owner {
            self.visitors.merge(earlier.visitors);
            self.listers.merge(earlier.listers);
        }
        self.opened.extend(earlier.opened);
        if !earlier.is_watched {
            self.record_gap();
        }
    }

    /// Adds the history of an entry from which a file has been moved here.
    pub(super) fn inherit(&mut self, source: &Entry, shares: &Shares) {
        self.gaps.merge(&source.gaps_until_now());
        self.add_users(source.users.iter(), shares);
        if source.owner == self.owner {
            self.visitors.add_all(&source.visitors, &shares.visits);
        }
    }

    pub(super) fn save(&self) -> SavedEntry {
        let opened = self.opened.iter().map(|(id, (time, _))| (*id, *time)).collect();
        SavedEntry {
            id: self.id,
            users: self.users.iter().collect(),
            visitors: self.visitors.to_vec(),
            opened,
            gaps: self.gaps_until_now(),
        }
    }

    fn gaps_until_now(&self) -> Gaps {
        let changed_until = if self.is_watched { self.gaps.changed_until } else { Some(unix_ms()) };
        Gaps { changed_until, ..self.gaps.clone() }
    }

    /// Replaces the unknown past with what an earlier agent had recorded by that time.
    pub(super) fn load(&mut self, saved: &SavedEntry, saved_unix_ms: u64, shares: &Shares) {
        self.gaps = saved.gaps.clone();
        saved.opened.iter().for_each(|(id, time)| self.add_opened(*id, *time, &shares.opened));
        self.gaps.downtimes.push((saved_unix_ms, unix_ms()));
        let downtimes = &mut self.gaps.downtimes;
        let closest =
            (1..downtimes.len()).min_by_key(|at| downtimes[*at].0.saturating_sub(downtimes[at - 1].1));
        if let Some(at) = closest.filter(|_| downtimes.len() > DOWNTIMES_MAX) {
            let (_, end) = downtimes.remove(at);
            downtimes[at - 1].1 = downtimes[at - 1].1.max(end);
        }
        self.add_users(saved.users.iter().copied(), shares);
        for (uid, users) in &saved.visitors {
            self.visitors.add(users.iter().copied(), *uid, &shares.visits);
        }
    }

    pub(super) fn record_use(&mut self, actor: &Actor, access: Access, shares: &Shares) {
        match (actor, access) {
            (Actor::Known(lineage), _) => {
                if [0, self.owner].contains(&lineage.uid) {
                    self.add_users(lineage.iter(), shares);
                }
                if lineage.uid != self.owner {
                    match access {
                        Access::List => self.listers.add(lineage.iter(), lineage.uid, &shares.listings),
                        Access::Touch | Access::Change => {
                            self.visitors.add(lineage.iter(), lineage.uid, &shares.visits)
                        }
                    }
                }
            }
            (Actor::Outsider, _) => {}
            // Most programs close their output as they exit.
            (Actor::Gone(pid), _) if self.has_pid(*pid) => {}
            (Actor::Gone(_), Access::List | Access::Touch) => self.record_unknown_reader(),
            (Actor::Gone(_), Access::Change) => self.record_gap(),
        }
    }

    /// Records the opening of a file below it.
    pub(super) fn record_open(&mut self, file: &PathFd, quotas: &Quotas) {
        if !checkpoint::save::is_read_since(file.metadata(), (unix_ms() / 1000).cast_signed())
            && let Some(id) = FileId::of_link(file.proc_fd_path())
        {
            self.add_opened(id, unix_ms(), quotas);
        }
    }

    fn add_opened(&mut self, id: FileId, at_unix_ms: u64, quotas: &Quotas) {
        let known = self.opened.remove(&id).map(|(_, claim)| claim);
        match known.or_else(|| quotas.claim(self.owner, 1).ok()) {
            Some(claim) => _ = self.opened.insert(id, (at_unix_ms, claim)),
            None => self.gaps.unlisted_at = self.gaps.unlisted_at.max(Some(at_unix_ms)),
        }
    }

    pub(super) fn opening_times(&self) -> impl Iterator<Item = u64> {
        self.opened.values().map(|(time, _)| *time)
    }

    /// Drops the files that were last opened up to this time.
    pub(super) fn drop_opened(&mut self, until_unix_ms: u64) {
        let dropped = self.opened.extract_if(|_, (time, _)| *time <= until_unix_ms);
        self.gaps.unlisted_at = self.gaps.unlisted_at.max(dropped.map(|(_, (time, _))| time).max());
    }

    pub(super) fn opened_since(&self, since_unix_ms: u64) -> impl Iterator<Item = FileId> {
        self.opened.iter().filter(move |(_, (time, _))| *time >= since_unix_ms).map(|(id, _)| *id)
    }

    fn add_users(&mut self, processes: impl Iterator<Item = ProcessKey>, shares: &Shares) {
        if self.users.add(processes, self.owner, &shares.entries).is_err() {
            self.record_gap();
        }
    }

    /// Returns its use by a tree of another user than its owner, if there may have been any. Its own gaps do not count, because
    /// its owner causes them with ordinary work.
    pub(super) fn visit_by(&self, tree: &TreeQuery) -> Option<EntryUse> {
        let is_used = self.visitors.contains(tree);
        (is_used || !self.causes_events && tree.uid != self.owner || self.listers.contains(tree))
            .then_some(EntryUse { is_used, ..VISIT })
    }

    pub(super) fn record_unknown_reader(&mut self) {
        self.gaps.unknown_reader_at = Some(unix_ms());
    }

    /// Notes that it may have been changed until now without a record.
    pub(super) fn record_gap(&mut self) {
        self.gaps.changed_until = Some(unix_ms());
    }

    pub(super) fn record_late_watch(&mut self) {
        self.gaps.watched_late_at = Some(unix_ms());
    }

    /// Notes that its future use will not be recorded completely.
    pub(super) fn set_unwatched(&mut self) {
        self.is_watched = false;
    }

    /// Returns its use by a tree, once for each gap.
    pub(super) fn use_by(&self, tree: &TreeQuery) -> Vec<EntryUse> {
        let TreeQuery { ref roots, since_unix_ms, restore_unix_ms: (restore_start, restore_end), .. } = *tree;
        let changed_until = if self.is_watched { self.gaps.changed_until } else { Some(u64::MAX) };
        // Missing a restore means missing all earlier use.
        let downtimes = self.gaps.downtimes.iter().map(|&(start, end)| {
            if start <= restore_end && end >= restore_start { (0, end) } else { (start, end) }
        });
        let gaps = changed_until.map(|end| (0, end)).into_iter().chain(downtimes);
        let is_used = roots.iter().any(|root| self.users.contains(*root));
        let is_in_life = |time: Option<u64>| time >= Some(since_unix_ms);
        let base = EntryUse {
            is_used,
            lacks_opened_files: is_used && is_in_life(self.gaps.unlisted_at),
            gap: None,
            has_unknown_reader: is_in_life(self.gaps.unknown_reader_at),
            is_watched_late: is_in_life(self.gaps.watched_late_at),
            is_foreign: false,
        };
        let gaps = gaps.filter(|(_, end)| !is_used && *end >= since_unix_ms);
        gaps.map(|gap| EntryUse { gap: Some(gap), ..base }).pad_using(1, |_| base).collect()
    }

    /// Returns whether a process that is gone had been looked up in time for an earlier event.
    pub(super) fn has_pid(&self, pid: u32) -> bool {
        self.users.has_pid(pid)
    }
}

/// Maximum number of entries and of their recorded users.
const RECORDS_MAX: u64 = 200_000;

/// Maximum number of opened files. A user's share is as many as a checkpoint can hold.
const OPENED_FILES_MAX: u64 = 100_000;

/// Beyond this number, the closest downtimes are merged.
const DOWNTIMES_MAX: usize = 4;
