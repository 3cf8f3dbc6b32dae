//! Files that a program reads through its memory while others may write them. Away from home its pages are copies, so nobody
//! writes such a file until the program is back: whoever opens it for that waits for as long as the return takes.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use migration::procfs::{self, MapLine};
use migration::sys::lease;
use migration::travel::layout::is_published_only;
use migration::travel::shared;
use tokio::signal::unix::{SignalKind, signal};

use super::HomeWarden;
use super::events::Event;
use crate::common::describe;

/// Files that are kept as they are, by device and inode.
#[derive(Debug, Default)]
pub(super) struct Leases(HashMap<(String, u64), File>);

impl Leases {
    /// Keeps each file that a process has mapped to see what others write.
    ///
    /// # Errors
    /// The name of one that is open for writing already.
    pub(super) fn keep(&mut self, pid: u32) -> io::Result<Result<(), String>> {
        let is_file = |map: &MapLine| map.inode != 0 && shared::at_home(map).is_none();
        let is_read = |map: &MapLine| map.shared && is_file(map) && !is_published_only(&map.name);
        for map in procfs::maps(pid)?.into_iter().filter(is_read) {
            let MapLine { start, end, device, inode, name, .. } = map;
            let file = (device, inode);
            if self.0.contains_key(&file) {
                continue;
            }
            // What is gone by now was unmapped.
            let Ok(mapped) = File::open(format!("/proc/{pid}/map_files/{start:x}-{end:x}")) else { continue };
            match lease::take(mapped.as_fd()) {
                Ok(()) => drop(self.0.insert(file, mapped)),
                Err(errno) if errno.0 == libc::EAGAIN => return Ok(Err(name)),
                // Some file systems have no leases, and tell nobody of writers.
                Err(errno) => tracing::debug!(name, %errno, "a mapped file cannot be kept as it is"),
            }
        }
        Ok(Ok(()))
    }
}

/// Why a process cannot leave for a file that it reads through its memory.
///
/// # Errors
/// When it is gone.
pub(super) fn tie(pid: u32) -> io::Result<Option<String>> {
    if let Some(name) = unreadable(pid)? {
        return Ok(Some(format!("{name}: a mapped file that root may not read")));
    }
    let kept = Leases::default().keep(pid)?;
    Ok(kept.err().map(|name| format!("{name}: a mapped file that is open for writing")))
}

/// A mapped file whose pages home could not send: some file systems keep root out.
fn unreadable(pid: u32) -> io::Result<Option<String>> {
    let mut seen = HashSet::new();
    let files = procfs::maps(pid)?.into_iter().filter(|map| map.inode != 0);
    let mut first = files.filter(|map| seen.insert((map.device.clone(), map.inode)));
    let is_refused = |map: &MapLine| {
        let opened = File::open(format!("/proc/{pid}/map_files/{:x}-{:x}", map.start, map.end));
        opened.is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied)
    };
    Ok(first.find(is_refused).map(|map| map.name))
}

impl HomeWarden {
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
        for pid in &self.sharers.pids {
            // Of one that has ended nothing moves.
            let kept = self.leases.keep(*pid).unwrap_or(Ok(()));
            kept.map_err(|name| format!("cannot move: {name}: a mapped file that is open for writing"))?;
        }
        Ok(())
    }

    /// The program has mapped another file while it is away.
    pub(super) fn keep_new_files(&mut self, pid: u32) {
        self.hear_of_openings();
        if self.under_way.is_none() && self.shared().has_grown() {
            self.sweep_shared();
        }
        if let Ok(Err(_)) = self.leases.keep(pid) {
            self.is_written_to();
        }
    }

    /// A page could not be read: of a process that has just ended, or of a file that the program alone may read.
    pub(super) fn look_for_unreadable(&mut self, pid: u32) {
        if self.takes_back() && matches!(unreadable(pid), Ok(Some(_))) {
            self.summon("a mapped file that root may not read".into());
        }
    }

    /// Somebody writes a file that the program reads through its memory, or is about to.
    pub(super) fn is_written_to(&mut self) {
        let is_at_home = !self.is_away() && self.under_way.is_none();
        if is_at_home || !self.takes_back() {
            self.leases = Leases::default();
        } else {
            self.summon("a mapped file that others write".into());
        }
    }
}
