//! Finds out whether a file that a replay uses may have changed since the family's first append.
//!
//! Such a change may be a reaction to the append, like the next task after a result. A family that wrote the same bytes
//! after reading it would have skipped the earlier content.
//!
//! The only evidence against a change is an older `ctime` from this machine's clock. Files on a server have none, and
//! neither have pipes, devices, `/proc` and `/sys`. A write through a shared mapping may leave it as it is.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::FileExt;
use std::rc::Rc;

use machine::file_system::Capability;
use machine::pid::LocalPid;
use machine::procfs::{self, MapLine, MountLine};
use machine::sys::lease;
use machine::user_files::Credentials;
use migration::process::memory::open_memory;
use migration::travel::shared;
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, Statx, StatxFlags, openat, readlinkat, statx};
use rustix::io::Errno;

use crate::deputy::coverage::undo_log::{Descriptor, FirstAppend};
use crate::deputy::memory::mounts::Mounts;

/// The files of a replay.
#[derive(Debug)]
pub(super) struct Inputs {
    first_append: FirstAppend,
    mounts: Mounts,
    /// Whether a process has a file mapped for writing, by its mount and inode.
    mapped_for_writing: RefCell<BTreeMap<(u64, u64), bool>>,
}

/// The part of a lookup that must be unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Extent {
    /// The directories, links and mounts that lead to the file.
    Path,
    PathAndFile,
}

/// A file on a path.
struct Step {
    file: OwnedFd,
    stat: Statx,
}

impl Inputs {
    pub(super) fn new(first_append: FirstAppend) -> Inputs {
        Inputs { first_append, mounts: Mounts::default(), mapped_for_writing: RefCell::default() }
    }

    /// Returns whether the file of a descriptor may have changed, or `None` unless it is a regular file or a directory.
    pub(super) fn has_changed(&self, descriptor: Descriptor) -> Option<bool> {
        let (link, pid) = (descriptor.link(), descriptor.pid);
        let stat = attributes(&link)?;
        Some(self.has_file_changed(pid, &stat)? || self.is_mapped_for_writing(&link, &stat))
    }

    /// Returns whether a process maps a file that may have changed. It reads such a file without any call.
    pub(super) fn maps_changed_file(&self, pid: LocalPid) -> bool {
        let maps = procfs::maps(pid).unwrap_or_default();
        // No program survives a change of its code in place, so that is no reaction.
        let code: BTreeSet<_> = maps.iter().filter(|map| map.is_executable()).map(|map| map.inode).collect();
        let has_changed = |map: &MapLine| {
            let link = format!("/proc/{pid}/map_files/{:x}-{:x}", map.start, map.end);
            let may_differ = |stat: &Statx| {
                self.is_local(pid, stat)
                    .is_some_and(|is_local| !is_local || self.is_mapped_for_writing(&link, stat))
            };
            let stat = attributes(&link).filter(|stat| kind(stat) == FileType::RegularFile);
            stat.is_some_and(|stat| self.is_newer(&stat) || !code.contains(&map.inode) && may_differ(&stat))
        };
        maps.iter().filter(|map| map.inode != 0).any(|map| match shared::id_of_mapping(pid, map) {
            None => has_changed(map),
            // The recovery itself has written the family's shared memory. Others write theirs without changing its times.
            Some(_) => shared::may_be_read_only_file(map),
        })
    }

    /// Returns whether a lookup of the path at this address may have had another outcome before the first append.
    pub(super) fn has_path_changed(&self, directory: Descriptor, address: u64, extent: Extent) -> bool {
        let mut text = [0; libc::PATH_MAX as usize];
        // The call has ignored or refused a path that cannot be read.
        let _ = open_memory(directory.pid).and_then(|memory| memory.read_at(&mut text, address));
        let path = text.split(|byte| *byte == 0).next().unwrap_or_default();
        self.look_up(directory, path, extent).unwrap_or(true)
    }

    /// Follows a path like the kernel, and checks each step. It enters no file system that could make it wait for a server.
    fn look_up(&self, directory: Descriptor, path: &[u8], extent: Extent) -> io::Result<bool> {
        let tid = directory.pid;
        let open = |link: String| Step::open(CWD, link.as_bytes(), OFlags::empty()).map(Rc::new);
        let root = open(format!("/proc/{tid}/root"))?;
        let mut at = match directory.fd {
            _ if path.starts_with(b"/") => Rc::clone(&root),
            libc::AT_FDCWD => open(format!("/proc/{tid}/cwd"))?,
            _ => open(directory.link())?,
        };
        let (mut names, mut links) = (reversed_names(path), 0);
        let remounted = if names.is_empty() { BTreeSet::new() } else { self.changed_mount_points(tid)? };
        let root_path = if remounted.is_empty() { Vec::new() } else { root.path()? };
        let user = Credentials::of_process(tid)?;
        let mut passed = Vec::new();
        let has_changed = user.run_as(|| {
            while let Some(name) = names.pop().filter(|_| kind(&at.stat) == FileType::Directory) {
                // New entries set both times, and new permissions only one.
                let is_newer = self.is_newer(&at.stat);
                let times = [at.stat.stx_ctime, at.stat.stx_mtime].map(|time| (time.tv_sec, time.tv_nsec));
                if self.is_local(tid, &at.stat) != Some(true) || is_newer && times[0] != times[1] {
                    return Ok(true);
                }
                if name == b"." || name == b".." && at.id() == root.id() {
                    continue;
                }
                let entry = match Step::open(&at.file, &name, OFlags::NOFOLLOW) {
                    Err(Errno::NOENT | Errno::ACCESS) => return Ok(is_newer),
                    entry => Rc::new(entry?),
                };
                passed.extend((!remounted.is_empty()).then(|| Rc::clone(&entry)));
                // A name that is created or renamed changes both the directory and the file.
                if is_newer && self.is_newer(&entry.stat) && entry.stat.stx_mnt_id == at.stat.stx_mnt_id {
                    return Ok(true);
                }
                if kind(&entry.stat) != FileType::Symlink {
                    at = entry;
                    continue;
                }
                links += 1;
                if links > LINKS_MAX || self.is_newer(&entry.stat) {
                    return Ok(true);
                }
                let target = readlinkat(&entry.file, "", Vec::new())?.into_bytes();
                names.extend(reversed_names(&target));
                if target.starts_with(b"/") {
                    at = Rc::clone(&root);
                }
            }
            Ok(extent == Extent::PathAndFile && self.has_file_changed(tid, &at.stat) != Some(false))
        })?;
        // A mount table shows paths from the process's root.
        let is_remounted = |step: &Rc<Step>| {
            step.path().map_or(true, |path| {
                let inside = path.strip_prefix(&*root_path).filter(|_| root_path != b"/");
                remounted.contains(&escape(inside.unwrap_or(&path)))
            })
        };
        Ok(has_changed || passed.iter().any(is_remounted))
    }

    /// Returns where anything was mounted or unmounted since the first append. That changes no `ctime`.
    fn changed_mount_points(&self, tid: LocalPid) -> io::Result<BTreeSet<Vec<u8>>> {
        let (old, new) = (&self.first_append.mount_table, &procfs::mount_table(tid)?);
        if old == new {
            return Ok(BTreeSet::new());
        }
        let [old, new]: [BTreeSet<_>; 2] = [old, new].map(|table| {
            MountLine::all(table).map(|line| (line.mount_point, line.id, line.device, line.root)).collect()
        });
        Ok(old.symmetric_difference(&new).map(|mount| mount.0.to_vec()).collect())
    }

    fn has_file_changed(&self, pid: LocalPid, stat: &Statx) -> Option<bool> {
        matches!(kind(stat), FileType::RegularFile | FileType::Directory)
            .then(|| self.is_newer(stat) || self.is_local(pid, stat) != Some(true))
    }

    /// Checks a local file. A process that maps it later sets its `ctime` with the first write.
    fn is_mapped_for_writing(&self, link: &str, stat: &Statx) -> bool {
        let find = || {
            let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
            let is_unwritten = openat(CWD, link, flags, Mode::empty())
                .is_ok_and(|file| lease::has_writers(file.as_fd()) == Ok(false));
            // A mapping that is read-only now may have been written to.
            let writes = |map: &MapLine| map.shared && map.inode == stat.stx_ino;
            let is_writer = |pid| procfs::maps(LocalPid::new(pid)).is_ok_and(|maps| maps.iter().any(writes));
            !is_unwritten && procfs::pids().map_or(true, |mut pids| pids.any(is_writer))
        };
        kind(stat) == FileType::RegularFile
            && *self
                .mapped_for_writing
                .borrow_mut()
                .entry((stat.stx_mnt_id, stat.stx_ino))
                .or_insert_with(find)
    }

    /// Returns whether only this machine stamps a file, or `None` if the process does not see its mount.
    fn is_local(&self, pid: LocalPid, stat: &Statx) -> Option<bool> {
        Some(self.mounts.file_system_of(pid, stat)?.has(Capability::LocalDirectories))
    }

    fn is_newer(&self, stat: &Statx) -> bool {
        // Some file systems store whole seconds.
        let nanoseconds = if stat.stx_ctime.tv_nsec == 0 { u32::MAX } else { stat.stx_ctime.tv_nsec };
        (stat.stx_ctime.tv_sec, i64::from(nanoseconds)) >= self.first_append.earliest_stamp()
    }
}

impl Step {
    fn open(directory: impl AsFd, name: &[u8], flags: OFlags) -> Result<Step, Errno> {
        let file = openat(directory, name, flags | OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        let stat = statx(&file, c"", AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC, WANTED)?;
        Ok(Step { file, stat })
    }

    fn id(&self) -> (u64, u64) {
        (self.stat.stx_mnt_id, self.stat.stx_ino)
    }

    fn path(&self) -> io::Result<Vec<u8>> {
        Ok(procfs::fd_path(&self.file).read_link()?.into_os_string().into_vec())
    }
}

fn attributes(link: &str) -> Option<Statx> {
    statx(CWD, link, AtFlags::STATX_DONT_SYNC, WANTED).ok()
}

fn kind(stat: &Statx) -> FileType {
    FileType::from_raw_mode(stat.stx_mode.into())
}

fn reversed_names(path: &[u8]) -> Vec<Vec<u8>> {
    path.rsplit(|byte| *byte == b'/').filter(|name| !name.is_empty()).map(<[u8]>::to_vec).collect()
}

/// Returns a path as a mount table shows it.
fn escape(path: &[u8]) -> Vec<u8> {
    let escape_byte = |byte: &u8| match byte {
        b' ' | b'\t' | b'\n' | b'\\' => format!("\\{byte:03o}").into_bytes(),
        _ => vec![*byte],
    };
    path.iter().flat_map(escape_byte).collect()
}

const WANTED: StatxFlags = StatxFlags::BASIC_STATS.union(StatxFlags::MNT_ID);

/// The kernel's limit on the links in one lookup.
const LINKS_MAX: usize = 40;
