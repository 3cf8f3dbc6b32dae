//! Shared memory with a name: whoever opens it while its family is away waits until that is home.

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

/// Hears of those who open it, until it is dropped.
#[derive(Debug, Default)]
pub(super) struct Openings(Option<JoinHandle<()>>);

impl Drop for Openings {
    fn drop(&mut self) {
        if let Some(hearing) = self.0.take() {
            hearing.abort();
        }
    }
}

/// Why a confined process cannot leave for its shared memory.
///
/// # Errors
/// When it is gone.
pub(super) fn confined_tie(pid: u32) -> io::Result<Option<String>> {
    for map in procfs::maps(pid)?.iter().filter(|map| shared::at_home(pid, map).is_some()) {
        let file = Pinned::mapping(pid, map.start..map.end).and_then(|file| file.metadata());
        let has_name = shared::has_file(map) && file.is_ok_and(|file| file.nlink() > 0);
        if has_name && procfs::may_write_through(pid, map)? {
            return Ok(Some(format!("{}: {}; remove the name first", map.name, Unprotected::Confined)));
        }
    }
    Ok(None)
}

impl HomeWarden {
    /// What the family shares: its deputies have it, or will.
    pub(super) fn shared(&mut self) -> &mut SharedMemory {
        self.deputy.as_mut().map_or(&mut self.shared, Deputy::shared)
    }

    /// Some may have got a name a moment ago.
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
            Err(error) => tracing::error!(%error, "who opens shared memory waits until the family is home"),
        }
    }

    /// Somebody opens it: the family itself may have it.
    pub(super) fn on_opening(&mut self) {
        let family: Vec<u32> = self.deputy.iter().flat_map(Deputy::pids).collect();
        if self.shared().is_wanted(&family) && self.is_away() {
            self.summon("shared memory that others open".into());
        }
    }
}
