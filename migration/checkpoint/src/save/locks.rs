//! Saves the file locks of a tree. Killing the tree releases them, so none may be of interest to another process.

use std::collections::{BTreeSet, HashMap};

use machine::pid::{HomePid, LocalPid};
use machine::procfs::{self, FdInfo};

use super::SaveError;
use super::descriptors::Opened;
use super::files::FileTable;
use super::outsiders::{MappedInode, Outsiders};
use super::tree::inner_id;
use crate::description::{Description, Lock, LockKind, Object, SavedPath};

/// A line of `/proc/locks`; see proc_locks(5).
struct LockLine<'a> {
    kind: &'a str,
    is_exclusive: bool,
    /// The process that has taken the lock, if the kernel records it.
    pid: Option<u32>,
    inode: MappedInode,
    start: u64,
    length: u64,
}

impl LockLine<'_> {
    fn parse(line: &str) -> Option<LockLine<'_>> {
        let [_, kind, _, mode, pid, file, first, last] = line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let [major, minor, inode] = file.split(':').collect::<Vec<_>>()[..] else { return None };
        let (start, hex) = (first.parse().ok()?, |text| u32::from_str_radix(text, 16).ok());
        Some(LockLine {
            kind,
            is_exclusive: mode == "WRITE",
            pid: pid.parse().ok(),
            inode: ([hex(major)?, hex(minor)?], inode.parse().ok()?),
            start,
            length: if last == "EOF" { 0 } else { last.parse::<u64>().ok()?.checked_sub(start)? + 1 },
        })
    }
}

/// Returns the locks that a process holds through one descriptor, or `None` if one is of another kind, such as a lease.
pub(super) fn read(pid: LocalPid, info: &FdInfo) -> Option<Vec<Lock>> {
    let holder = info.has_posix_lock().then(|| inner_id(pid, "NSpid")).flatten();
    let parse = |line: &str| {
        let LockLine { kind, is_exclusive, start, length, .. } =
            LockLine::parse(line.strip_prefix("lock:")?)?;
        let kind = match kind {
            "FLOCK" => LockKind::Flock,
            "OFDLCK" => LockKind::OpenFile,
            "POSIX" => LockKind::Process(HomePid::new(holder?)),
            _ => return None,
        };
        Some(Lock { kind, is_exclusive, start, length })
    };
    info.lines("lock").map(parse).collect()
}

/// Checks that the locks of an open file are the tree's alone, and that no other process is about to use them.
pub(super) fn check(opened: &Opened, object: &Object, outsiders: &Outsiders) -> Result<(), SaveError> {
    if opened.locks.is_empty() {
        return Ok(());
    }
    if !matches!(object, Object::File { .. }) {
        return Err(opened.obstacle("which is locked, and which a restore would not open by its path"));
    }
    let Opened { link_text, metadata, .. } = opened;
    // Any number of programs can read one input under shared locks.
    let rival = if opened.locks.iter().any(|lock| lock.is_exclusive) {
        outsiders.holder_of(link_text, metadata)
    } else {
        let sharer = || outsiders.sharer_of(link_text, (opened.pid.get(), opened.fd));
        outsiders.writer_of(link_text, metadata).or_else(sharer)
    };
    rival.map_or(Ok(()), |other| {
        Err(opened.obstacle(format_args!("which it has locked, and which {other} has open too")))
    })
}

/// Checks that no lock is held by a mapping whose descriptor is closed. Only `/proc/locks` shows those, and not always
/// with a holder. Returns the files that have such a lock.
pub(super) fn check_locks_of_mappings(
    files: &FileTable<'_>,
    tree: &Description,
    members: &[LocalPid],
) -> Result<Vec<SavedPath>, SaveError> {
    let mapped: HashMap<_, _> = files.mapped_data().collect();
    // Reading that file takes a grace period of RCU, and delays every lock on the machine.
    if mapped.is_empty() {
        return Ok(Vec::new());
    }
    let mut known: HashMap<(usize, &str, u64), usize> = HashMap::new();
    for (file, lock) in tree.locks() {
        let kind = match lock.kind {
            LockKind::Flock => "FLOCK",
            LockKind::OpenFile => "OFDLCK",
            LockKind::Process(_) => continue,
        };
        *known.entry((file, kind, lock.start)).or_default() += 1;
    }
    let mut doubtful = BTreeSet::new();
    for lock in procfs::read_text("/proc/locks")?.lines().filter_map(LockLine::parse) {
        let Some((file, path)) = mapped.get(&lock.inode) else { continue };
        // A user who can only read the file must not be able to prevent a checkpoint.
        let is_obstacle = match (lock.kind, lock.pid.map(LocalPid::new)) {
            ("FLOCK", Some(taker)) if members.contains(&taker) => true,
            ("FLOCK", Some(taker)) if !procfs::has_exited(taker) => continue,
            ("FLOCK", _) => false,
            ("OFDLCK", _) => lock.is_exclusive,
            _ => continue,
        };
        match known.get_mut(&(*file, lock.kind, lock.start)) {
            Some(count) if *count > 0 => *count -= 1,
            _ if is_obstacle => {
                let path = path.display();
                return Err(SaveError::obstacle(format!(
                    "it maps {path}, which has a lock that none of its descriptors holds"
                )));
            }
            _ => _ = doubtful.insert(SavedPath::from(path.to_path_buf())),
        }
    }
    Ok(doubtful.into_iter().collect())
}
