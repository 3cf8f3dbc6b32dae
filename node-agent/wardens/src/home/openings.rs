//! Handles named shared memory. A process that opens it while its family is away blocks until the family is home.

use std::io;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;

use tokio::task::JoinHandle;

use ipc_home::deputy::{Deputy, SharedMemory, Unprotected};
use migration::pinned::Pinned;
use migration::procfs;
use migration::travel::shared;

use super::HomeWarden;
use super::events::Event;
use crate::common::{Readiness, watch};

/// The task that watches for opens of the shared memory. Dropping this stops it.
#[derive(Debug, Default)]
pub(super) struct Openings(Option<JoinHandle<()>>);

impl Drop for Openings {
    fn drop(&mut self) {
        if let Some(hearing) = self.0.take() {
            hearing.abort();
        }
    }
}

/// Returns the reason why a confined process cannot migrate because of its named shared memory, if any.
///
/// # Errors
/// Fails if the process has exited.
pub(super) fn confined_tie(pid: u32) -> io::Result<Option<String>> {
    for map in procfs::maps(pid)?.iter().filter(|map| shared::at_home(pid, map).is_some()) {
        let file = Pinned::mapping(pid, map.start..map.end).and_then(|file| file.metadata());
        let has_name = shared::has_file(map) && file.is_ok_and(|file| file.nlink() > 0);
        if has_name && procfs::may_write_through(pid, map)? {
            return Ok(Some(format!("{}: {}; unlink the file first", map.name, Unprotected::Confined)));
        }
    }
    Ok(None)
}

impl HomeWarden {
    /// Returns the family's shared memory, whether or not the deputies have taken it over yet.
    pub(super) fn shared(&mut self) -> &mut SharedMemory {
        self.deputy.as_mut().map_or(&mut self.shared, Deputy::shared)
    }

    /// Starts watching for opens, unless already watching. Call it whenever named shared memory may have been added.
    pub(super) fn hear_of_openings(&mut self) {
        if self.openings.0.is_some() {
            return;
        }
        let events = self.events.clone();
        let Some(news) = self.shared().news() else { return };
        let hearing = watch(news, move |news| {
            migration::sys::signal::drain(news.as_fd());
            drop(events.send(Event::Opening));
            Readiness::Drained
        });
        match hearing {
            Ok(hearing) => self.openings = Openings(Some(hearing)),
            Err(error) => tracing::error!(%error, "cannot watch for opens of shared memory; processes that open it will block until the \
             family is home"),
        }
    }

    /// Handles an open of the shared memory. The family's own processes continue, while any other process triggers a
    /// recall.
    pub(super) fn on_opening(&mut self) {
        let family: Vec<u32> = self.deputy.iter().flat_map(Deputy::pids).collect();
        if self.shared().is_wanted(&family) && self.is_away() {
            self.summon("shared memory that others open".into());
        }
    }
}
