//! Finds the processes outside a tree that use its pipes, sockets, deleted files or shared memory. Only the descriptors of
//! the user's own are visible.

use std::cell::{OnceCell, RefCell};
use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use itertools::Itertools;
use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::kcmp;

/// The processes outside a tree. Each list is read when it is first needed.
#[derive(Debug, Default)]
pub(super) struct Outsiders {
    /// The processes of each user.
    pids_by_user: HashMap<u32, Vec<u32>>,
    descriptors_by_link_text: OnceCell<HashMap<PathBuf, Vec<(u32, i32)>>>,
    shared_mappings_by_user: RefCell<HashMap<u32, SharedMappings>>,
}

/// A device and an inode, as `/proc/PID/maps` lists them.
pub(super) type MappedInode = ([u32; 2], u64);

/// A process for each inode that is mapped shared, and one for each that is also mapped writable.
type SharedMappings = HashMap<(MappedInode, bool), u32>;

/// A process outside the tree.
#[derive(Clone, Copy, Debug, derive_more::Display)]
#[display("process {_0} ({}) outside the tree", procfs::command(*_0).unwrap_or_default())]
pub(super) struct Outsider(u32);

impl Outsiders {
    pub(super) fn of(members: &[LocalPid]) -> Outsiders {
        let is_outside = |pid: &u32| *pid != std::process::id() && !members.contains(&LocalPid::new(*pid));
        let with_user = |pid| Some((fs::metadata(format!("/proc/{pid}/fd")).ok()?.uid(), pid));
        let pids_by_user =
            procfs::pids().into_iter().flatten().filter(is_outside).filter_map(with_user).into_group_map();
        Outsiders { pids_by_user, ..Outsiders::default() }
    }

    /// Returns a process that has this inode open. `link_text` is how `/proc` names it.
    pub(super) fn holder_of(&self, link_text: &Path, metadata: &Metadata) -> Option<Outsider> {
        self.find_descriptor(link_text, |descriptor| leads_to(descriptor, metadata))
    }

    /// Like [`Outsiders::holder_of`], for a process that has it open for writing.
    pub(super) fn writer_of(&self, link_text: &Path, metadata: &Metadata) -> Option<Outsider> {
        self.find_descriptor(link_text, |(pid, fd)| {
            let flags = procfs::FdInfo::read(pid, fd).ok().and_then(|info| info.flags());
            flags.is_some_and(|flags| flags & libc::O_ACCMODE != libc::O_RDONLY)
                && leads_to((pid, fd), metadata)
        })
    }

    /// Returns a process that shares an open file description, for the kinds that have no inode of their own.
    pub(super) fn sharer_of(&self, link_text: &Path, descriptor: (u32, i32)) -> Option<Outsider> {
        self.find_descriptor(link_text, |other| kcmp::may_be_same_file(descriptor, other))
    }

    /// Returns a process that maps this shared memory writable, or one of the user's that maps it while the tree writes.
    /// Another user must not be able to prevent a checkpoint by reading.
    pub(super) fn partner_in(
        &self,
        inode: MappedInode,
        metadata: &Metadata,
        is_written: bool,
    ) -> Option<Outsider> {
        let may_write =
            |uid: &&u32| metadata.mode() & 0o022 != 0 || [own_uid(), metadata.uid()].contains(uid);
        let mut by_user = self.shared_mappings_by_user.borrow_mut();
        let mapper = self.pids_by_user.keys().filter(may_write).find_map(|uid| {
            let mappings = by_user.entry(*uid).or_insert_with(|| shared_mappings(&self.pids_by_user[uid]));
            let reader = || mappings.get(&(inode, false)).filter(|_| is_written && *uid == own_uid());
            mappings.get(&(inode, true)).or_else(reader).copied()
        });
        mapper.map(Outsider)
    }

    fn find_descriptor(&self, link_text: &Path, is_same: impl Fn((u32, i32)) -> bool) -> Option<Outsider> {
        let all = self.descriptors_by_link_text.get_or_init(|| {
            let mut all: HashMap<PathBuf, Vec<(u32, i32)>> = HashMap::new();
            for pid in self.pids_by_user.get(&own_uid()).into_iter().flatten() {
                for (fd, link) in procfs::descriptors(pid) {
                    all.entry(fs::read_link(link).unwrap_or_default()).or_default().push((*pid, fd));
                }
            }
            all
        });
        all.get(link_text)?
            .iter()
            .copied()
            .find(|descriptor| is_same(*descriptor))
            .map(|(pid, _)| Outsider(pid))
    }
}

fn leads_to((pid, fd): (u32, i32), file: &Metadata) -> bool {
    let found = fs::metadata(format!("/proc/{pid}/fd/{fd}"));
    found.is_ok_and(|found| (found.dev(), found.ino()) == (file.dev(), file.ino()))
}

fn own_uid() -> u32 {
    rustix::process::geteuid().as_raw()
}

fn shared_mappings(pids: &[u32]) -> SharedMappings {
    let shared = |pid: &u32| procfs::maps(*pid).into_iter().flatten().filter(|map| map.shared);
    pids.iter()
        .flat_map(|pid| shared(pid).map(|map| (((map.device, map.inode), map.is_writable()), *pid)))
        .collect()
}
