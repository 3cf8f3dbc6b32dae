//! The identity of this warden and its family, and the status that it publishes under that identity.

use std::fs::File;
use std::io::Write;
use std::sync::Arc;

use ipc_home::guest::GuestFamily;
use machine::config::{CPU_TIME_EXTENSION, HOME_UNREACHABLE_EXTENSION};
use transport::identity::WardenKey;
use transport::{Epoch, wire};

use super::reports::refused_calls;
use crate::control::{GuestCpuTime, Offer, ProcessStatus, WardenStatus};
use crate::files::write_atomically;
use crate::settings::WardenSettings;

/// The guest warden's settings, key and family, which are fixed for its whole life.
pub(super) struct WardenContext {
    pub(super) settings: WardenSettings,
    /// Home's offer, which names the family and its home warden.
    pub(super) offer: Offer,
    pub(super) key: Arc<WardenKey>,
}

impl WardenContext {
    pub(super) fn status(&self, epoch: Epoch, moving: bool, guest: Option<&mut GuestFamily>) -> WardenStatus {
        let (pid, node) = (std::process::id(), &self.settings.node_name);
        let mut status = WardenStatus {
            epoch,
            moving,
            ..WardenStatus::new(pid, self.key.hash(), self.offer.process, &self.offer.home_name, node)
        };
        if let Some(guest) = guest {
            (status.calls, status.call_bytes) = guest.bodies.uplink.calls_and_bytes();
            status.refused_calls = refused_calls(guest);
            let processes = guest.bodies.processes.iter().map(|(pid, process)| ProcessStatus {
                pid: pid.get(),
                local_pid: process.outer_pid.get(),
                command: machine::procfs::command(process.outer_pid).unwrap_or_default(),
                threads: u32::try_from(guest.bodies.thread_count(*pid)).unwrap_or(u32::MAX),
            });
            status.processes = processes.collect();
        }
        status
    }

    /// Writes the family's CPU time to a file, where the agent finds the final figure after this warden has exited.
    pub(super) fn publish_cpu_time(&self, guest: Option<&mut GuestFamily>) {
        let Some(time) = guest.map(|guest| guest.bodies.cpu_time()) else { return };
        let cpu_ms = u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
        let cpu_time = GuestCpuTime { family: self.offer.process, warden: std::process::id(), cpu_ms };
        let path = self.settings.control_socket.with_extension(CPU_TIME_EXTENSION);
        // On a full file system, only the block that the agent has allocated can be written.
        if let Ok(bytes) = wire::to_vec(&cpu_time)
            && write_atomically(&path, &bytes).is_err()
            && let Err(error) =
                File::options().write(true).open(&path).and_then(|mut file| file.write_all(&bytes))
        {
            tracing::debug!(%error, "cannot write the family's CPU time file");
        }
    }

    /// Writes a marker file that tells the agent that the lease expired. Otherwise the leftover socket would look like
    /// a killed warden.
    pub(super) fn publish_lease_expiry(&self) {
        let marker = self.settings.control_socket.with_extension(HOME_UNREACHABLE_EXTENSION);
        if let Err(error) = std::fs::write(&marker, "") {
            tracing::warn!(
                path = %marker.display(),
                %error,
                "cannot write the lease expiry marker; the agent will report a wrong cause for this family's exit"
            );
        }
    }
}
