//! Finds the processes outside a tree that use its pipes, sockets or deleted files. Only the user's own are visible.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::fs::{self, Metadata};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use machine::pid::LocalPid;
use machine::procfs;
use machine::sys::kcmp;
use rustix::fs::{major, minor};

/// The processes outside a tree. Each list is read when it is first needed.
#[derive(Debug)]
pub(super) struct Outsiders {
    pids: Vec<u32>,
    descriptors_by_link_text: OnceCell<HashMap<PathBuf, Vec<(u32, i32)>>>,
    /// A process for each device and inode that is mapped shared.
    mappers: OnceCell<HashMap<([u32; 2], u64), u32>>,
}

/// A process outside the tree.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outsider(u32);

impl std::fmt::Display for Outsider {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "process {} ({}) outside the tree", self.0, procfs::command(self.0).unwrap_or_default())
    }
}

impl Outsiders {
    pub(super) fn of(members: &[LocalPid]) -> Outsiders {
        let uid = rustix::process::geteuid().as_raw();
        let is_outside = |pid: &u32| {
            *pid != std::process::id()
                && !members.contains(&LocalPid::new(*pid))
                && fs::metadata(format!("/proc/{pid}/fd")).is_ok_and(|directory| directory.uid() == uid)
        };
        let pids = procfs::pids().into_iter().flatten().filter(is_outside).collect();
        Outsiders { pids, descriptors_by_link_text: OnceCell::new(), mappers: OnceCell::new() }
    }

    /// Returns a process that has this inode open. `link_text` is how `/proc` names it.
    pub(super) fn holder_of(&self, link_text: &Path, metadata: &Metadata) -> Option<Outsider> {
        self.find_descriptor(link_text, |(pid, fd)| {
            let found = fs::metadata(format!("/proc/{pid}/fd/{fd}"));
            found.is_ok_and(|found| (found.dev(), found.ino()) == (metadata.dev(), metadata.ino()))
        })
    }

    /// Returns a process that shares an open file description, for the kinds that have no inode of their own.
    pub(super) fn sharer_of(&self, link_text: &Path, descriptor: (u32, i32)) -> Option<Outsider> {
        self.find_descriptor(link_text, |other| kcmp::may_be_same_file(descriptor, other))
    }

    /// Returns a process that has this inode open, or mapped as shared memory.
    pub(super) fn user_of(&self, link_text: &Path, metadata: &Metadata) -> Option<Outsider> {
        let mappers = self.mappers.get_or_init(|| {
            let shared = |pid: &u32| procfs::maps(*pid).into_iter().flatten().filter(|map| map.shared);
            self.pids.iter().flat_map(|pid| shared(pid).map(|map| ((map.device, map.inode), *pid))).collect()
        });
        let mapper = mappers.get(&([major(metadata.dev()), minor(metadata.dev())], metadata.ino()));
        mapper.copied().map(Outsider).or_else(|| self.holder_of(link_text, metadata))
    }

    fn find_descriptor(&self, link_text: &Path, is_same: impl Fn((u32, i32)) -> bool) -> Option<Outsider> {
        let all = self.descriptors_by_link_text.get_or_init(|| {
            let mut all: HashMap<PathBuf, Vec<(u32, i32)>> = HashMap::new();
            for pid in &self.pids {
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
