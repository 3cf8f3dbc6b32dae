//! Saves the file locks of a tree. Killing the tree releases them, so none may be of interest to another process.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::os::fd::AsFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};

use machine::pid::{HomePid, LocalPid};
use machine::procfs::{self, FdInfo};
use machine::sys::{lease, pidfd};
use migration::leave::robust_lists::RobustListHead;
use migration::process::memory::open_memory;
use migration::travel::image::ProcessImage;

use super::SaveError;
use super::descriptors::Opened;
use super::files::{FileTable, MappedFile, is_on_network};
use super::outsiders::{MappedInode, Outsiders};
use super::tree::{FrozenTree, inner_id};
use crate::description::{Description, FileMapping, Life, Lock, LockKind, Object, OpenFile};
use crate::probe;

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

/// Checks that a process holds no robust mutex in a mapped file. Its death would change the mutex, and so the file.
pub(super) fn check_robust_mutexes(
    pid: LocalPid,
    image: &ProcessImage,
    mappings: &[FileMapping],
    files: &FileTable<'_>,
) -> Result<(), SaveError> {
    let memory = open_memory(pid)?;
    let read = |(head, _)| RobustListHead::read(&memory, head, head).ok().filter(|head| !head.is_unused());
    let heads = image.threads.iter().filter_map(|thread| read(thread.robust_list));
    let mut pages = heads.flat_map(|head| head.pages_read_at_exit(&memory));
    let path = pages.find_map(|page| {
        let start = image.layout.vma_at(page)?.start;
        files.path(mappings.iter().find(|mapping| mapping.start == start && mapping.is_shared)?.file)
    });
    path.map_or(Ok(()), |path| {
        Err(SaveError::obstacle(format!("it holds a robust mutex in {}", path.display())))
    })
}

/// Records for each mapping the locked open file that it may have been mapped from. Returns the files for which that is
/// a guess: the kernel shows only whether an open file is the only one of its file.
pub(super) fn join_mappings(
    tree: &FrozenTree,
    saved: &mut Description,
) -> Result<BTreeSet<usize>, SaveError> {
    let mut locked: HashMap<usize, Vec<(usize, LocalPid, u32)>> = HashMap::new();
    for (member, process) in tree.members.iter().zip(&saved.processes) {
        for descriptor in process.running().iter().flat_map(|running| &running.descriptors) {
            let OpenFile { object, locks, .. } = &saved.open_files[descriptor.open_file];
            if let Object::File { file, .. } = object
                && locks.iter().any(|lock| !matches!(lock.kind, LockKind::Process(_)))
            {
                locked.entry(*file).or_default().push((descriptor.open_file, member.pid, descriptor.number));
            }
        }
    }
    let mut joined = HashMap::new();
    for (member, process) in tree.members.iter().zip(&mut saved.processes) {
        let Life::Running(running) = &mut process.life else { continue };
        for mapping in &mut running.mappings {
            let candidates = locked.get(&mapping.file).into_iter().flatten();
            let found = candidates
                .filter(|(index, ..)| could_be_mapped_from(mapping, saved.open_files[*index].flags))
                .min_by_key(|(_, pid, _)| *pid != member.pid);
            mapping.open_file = found.map(|(index, ..)| *index);
            joined.extend(found.map(|&(index, pid, fd)| (index, (mapping.file, pid, fd))));
        }
    }
    let mut guessed = BTreeSet::new();
    for (index, (file, pid, fd)) in joined {
        let own = pidfd::duplicate_fd(pid, fd.cast_signed())?;
        // The probe would reset the owner and the signal.
        if saved.open_files[index].signal.is_some()
            || !probe::ask(|| Ok(lease::is_only_open_file(own.as_fd())))?
        {
            guessed.insert(file);
        }
    }
    Ok(guessed)
}

fn could_be_mapped_from(mapping: &FileMapping, flags: i32) -> bool {
    match flags & libc::O_ACCMODE {
        libc::O_RDONLY => !mapping.may_write,
        libc::O_RDWR => mapping.may_write || !mapping.is_shared,
        _ => false,
    }
}

/// Checks that no lock is held by a mapping whose descriptor is closed. Only `/proc/locks` shows those, and not always
/// with a holder. Returns the files that have such a lock.
pub(super) fn check_locks_of_mappings(
    files: &FileTable<'_>,
    tree: &Description,
    members: &[LocalPid],
) -> Result<BTreeSet<usize>, SaveError> {
    let mapped: HashMap<_, _> = files.mapped().collect();
    // In a PID namespace, `/proc/locks` omits a lock of flock(2) whose taker has exited.
    let hides_locks = fs::metadata("/proc/self/ns/pid")?.ino() != INITIAL_PID_NAMESPACE;
    let has_flock = |file: &&MappedFile<'_>| hides_locks && file.has_flock();
    let mut hidden: HashMap<usize, _> =
        mapped.values().filter(has_flock).map(|file| (file.index, file)).collect();
    let mut known: HashMap<(usize, &str, u64), usize> = HashMap::new();
    for (file, lock) in tree.locks() {
        let kind = match lock.kind {
            LockKind::Flock => {
                hidden.remove(&file);
                "FLOCK"
            }
            LockKind::OpenFile => "OFDLCK",
            LockKind::Process(_) => continue,
        };
        *known.entry((file, kind, lock.start)).or_default() += 1;
    }
    let mut doubtful = BTreeSet::new();
    for lock in procfs::read_text("/proc/locks")?.lines().filter_map(LockLine::parse) {
        let Some(file) = mapped.get(&lock.inode) else { continue };
        if lock.kind == "FLOCK" {
            hidden.remove(&file.index);
        }
        // A user who can only read the file must not be able to prevent a checkpoint.
        let is_obstacle = match (lock.kind, lock.pid.map(LocalPid::new)) {
            ("FLOCK", Some(taker)) if members.contains(&taker) => true,
            ("FLOCK", Some(taker)) if !procfs::has_exited(taker) => continue,
            ("FLOCK", _) => false,
            ("OFDLCK", _) => lock.is_exclusive && (file.may_be_written || !file.is_system_file),
            _ => continue,
        };
        match known.get_mut(&(file.index, lock.kind, lock.start)) {
            Some(count) if *count > 0 => *count -= 1,
            _ if is_obstacle => {
                let path = file.path.display();
                return Err(SaveError::obstacle(format!(
                    "it maps {path}, which has a lock that none of its descriptors holds"
                )));
            }
            // Any user could hold all jobs by locking a library.
            _ if file.is_system_file => {}
            _ => _ = doubtful.insert(file.index),
        }
    }
    // The first answer may have come from another helper's question.
    doubtful.extend(hidden.into_values().filter(has_flock).map(|file| file.index));
    Ok(doubtful)
}

impl MappedFile<'_> {
    /// Returns whether any process is known to have a lock of flock(2) on the file. The question excludes other lockers for an
    /// instant, so it is only asked of the user's own local files.
    fn has_flock(&self) -> bool {
        let open =
            || File::options().read(true).custom_flags(libc::O_NONBLOCK).open(procfs::fd_path(self.handle));
        let whole = Lock { kind: LockKind::Flock, is_exclusive: true, start: 0, length: 0 };
        self.is_own
            && !self.is_system_file
            && !is_on_network(self.handle)
            && open().is_ok_and(|file| whole.is_contested(&file))
    }
}

/// The inode number of the PID namespace that shows all processes (the kernel's `PROC_PID_INIT_INO`).
const INITIAL_PID_NAMESPACE: u64 = 0xefff_fffc;
