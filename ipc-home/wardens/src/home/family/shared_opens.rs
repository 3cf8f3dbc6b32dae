//! Handles the family's shared memory. A process that opens it while the family is away blocks until the family
//! is home.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use ipc_home::deputy::{Deputy, ProtectError, SharedMemory, may_lease};
use machine::pid::LocalPid;
use machine::procfs;
use migration::pinned::PinnedFile;
use migration::travel::shared;
use tokio::task::JoinHandle;

use super::Family;
use crate::control::RecallCause;
use crate::home::{AutoRecall, Event, Guest, MoveError, MoveResult};
use crate::messages::ToGuest;
use crate::readiness::watch_signals;

/// How often home checks whether the shared memory of a family that is away has been truncated.
const TRUNCATION_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Handle to the tasks that watch for opens and truncations of the family's shared memory. Dropping it stops them.
#[derive(Debug)]
pub(super) struct ShmOpenWatcher([JoinHandle<()>; 2]);

impl Drop for ShmOpenWatcher {
    fn drop(&mut self) {
        self.0.iter().for_each(JoinHandle::abort);
    }
}

/// Returns the reason why a process cannot take its named shared memory along, if any.
///
/// # Errors
/// Fails if the process has exited.
pub(super) fn named_shm_obstacle(pid: LocalPid, is_confined: bool) -> io::Result<Option<String>> {
    let user = procfs::real_uid(pid)?;
    for map in procfs::maps(pid)?.iter().filter(|map| shared::id_of_mapping(pid, map).is_some()) {
        let file = PinnedFile::from_mapping(pid, map.start..map.end).and_then(|file| file.metadata());
        let (error, advice) = match file
            .ok()
            .filter(|file| shared::is_openable_as_file(map) && file.nlink() > 0)
        {
            Some(_) if is_confined => (ProtectError::Confined, "unlink the file first"),
            Some(file) if !may_lease(user, &file) => (ProtectError::OwnedByOthers, "move it with --alone"),
            _ => continue,
        };
        if procfs::may_write_file_via(pid, map)? {
            return Ok(Some(format!("{}: {error}; {advice}", map.name)));
        }
    }
    Ok(None)
}

impl Family {
    /// Returns the family's shared memory, whether or not the deputies have taken it over yet.
    pub(in crate::home) fn shared_memory(&mut self) -> &mut SharedMemory {
        self.deputy.as_mut().map_or(&mut self.shared, Deputy::shared_memory)
    }

    /// Makes other processes block when they open the shared memory of the frozen family.
    pub(in crate::home) fn block_shm_opens(&mut self) -> MoveResult {
        let is_confined = !self.may_come_home();
        let protected = self.shared.protect_openable_objects(
            self.context.pid,
            &self.memory_sharers.pids,
            &mut self.file_leases,
            is_confined,
        );
        protected.map_err(MoveError::ProtectSharedMemory)?;
        self.watch_shm_opens();
        if self.shared.has_openable_objects() {
            // A process may have opened the shared memory before it was protected.
            let has_grown = self.memory_sharers.add_new_members()?;
            if has_grown || !self.memory_sharers.obstacles().is_empty() {
                return Err(MoveError::SharedMemoryOpened);
            }
        }
        Ok(())
    }

    /// Reserves the space that the shared memory of the frozen family needs to come home. Opens must be blocked already.
    pub(in crate::home) fn reserve_shm_space(&mut self) -> MoveResult {
        if self.shared.has_openable_objects() && self.may_come_home() {
            self.shared.is_balanced = self.is_balanced();
            self.shared.reserve_space(self.context.pid)?;
        }
        Ok(())
    }

    /// Closes the shared memory, which unblocks the processes that are waiting to open it.
    pub(in crate::home) fn close_shared_memory(&mut self) {
        self.shared_memory().release_space();
        (self.shm_open_watcher, *self.shared_memory()) = Default::default();
    }

    /// Starts watching for processes that open the family's shared memory, unless already watching. Call it whenever
    /// shared memory may have been added.
    pub(in crate::home) fn watch_shm_opens(&mut self) {
        if self.shm_open_watcher.is_some() {
            return;
        }
        let events = self.events.clone();
        let Some(notifications) = self.shared_memory().blocked_open_notifier() else { return };
        let task = watch_signals(notifications, move || drop(events.send(Event::SharedMemoryOpen)));
        match task {
            Ok(task) => {
                let events = self.events.clone();
                let timer = tokio::task::spawn_local(async move {
                    loop {
                        tokio::time::sleep(TRUNCATION_CHECK_INTERVAL).await;
                        drop(events.send(Event::TruncationTimer));
                    }
                });
                self.shm_open_watcher = Some(ShmOpenWatcher([task, timer]));
            }
            Err(error) => {
                tracing::error!(%error, "cannot watch for opens of shared memory; processes that open it \
                    will block until the family is home")
            }
        }
    }

    /// Handles an open of the shared memory. The family's own processes continue, while any other process triggers a
    /// recall.
    pub(in crate::home) fn on_shm_open(&mut self, is_away: bool, recall: &mut AutoRecall) {
        let family: Vec<LocalPid> = self.deputy.iter().flat_map(Deputy::pids).collect();
        let refused = self.deputy.as_ref().map(Deputy::truncating_vfork_children).unwrap_or_default();
        if self.shared_memory().has_outside_opener(&family, &refused) && is_away {
            self.context.away_mark().record_blocking();
            recall.request(RecallCause::Need("shared memory that others open".into()), self);
        }
    }

    /// Reports to the guest which shared memory objects can no longer be opened, so that it frees those that are not
    /// mapped. Must not be called while memory is being sent.
    pub(in crate::home) fn release_unopenable_shm(&mut self, guest: Option<&Guest>) {
        let family: Vec<LocalPid> = self.deputy.iter().flat_map(Deputy::pids).collect();
        let unreachable = self.shared_memory().objects_kept_only_by_mappings(&family);
        if let Some(guest) = guest.filter(|_| !unreachable.is_empty()) {
            guest.send(ToGuest::Release(unreachable));
        }
    }
}
