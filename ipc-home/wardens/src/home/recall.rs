//! The steps of a migration from a guest to home, in which the deputies become the program again.

use std::fs::File;
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::Arc;

use handoff::Digest;
use ipc_home::deputy::Deputy;
use machine::sys::signal;
use migration::arrive::stub::BuildError;
use migration::back::homecoming;
use migration::back::staging::Staging;
use migration::back::timeouts::{self, TimedWait};
use migration::cpu;
use migration::process::remote::Remote;
use migration::process::reserved_region::ReservedRegion;
use migration::process::tracee::TraceError;
use migration::travel::image::{FamilyImage, ProcessImage};

use super::HomeWarden;
use super::peer::STEP_TIMEOUT;
use super::shared_opens::OpenWatcher;
use super::state::describe_exit;
use crate::bulk::{DIALLED_BY_HOME, MappingRequest, Target};
use crate::common::{describe, reachable_address, timeout_unless_progressing};
use crate::memory::LayoutPlan;
use crate::messages::ToGuest;

impl HomeWarden {
    /// Prepares to receive memory. Home opens the connection itself, because it may not be reachable from outside.
    pub(super) async fn expect_memory(&mut self) -> Result<(), String> {
        let transfer = self.current_move()?.transfer;
        let current_guest = self.current_guest().ok_or("the family is already at home")?;
        let (guest, pull_address) = (current_guest.accept.key, current_guest.pull_address());
        let connection = current_guest.connection.clone();
        let bulk = self.bulk()?;
        bulk.allow(guest);
        bulk.expect(transfer);
        let mut pages = reachable_address(&connection, bulk.addr());
        if let Some(pull_address) = pull_address {
            let dialled = bulk.dial(pull_address, guest);
            match self.wait_for_bulk(dialled).await {
                Ok(()) => pages = DIALLED_BY_HOME,
                Err(reason) => tracing::info!(
                    reason,
                    "cannot connect to the guest to fetch memory; the guest must connect to home instead"
                ),
            }
        }
        self.current_move()?.pages = Some(pages);
        Ok(())
    }

    /// Stops the deputies from executing calls, now that the bodies are frozen.
    pub(super) fn recall_deputies(&mut self, guest: u64) -> Result<(), String> {
        self.deputy
            .as_mut()
            .ok_or("the family has no deputy processes at home")?
            .recall()
            .map_err(describe)?;
        // Processes that have died in the meantime must not be restored at home.
        self.reap();
        self.apply_effects();
        for pid in std::mem::take(&mut self.exited_pids) {
            self.guests.send(guest, ToGuest::KillBody { pid, transfer: None })?;
        }
        Ok(())
    }

    /// Waits until the memory has arrived and been verified, and until every thread at home is stopped and ready. No
    /// thread runs yet.
    pub(super) async fn accept_at_home(&mut self, expected_digest: Digest) -> Result<(), String> {
        let moving = self.current_move()?;
        let (transfer, family) = (moving.transfer, moving.family.clone());
        let received = self.bulk()?.wait_complete(transfer);
        // Use a timeout, because nothing else detects a broken memory connection while the guest warden is alive.
        let progress = Arc::clone(&self.progress);
        let memory_digest =
            timeout_unless_progressing(STEP_TIMEOUT, 1, || progress.get().1, self.wait_for_bulk(received))
                .await;
        let memory_digest = memory_digest.ok_or_else(|| {
            format!("no memory has arrived from the guest for {} s", STEP_TIMEOUT.as_secs())
        })??;
        if memory_digest.finish_with(&family).map(Digest).map_err(describe)? != expected_digest {
            return Err(describe(crate::bulk::TransferError::DigestMismatch));
        }
        cpu::check_registers(&family).map_err(describe)?;
        self.check_deputies(&family).await?;
        if self.wait_for_clocks().await? {
            // Signals may have arrived meanwhile.
            self.check_deputies(&family).await?;
        }
        Ok(())
    }

    /// Checks that the deputies can take over the family's threads and signals.
    async fn check_deputies(&mut self, family: &FamilyImage) -> Result<(), String> {
        self.wait_for_matching_threads(family).await?;
        // A thread that is not ready when the others are released would stay stopped forever.
        self.wait_for_threads("some threads at home did not stop in time", Deputy::unavailable_threads)
            .await?;
        self.deputy
            .as_ref()
            .ok_or("the family has no deputy processes at home")?
            .check_signal_queue_space(family)
            .map_err(|error| error.to_string())
    }

    pub(super) fn release_all(&mut self) -> Result<(), String> {
        let reserved_region = self.reserved_region.ok_or("the family is already at home")?;
        self.shared().trim();
        let mut waits = Vec::new();
        for mut image in std::mem::take(&mut self.current_move()?.family).processes {
            self.deputy.iter().for_each(|deputy| deputy.copy_deadlines_to(&mut image));
            waits.extend(timeouts::tag_calls(&mut image));
            self.release_process(image, reserved_region);
        }
        spawn_deadline_helper(&waits);
        Ok(())
    }

    /// Clears the remote state once the family runs natively at home.
    pub(super) fn finish_homecoming(&mut self) {
        self.deputy = None;
        self.reserved_region = None;
        self.open_watcher = OpenWatcher::default();
        if let Some(bulk) = &self.bulk {
            // Close the transfer's files, or the next warden would see this one as an outsider that has the shared
            // memory open.
            bulk.expect(self.transfers + 1);
        }
        self.staging.clear();
        self.exited_pids.clear();
        self.call_streams.clear();
    }

    /// Aborts a migration home, so that the deputies execute calls again.
    pub(super) fn resume_deputies(&mut self) {
        if let Some(deputy) = &mut self.deputy {
            deputy.cancel_recall();
        }
        self.clear_staging();
        self.apply_effects();
    }

    /// Restores one process and lets it run natively. The migration is already committed, so the others continue even
    /// if this fails.
    fn release_process(&mut self, mut image: ProcessImage, reserved_region: ReservedRegion) {
        let Some(deputy) = &mut self.deputy else { return };
        let pid = image.pid;
        let threads = deputy.take_threads(pid);
        deputy.move_signals_to_image(&mut image);
        match homecoming::restore_and_detach(image, threads, reserved_region, &self.waiter) {
            Ok(()) => {}
            // The process was killed just now.
            Err(BuildError::Trace(TraceError::Died(_))) if describe_exit(pid).is_some() => {}
            Err(error) => {
                tracing::error!(
                    pid,
                    error = describe(error),
                    "cannot restore the process at home; killing it"
                );
                // The process may have exited already.
                let _ = signal::kill(pid, libc::SIGKILL);
            }
        }
    }

    /// Sets up the mappings that a deputy needs for incoming memory: staging mappings while the body runs, and the
    /// body's own mappings once it is frozen.
    pub(super) fn set_up_mappings(&mut self, mapping_request: MappingRequest) {
        if let Some((memory, _)) = mapping_request.plan.shared_memory() {
            let empty_pages: Vec<_> =
                mapping_request.plan.empty_pages.iter().map(|run| run.start..run.end()).collect();
            let file_result = match self.is_coming_home() {
                true => self
                    .shared()
                    .prepare_restore(memory, mapping_request.plan.is_new_program, &empty_pages)
                    .map_err(describe),
                false => Err("no migration home is in progress".to_owned()),
            };
            let target =
                file_result.map(|file| file.map(|memory| Target { memory, uffd: None, staged: None }));
            let _ = mapping_request.done.send(target.map_err(Into::into));
            return;
        }
        let MappingRequest {
            pid,
            plan: LayoutPlan { layout, is_new_program, empty_pages, is_frozen },
            done,
            transfer: _,
        } = mapping_request;
        if !self.is_coming_home() {
            // The request belongs to an aborted migration, and the deputies are executing calls again.
            let _ = done.send(Err("no migration home is in progress".into()));
            return;
        }
        let result = self.prepare_target(pid, is_frozen, |home, task| {
            let (reserved_region, staging) = (home.reserved_region, home.staging);
            let mut remote = Remote::trapping(home.waiter, task, reserved_region.code())?;
            if is_new_program {
                staging.clear(&mut remote)?;
            }
            if !is_frozen {
                staging.extend(&mut remote, &layout, &empty_pages)?;
            }
            let task = remote.release()?;
            if is_frozen {
                return homecoming::apply_layout(
                    pid,
                    task,
                    (&layout, &empty_pages),
                    reserved_region,
                    staging,
                    home.waiter,
                );
            }
            Ok(task)
        });
        if is_frozen && let Some(deputy) = &mut self.deputy {
            deputy.mark_cleared(pid);
        }
        let result = match result {
            Err(reason) if !is_frozen && self.has_exited(pid) => {
                tracing::debug!(pid, reason, "skipping the memory of a process that has exited");
                Ok(None)
            }
            other => other.map(Some),
        };
        // The receiver is gone if the transfer was cancelled.
        let _ = done.send(result.map_err(Into::into));
    }

    /// Returns whether a process of the family has exited. One that is in the middle of `execve` has not.
    fn has_exited(&mut self, pid: u32) -> bool {
        self.reap();
        !self.programs.contains(pid) && self.deputy.as_ref().is_some_and(|deputy| !deputy.is_alive(pid))
    }

    fn prepare_target(
        &mut self,
        pid: u32,
        is_frozen: bool,
        work: impl FnOnce(
            MappingContext<'_>,
            migration::process::tracee::Stopped,
        ) -> Result<migration::process::tracee::Stopped, BuildError>,
    ) -> Result<Target, String> {
        let reserved_region = self.reserved_region.ok_or("the family is already at home")?;
        let staging = self.staging.entry(pid).or_default();
        let context = MappingContext { reserved_region, staging, waiter: &self.waiter };
        let deputy = self.deputy.as_mut().ok_or("the family has no deputy processes at home")?;
        deputy.with_thread(pid, |task| work(context, task)).map_err(describe)?;
        let staged = (!is_frozen).then(|| self.staging.get(&pid).map(|staging| staging.ranges()));
        let path = format!("/proc/{pid}/mem");
        let memory = File::options().read(true).write(true).open(path).map_err(describe)?;
        Ok(Target { memory, uffd: None, staged: staged.flatten() })
    }

    /// Frees the staged memory of an aborted migration home.
    fn clear_staging(&mut self) {
        let Some(reserved_region) = self.reserved_region else { return };
        if let Some(bulk) = &self.bulk {
            bulk.expect(self.transfers + 1);
        }
        self.shared().free();
        for (pid, mut staging) in std::mem::take(&mut self.staging) {
            let Some(deputy) = &mut self.deputy else { return };
            let cleared = deputy.with_thread::<TraceError>(pid, |task| {
                let mut remote = Remote::trapping(&self.waiter, task, reserved_region.code())?;
                staging.clear(&mut remote)?;
                remote.release()
            });
            if let Err(error) = cleared {
                tracing::warn!(pid, %error, "cannot free the memory of an aborted migration; it stays allocated until the deputy \
                 exits");
            }
        }
    }
}

/// Starts the helper process that ends these blocked calls at their deadlines. It may outlive the warden.
pub(super) fn spawn_deadline_helper(waits: &[TimedWait]) {
    if waits.is_empty() {
        return;
    }
    let mut command = Command::new("/proc/self/exe");
    command.arg0("homing").arg(timeouts::VERB).args(waits.iter().map(TimedWait::to_string));
    if let Err(error) = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn() {
        tracing::warn!(%error, "cannot start the timeout helper; blocked system calls restart with their full timeout");
    }
}

/// The warden state that is needed to set up a deputy's mappings.
struct MappingContext<'a> {
    reserved_region: ReservedRegion,
    staging: &'a mut Staging,
    waiter: &'a migration::process::tracee::Waiter,
}
