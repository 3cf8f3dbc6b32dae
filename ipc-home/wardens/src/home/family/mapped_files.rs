//! Handles mapped files that other processes may write. At a guest the mapped pages are copies, so the program comes
//! home when such a file is about to change or has changed. [`FileLeases`] decides which writers block until then.
//!
//! The program must not learn of a change and then read an old copy. Home therefore [checks](HomeWarden::check_mapped_files) the
//! files before each message, and after a change it first has the guest hold the family's threads.

use std::collections::HashSet;
use std::io;

use ipc_home::deputy::files::PageSource;
use ipc_home::deputy::{Deputy, FileLeases, changing_file_obstacle};
use machine::pid::LocalPid;
use machine::procfs::{self, MapLine};
use migration::pinned::PinnedFile;
use tokio::signal::unix::{SignalKind, signal};

use super::Family;
use super::loss::LossCause;
use crate::control::RecallCause;
use crate::home::HomeWarden;
use crate::home::error::MoveError;
use crate::home::events::Event;
use crate::home::recall::AutoRecall;
use crate::messages::ToGuest;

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
    pub(in crate::home) fn lease_mapped_files(&mut self) -> Result<(), MoveError> {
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

    /// Handles a page that could not be read, because its process has just exited or because only the program may read
    /// the file. The latter triggers a recall.
    pub(in crate::home) fn on_unreadable_page(&self, pid: LocalPid, recall: &mut AutoRecall) {
        let open = |file: PinnedFile| file.open(false).map(drop);
        if self.may_come_home() && matches!(find_unreadable_file(pid, open), Ok(Some(_))) {
            recall.request(RecallCause::Need("a mapped file that root may not read".into()), self);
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
}

impl HomeWarden {
    /// Monitors the private mappings of a family that is away, if load balancing has taken it over from the user. Call
    /// it after each change of [`Family::is_balanced`], and after a departure, during which that can change too.
    pub(in crate::home) fn guard_private_mappings(&mut self) {
        let family = &mut self.family;
        family.are_private_mappings_guarded &= family.is_balanced();
        let needs_guard = family.is_balanced() && family.deputy.is_some() && family.may_come_home();
        if !needs_guard || std::mem::replace(&mut family.are_private_mappings_guarded, true) {
            return;
        }
        let pids = family.pids();
        let is_unguarded = |pid| {
            changing_file_obstacle(pid).is_some()
                || family.file_leases().monitor_private_mappings(pid).is_err()
        };
        if pids.into_iter().any(is_unguarded) {
            self.on_mapped_file_write();
        }
        self.check_mapped_files();
    }

    /// Takes file leases after the program has mapped another file while away. A confined one may have mapped dconf's flag file,
    /// and no other that has a writer.
    pub(in crate::home) fn lease_new_files(&mut self, pid: LocalPid) {
        if !self.family.file_leases().monitor_new_mappings(pid) && self.family.may_come_home() {
            self.on_mapped_file_write();
        }
    }

    /// Returns whether a mapped file may have changed. Call it after producing anything that could reveal such a change to the
    /// program, and before sending it. If it returns true, a notice must come first on that stream. The control stream has one.
    pub(in crate::home) fn check_mapped_files(&mut self) -> bool {
        if self.offloads.is_in_use() && self.family.maps_changeable_data() {
            self.offloads.start_fallbacks(&self.guests);
        }
        self.offloads.limit_to_family(self.family.shared_memory().has_sentinels(), &self.guests);
        let leases = self.family.file_leases();
        if !leases.is_outdated() && leases.may_have_been_written() {
            self.on_possible_file_writer();
        }
        if !self.family.file_leases().is_outdated() && self.may_shared_memory_have_changed() {
            self.on_mapped_file_write();
        }
        let is_outdated = self.family.file_leases().is_outdated();
        // The guest cannot hold such a child.
        if is_outdated && self.family.deputy.as_ref().is_some_and(Deputy::has_vfork_child_with_input) {
            self.give_up_family(LossCause::VforkChildOutdated);
        }
        is_outdated
    }

    /// The return that follows finds out whether a truncation has destroyed the family's writes.
    fn may_shared_memory_have_changed(&mut self) -> bool {
        let is_content_arriving = self.handoff_state.is_coming_home();
        let deputy = self.family.deputy.as_mut().filter(|_| !self.last_exit.has_begun);
        deputy.is_some_and(|deputy| deputy.suspects_truncation(is_content_arriving))
            || self.family.shared_memory().has_outdated_copy()
    }

    /// Handles a sign that a process writes a mapped file or wants to, such as SIGIO. No recall is needed if only a process
    /// that has since exited had mapped it.
    pub(in crate::home) fn on_possible_file_writer(&mut self) {
        if self.family.file_leases().is_outdated() {
            return;
        }
        if let Some(deputy) = &mut self.family.deputy {
            deputy.release_unmapped_files();
        }
        if self.family.file_leases().needs_recall() {
            self.on_mapped_file_write();
        }
    }

    /// Returns whether a held family must be given up. It cannot be frozen before its `vfork` child has executed a program, and
    /// the child may be waiting for a thread that is held.
    pub(in crate::home) fn is_hold_deadlocked(&mut self) -> bool {
        self.family.file_leases().is_outdated()
            && self.auto_recall.has_failed_for_long()
            && self.family.deputy.as_ref().is_some_and(Deputy::may_vfork_child_await_family)
    }

    /// Handles a write, or an imminent write, to a file that the program has mapped. A confined family is given up, because it
    /// can run neither at its guest nor at home.
    pub(in crate::home) fn on_mapped_file_write(&mut self) {
        if self.is_settled_at_home() {
            *self.family.file_leases() = FileLeases::default();
            return;
        }
        self.family.file_leases().mark_outdated();
        self.guests.iter().for_each(|guest| guest.send(ToGuest::MappedFileChanged));
        if self.family.may_come_home() {
            self.auto_recall
                .request(RecallCause::Need("a mapped file that others write".into()), &self.family);
        } else {
            self.give_up_family(LossCause::MappedFileWritten);
        }
    }
}
