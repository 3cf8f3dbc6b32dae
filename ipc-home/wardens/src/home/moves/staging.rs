//! Prepares the deputies' address spaces for the memory that arrives in a migration home.

use std::collections::HashMap;
use std::io;
use std::os::fd::AsFd;

use machine::pid::LocalPid;
use machine::sys::uffd::{self, UffdUse};
use migration::arrive::filler::MemoryFiller;
use migration::arrive::stub::BuildError;
use migration::back::return_home;
use migration::back::staging::StagingMap;
use migration::leave::write_tracking::open_user_mode_uffd;
use migration::process::memory::open_memory;
use migration::process::remote::Injector;
use migration::process::tracee::TraceError;
use migration::travel::shared;

use super::transfers::Transfers;
use crate::bulk::{MappingSetupRequest, PageSink};
use crate::describe;
use crate::home::error::MoveError;
use crate::home::exec::PendingExecs;
use crate::home::family::Family;
use crate::memory::LayoutPlan;

/// The temporary mappings of each deputy, by PID, that receive memory during a migration home while the body
/// still runs.
#[derive(Default)]
pub(in crate::home) struct StagingMappings(HashMap<LocalPid, StagingMap>);

impl StagingMappings {
    /// Sets up the mappings that a deputy needs for incoming memory: temporary ones while the body runs, and the
    /// body's own mappings once it is frozen.
    pub(crate) fn set_up_mappings(
        &mut self,
        MappingSetupRequest { pid, plan, done }: MappingSetupRequest,
        is_coming_home: bool,
        family: &mut Family,
        programs: &PendingExecs,
    ) {
        let is_recalled = family.deputy.as_ref().is_some_and(|deputy| deputy.threads.is_recalled());
        let target = if !is_coming_home || plan.is_frozen && !is_recalled {
            // The deputies are executing calls: the request belongs to an aborted migration, or the guest is lying.
            Err(MoveError::NotComingHome)
        } else if let Some((memory, _)) = plan.announced_shared_object() {
            let empty_pages: Vec<_> = plan.empty_pages.iter().map(|run| run.start..run.end()).collect();
            let file = family.shared_memory().prepare_restore(memory, plan.is_new_program, &empty_pages);
            file.map(|file| file.map(|(file, bytes)| PageSink::for_file(file, bytes))).map_err(Into::into)
        } else {
            let pid = pid.to_local_at_home();
            let prepared = self.prepare_page_target(pid, &plan, family);
            if plan.is_frozen
                && let Some(deputy) = &mut family.deputy
            {
                deputy.mark_memory_unmapped(pid);
            }
            match prepared {
                Err(error) if !plan.is_frozen && has_exited(pid, family, programs) => {
                    let reason = describe(error);
                    tracing::debug!(%pid, reason, "skipping the memory of a process that has exited");
                    Ok(None)
                }
                other => other.map(Some),
            }
        };
        // The receiver is gone if the transfer was cancelled.
        let _ = done.send(target.map_err(Into::into));
    }

    pub(in crate::home) fn prepare_page_target(
        &mut self,
        pid: LocalPid,
        plan: &LayoutPlan,
        family: &mut Family,
    ) -> Result<PageSink, MoveError> {
        let LayoutPlan { layout, is_new_program, empty_pages, is_frozen } = plan;
        let reserved_region = family.reserved_region.ok_or(MoveError::AlreadyHome)?;
        let (staging, waiter) = (self.0.entry(pid).or_default(), &family.waiter);
        let deputy = family.deputy.as_mut().ok_or(MoveError::NoDeputies)?;
        let mut memory = Err(io::ErrorKind::NotFound.into());
        // Another thread could notice the descriptor that the deputy briefly needs for a userfaultfd.
        let (is_only_thread, mut filler) = (deputy.threads.count() == 1, None);
        deputy.with_any_thread_stopped::<BuildError>(pid, |task| {
            // Once the thread runs again, it may execute a setuid program, whose memory the guest must not write.
            memory = open_memory(pid);
            let mut remote = Injector::with_trap_code(waiter, task, reserved_region.code_address())?;
            if *is_new_program {
                staging.clear(&mut remote)?;
            }
            if !is_frozen {
                staging.map_missing(&mut remote, layout, empty_pages)?;
                if *is_new_program && is_only_thread {
                    filler = fill_with_uffd(&mut remote, pid, staging);
                }
                return Ok(remote.into_thread()?);
            }
            let task = remote.into_thread()?;
            return_home::apply_layout(pid, task, (layout, empty_pages), reserved_region, staging, waiter)
        })?;
        let staged = (!is_frozen).then(|| staging.ranges());
        let mut forbidden = vec![reserved_region.range()];
        if *is_frozen && (deputy.processes.has_home_shared(pid) || family.is_alone()) {
            forbidden.extend(shared::mapped_ranges(pid)?);
        }
        Ok(PageSink { memory: memory?, uffd: None, staging: staged, forbidden, filler, file_bytes: None })
    }

    /// Drops the record of the temporary mappings of a process that has exited or called `execve`.
    pub(crate) fn remove_process(&mut self, pid: LocalPid) {
        self.0.remove(&pid);
    }

    /// Frees the memory that the deputies have received for a migration home that was aborted.
    pub(in crate::home) fn free_all(&mut self, family: &mut Family, transfers: &Transfers) {
        let Some(reserved_region) = family.reserved_region else { return };
        transfers.stop_receiving();
        family.shared_memory().free_stale_content();
        for (pid, mut staging) in std::mem::take(&mut self.0) {
            let Some(deputy) = &mut family.deputy else { return };
            let cleared = deputy.with_any_thread_stopped::<TraceError>(pid, |task| {
                let mut remote =
                    Injector::with_trap_code(&family.waiter, task, reserved_region.code_address())?;
                staging.clear(&mut remote)?;
                remote.into_thread()
            });
            if let Err(error) = cleared {
                tracing::warn!(%pid, %error, "cannot free the memory of an aborted migration; it stays \
                    allocated until the deputy exits");
            }
        }
    }
}

fn fill_with_uffd(remote: &mut Injector<'_>, pid: LocalPid, staging: &StagingMap) -> Option<MemoryFiller> {
    let ranges = staging
        .ranges()
        .into_iter()
        .map(|range| range.staged_at..range.staged_at + (range.end - range.start));
    MemoryFiller::new(ranges, || {
        let fd = open_user_mode_uffd(remote, pid).ok()??;
        uffd::enable_features(fd.as_fd(), UffdUse::TrackWrites).ok().map(|()| fd)
    })
}

/// Returns whether a process of the family has exited. One that is in the middle of `execve` has not.
fn has_exited(pid: LocalPid, family: &mut Family, programs: &PendingExecs) -> bool {
    family.collect_wait_statuses();
    !programs.contains(pid) && family.deputy.as_ref().is_some_and(|deputy| !deputy.is_alive(pid))
}
