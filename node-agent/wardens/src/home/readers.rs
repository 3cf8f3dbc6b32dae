//! Files that a program reads through its memory while others may write them. Away from home its pages are copies, so the program
//! comes home when such a file is about to change, or has changed. [`Leases`] says which writers wait for that.

use std::collections::HashSet;
use std::io;

use ipc_home::deputy::{Deputy, Leases};
use migration::pinned::Pinned;
use migration::procfs::{self, MapLine};
use tokio::signal::unix::{SignalKind, signal};

use super::HomeWarden;
use super::events::Event;
use crate::common::describe;

/// Why a process cannot leave for a file that it reads through its memory.
///
/// # Errors
/// When it is gone.
pub(super) fn tie(pid: u32) -> io::Result<Option<String>> {
    // Where root may not open a file but can see it, as on NFS, its pages are read through the mapping.
    if let Some(name) = denied(pid, |file| file.metadata().map(drop))? {
        return Ok(Some(format!("{name}: a mapped file that root may not read")));
    }
    Ok(Leases::find_written(pid)?.map(|name| format!("{name}: a mapped file that is open for writing")))
}

/// A mapped file to which root is denied this access.
fn denied(pid: u32, access: impl Fn(Pinned) -> io::Result<()>) -> io::Result<Option<String>> {
    let mut seen = HashSet::new();
    let files = procfs::maps(pid)?.into_iter().filter(|map| map.inode != 0);
    let mut first = files.filter(|map| seen.insert((map.device.clone(), map.inode)));
    let is_denied = |map: &MapLine| {
        let accessed = Pinned::mapping(pid, map.start..map.end).and_then(&access);
        accessed.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    };
    Ok(first.find(is_denied).map(|map| map.name))
}

impl HomeWarden {
    /// The leases of the family, which its deputies take over when it leaves.
    pub(super) fn leases(&mut self) -> &mut Leases {
        self.deputy.as_mut().map_or(&mut self.leases, Deputy::leases)
    }

    /// Hears from now on of whoever wants to write a file that is kept.
    pub(super) fn hear_of_writers(&self) -> Result<(), String> {
        let mut writers = signal(SignalKind::io()).map_err(describe)?;
        let events = self.events.clone();
        tokio::task::spawn_local(async move {
            while writers.recv().await.is_some() {
                drop(events.send(Event::Writer));
            }
        });
        Ok(())
    }

    /// Keeps what the program reads through its memory, which is about to be copied.
    pub(super) fn keep_files(&mut self) -> Result<(), String> {
        for pid in self.sharers.pids.clone() {
            // Of one that has ended nothing moves.
            let kept = self.leases().keep(pid).unwrap_or(Ok(()));
            kept.map_err(|name| format!("{name}: a mapped file that is open for writing"))?;
        }
        Ok(())
    }

    /// The program has mapped another file while it is away.
    pub(super) fn keep_new_files(&mut self, pid: u32) {
        self.hear_of_openings();
        if self.under_way.is_none() && self.shared().has_grown() {
            self.sweep_shared();
        }
        if let Ok(Err(_)) = self.leases().keep(pid) {
            self.is_written_to();
        }
    }

    /// A page could not be read: of a process that has just ended, or of a file that the program alone may read.
    pub(super) fn look_for_unreadable(&mut self, pid: u32) {
        if self.takes_back() && matches!(denied(pid, |file| file.open(false).map(drop)), Ok(Some(_))) {
            self.summon("a mapped file that root may not read".into());
        }
    }

    /// A process has ended or called `exec`, and its mappings are gone.
    pub(super) fn release_leases(&mut self) {
        if self.leases().has_leases()
            && let Some(deputy) = &mut self.deputy
        {
            deputy.release_unmapped_files();
        }
    }

    /// Handles SIGIO. The file may be one that the family had mapped only in a process that has ended since.
    pub(super) fn on_writer(&mut self) {
        if let Some(deputy) = &mut self.deputy {
            deputy.release_unmapped_files();
        }
        if self.leases().is_wanted() {
            self.is_written_to();
        }
    }

    /// Somebody writes a file that the program reads through its memory, or is about to.
    fn is_written_to(&mut self) {
        let is_at_home = !self.is_away() && self.under_way.is_none();
        if is_at_home || !self.takes_back() {
            *self.leases() = Leases::default();
        } else {
            self.leases().note_break();
            self.summon("a mapped file that others write".into());
        }
    }
}
