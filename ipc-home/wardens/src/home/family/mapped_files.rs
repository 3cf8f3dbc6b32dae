//! Handles mapped files that other processes may write. At a guest the mapped pages are copies, so the program comes
//! home when such a file is about to change or has changed. [`FileLeases`] decides which writers block until then.
//!
//! The program must not learn of a change and then read an old copy. The warden therefore calls `check_mapped_files` before
//! each message, and after a change it first has the guest hold the family's threads.

use std::collections::HashSet;
use std::io;

use ipc_home::deputy::files::{self, PageSource};
use ipc_home::deputy::{Deputy, FileLeases, changing_file_obstacle};
use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};
use migration::pinned::PinnedFile;
use tokio::signal::unix::{SignalKind, signal};

use super::Family;
use crate::control::RecallCause;
use crate::home::{AutoRecall, Event, MoveResult, PendingExecs};
use crate::memory::{PageFetchReply, PageFetchRequest};

/// Returns the reason why a mapped file prevents a process from migrating, if any.
///
/// # Errors
/// Fails if the process has exited.
pub(super) fn mapped_file_obstacle(pid: LocalPid) -> io::Result<Option<String>> {
    // If root can stat a file but not open it, as on NFS, its pages are read through the mapping.
    if let Some(name) = find_unreadable_file(pid, |file| file.metadata().map(drop))? {
        return Ok(Some(format!("{name}: a mapped file that root may not read")));
    }
    Ok(FileLeases::find_open_for_writing(pid)?.map(|error| error.to_string()))
}

/// Returns the name of a mapped file for which `access` fails with a permission error.
fn find_unreadable_file(
    pid: LocalPid,
    access: impl Fn(PinnedFile) -> io::Result<()>,
) -> io::Result<Option<String>> {
    let mut seen = HashSet::new();
    let files = procfs::maps(pid)?.into_iter().filter(|map| map.inode != 0);
    let mut unique_files = files.filter(|map| seen.insert(map.file_key()));
    let is_denied = |map: &MapLine| {
        let accessed = PinnedFile::from_mapping(pid, map.start..map.end).and_then(&access);
        accessed.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    };
    Ok(unique_files.find(is_denied).map(|map| map.name))
}

impl Family {
    /// Returns the family's file leases, which its deputies take over when it leaves.
    pub(in crate::home) fn file_leases(&mut self) -> &mut FileLeases {
        self.deputy.as_mut().map_or(&mut self.file_leases, Deputy::leases)
    }

    /// Returns whether another process may outdate the guest's copy of a mapping, so that home must see all of the family's input.
    pub(in crate::home) fn maps_changeable_data(&mut self) -> bool {
        self.file_leases().has_data_files() || self.shared_memory().has_truncatable_copies()
    }

    /// Returns whether the family may have direct channels. Home must see all calls of a confined one.
    pub(in crate::home) fn may_offload(&mut self) -> bool {
        self.may_come_home() && !self.maps_changeable_data()
    }

    /// Returns what is needed to read the family's mapped files for a guest.
    pub(in crate::home) fn page_source(&self) -> PageSource<'_> {
        match &self.deputy {
            Some(deputy) => PageSource::Deputy(deputy),
            None => PageSource::Leaving { leases: &self.file_leases, is_confined: !self.may_come_home() },
        }
    }

    /// Starts listening for SIGIO, which signals that a process wants to write a leased file.
    pub(in crate::home) fn watch_file_lease_breaks(&self) -> io::Result<()> {
        let mut writers = signal(SignalKind::io())?;
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            while writers.recv().await.is_some() {
                drop(events.send(Event::FileLeaseBreak));
            }
        });
        Ok(())
    }

    /// Takes file leases on the program's mapped files, whose pages are about to be copied.
    pub(in crate::home) fn lease_mapped_files(&mut self) -> MoveResult {
        let read_only_files = self.memory_sharers.plan().read_only_files;
        self.are_private_mappings_guarded = self.is_balanced();
        for pid in self.memory_sharers.pids.clone() {
            // Skip a process that has exited.
            self.file_leases().monitor_mappings(pid, &read_only_files).unwrap_or(Ok(()))?;
            if self.is_balanced() && self.may_come_home() {
                self.file_leases().monitor_private_mappings(pid)?;
            }
        }
        Ok(())
    }

    /// Reads the pages of mapped files that a guest has requested, if the process belongs to the family. A file that only
    /// the program may read triggers a recall.
    pub(in crate::home) fn read_pages(
        &self,
        PageFetchRequest { pid, pages, describe }: PageFetchRequest,
        execs: &PendingExecs,
        recall: &mut AutoRecall,
    ) -> Option<(PageFetchReply, Vec<u8>)> {
        let (local_pid, start) = (pid.to_local_at_home(), pages.start);
        let is_member = self.deputy.as_ref().is_some_and(|deputy| deputy.is_alive(local_pid))
            || execs.contains(local_pid)
            || files::is_traced_by_warden(local_pid);
        if !is_member {
            tracing::debug!(?pid, start, "ignoring a page fetch for a process outside the family");
            return None;
        }
        match files::read_mapped_pages(local_pid, pages, describe, self.page_source()) {
            Ok((data, contents)) => {
                Some((PageFetchReply { pid, start, contents, has_mapped_file_changed: false }, data))
            }
            Err(error) => {
                tracing::error!(?pid, start, %error, "cannot read a page of a mapped file");
                let open = |file: PinnedFile| file.open(false).map(drop);
                if self.may_come_home() && matches!(find_unreadable_file(local_pid, open), Ok(Some(_))) {
                    recall.request(RecallCause::Need("a mapped file that root may not read".into()), self);
                }
                None
            }
        }
    }

    /// Releases the file leases that are no longer needed after a process has exited or called `exec`.
    pub(in crate::home) fn release_file_leases(&mut self) {
        if self.file_leases().has_changeable_files()
            && let Some(deputy) = &mut self.deputy
        {
            deputy.release_unmapped_files();
        }
    }

    /// Monitors the private mappings of a family that is away, if load balancing has taken it over from the user. Returns
    /// `None` if nothing has changed, and otherwise whether a mapped file may be written unnoticed.
    pub(in crate::home) fn guard_private_mappings(&mut self) -> Option<bool> {
        self.are_private_mappings_guarded &= self.is_balanced();
        let needs_guard = self.is_balanced() && self.deputy.is_some() && self.may_come_home();
        if !needs_guard || std::mem::replace(&mut self.are_private_mappings_guarded, true) {
            return None;
        }
        Some(self.pids().into_iter().any(|pid| {
            changing_file_obstacle(pid).is_some() || self.file_leases().monitor_private_mappings(pid).is_err()
        }))
    }

    /// Examines a sign that a process writes a mapped file or wants to, such as SIGIO, and returns whether that is news
    /// which needs a recall. It does not if only a process that has since exited had mapped the file.
    pub(in crate::home) fn has_new_file_writer(&mut self) -> bool {
        if self.file_leases().is_outdated() {
            return false;
        }
        self.deputy.iter_mut().for_each(Deputy::release_unmapped_files);
        self.file_leases().needs_recall()
    }

    /// Returns whether the family is held and may never be frozen. That must wait until its `vfork` child has executed a
    /// program, and the child may be waiting for a thread that is held.
    pub(in crate::home) fn may_hold_deadlock(&mut self) -> bool {
        self.file_leases().is_outdated()
            && self.deputy.as_ref().is_some_and(Deputy::may_vfork_child_await_family)
    }
}
