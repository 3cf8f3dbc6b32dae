//! The constants of a home warden: its first process, its key and its node's settings.

use std::io;
use std::path::Path;
use std::sync::Arc;

use ipc_home::confinement::ConfinementPolicy;
use machine::away_task::AwayMark;
use machine::config::LOST_EXTENSION;
use machine::pid::LocalPid;
use machine::procfs::{self, Process};
use machine::reason::Reason;
use machine::sys::Errno;
use machine::time_namespace::{ClockOffsets, Clocks};
use migration::leave::sharers;
use transport::ProcessId;
use transport::identity::WardenKey;

use super::error::MoveError;
use crate::settings::WardenSettings;
use crate::{LossRecord, confined};

pub(super) struct WardenContext {
    /// PID of the family's first process.
    pub(super) pid: LocalPid,
    pub(super) first_process: ProcessId,
    /// The first process when this warden started.
    pub(super) first_at_start: Option<Process>,
    /// The offsets of the family's time namespace, such as that of a program that was restored after a reboot.
    pub(super) clock_offsets: ClockOffsets,
    /// How far the family's clocks are ahead of this warden's.
    pub(super) clock_lead: ClockOffsets,
    pub(super) settings: WardenSettings,
    pub(super) key: Arc<WardenKey>,
}

impl WardenContext {
    /// Returns the directory with the files of this node's wardens.
    pub(super) fn wardens_dir(&self) -> &Path {
        self.settings.control_socket.parent().unwrap_or(Path::new("/"))
    }

    /// Reads the clocks that the family has at home.
    pub(super) fn family_clocks(&self) -> Result<Clocks, Errno> {
        Ok(Clocks::now()?.shifted(self.clock_lead))
    }

    /// Returns the mark that exists while the family is a task whose memory is not reserved at home.
    pub(super) fn away_mark(&self) -> AwayMark {
        AwayMark::new(self.wardens_dir(), (self.first_process.pid, self.first_process.start_ticks))
    }

    /// Returns the restrictions that the program was started with, if it is confined.
    pub(super) fn confinement(&self) -> io::Result<Option<ConfinementPolicy>> {
        confined::policy_of(self.wardens_dir(), self.pid.get())
    }

    /// Returns the reasons why a process cannot be in the same family as the first process.
    pub(super) fn obstacles_to_joining_family(&self, pid: LocalPid) -> io::Result<Vec<String>> {
        let mut reasons = Vec::new();
        // The offsets of an exiting process read as zero, so its namespace is checked afterwards.
        if ClockOffsets::of(pid) != self.clock_offsets && procfs::namespace(pid, "time").is_some() {
            reasons.push("its time namespace differs from the family's".to_owned());
        }
        if pid != self.pid {
            if procfs::real_uid(pid)? != procfs::real_uid(self.pid)? {
                reasons.push("it belongs to another user".to_owned());
            }
            if confined::policy_of(self.wardens_dir(), pid.get())? != self.confinement()? {
                reasons.push("its confinement differs from the family's".to_owned());
            }
        }
        Ok(reasons)
    }

    /// Adds the name of the process that cannot migrate to an error, unless it is the family's first process.
    pub(super) fn name_process_in_error(&self, pid: LocalPid, error: MoveError) -> MoveError {
        if pid == self.pid {
            return error;
        }
        let name = procfs::command(pid).unwrap_or_default();
        MoveError::SharerCannotLeave { pid, name, source: Box::new(error) }
    }

    /// Adds the name of a process to the reason why it cannot migrate, unless it is the family's first process.
    pub(super) fn name_process_in_obstacle(&self, pid: LocalPid, reason: Reason) -> Reason {
        self.name_process_in_error(pid, MoveError::Obstacle(reason)).into_reason()
    }

    /// Returns whether a process that shares memory with the family's first is exiting. The others then migrate without
    /// it.
    pub(super) fn is_exiting_memory_sharer(&self, pid: LocalPid) -> bool {
        pid != self.pid && sharers::is_exiting(pid)
    }

    /// Returns the first process as it is now, or as it was at the start if it is gone.
    pub(super) fn last_known_first_process(&self) -> Option<Process> {
        let current =
            procfs::process(self.pid).filter(|now| now.start_ticks == self.first_process.start_ticks);
        current.or_else(|| self.first_at_start.clone())
    }

    /// Writes a report on the first process for the agent. `kind` is the extension of the file.
    pub(super) fn write_report_file(&self, kind: &str, text: &str) {
        let path = self.settings.control_socket.with_extension(kind);
        LossRecord::new(self.last_known_first_process().as_ref(), text).write(&path);
    }

    /// Reports the loss of these members to the agent. If they are all gone, the first process stands for the family.
    pub(super) fn write_loss_of(&self, lost: &[Process], text: &str) {
        if lost.is_empty() {
            self.write_report_file(LOST_EXTENSION, text);
        }
        lost.iter().for_each(|process| LossRecord::write_for(self.wardens_dir(), process, text));
    }
}
