//! Reports that wardens leave in files, so that they survive a restart of the agent.

use std::fs;
use std::path::{Path, PathBuf};

use machine::config::{CAME_HOME_EXTENSION, CPU_TIME_EXTENSION, LOSS_REPORTED_EXTENSION, LOST_EXTENSION};
use machine::procfs;
use protocol::control::{CameHomeRecord, GuestCpuTime};
use transport::ProcessId;
use transport::wire;
use wardens::LossRecord;

use super::WardenSupervisor;

impl WardenSupervisor {
    /// Returns the families that were lost since the last call, as the PID of the first process and the report. Each
    /// loss is returned once, even if no agent was running when it happened.
    #[must_use]
    pub(crate) fn take_lost_families(&self) -> Vec<(u32, LossRecord)> {
        let take = |path: &PathBuf| {
            let (pid, start_ticks) = parse_file_name(path)?;
            // Keep the file while the process exists: a process that waits for it reads the reason first.
            if procfs::process(pid).is_some_and(|process| process.start_ticks == start_ticks) {
                return None;
            }
            let record = LossRecord::decode(&fs::read_to_string(path).ok()?);
            fs::remove_file(path).ok()?;
            Some((pid, record))
        };
        self.files_with_extension(LOSS_REPORTED_EXTENSION).iter().filter_map(take).for_each(drop);
        self.files_with_extension(LOST_EXTENSION).iter().filter_map(take).collect()
    }

    /// Returns the CPU time of each guest family, as its warden has written it to a file, and whether it is final
    /// because the family has left. A final time is returned only once. Wardens whose socket `is_idle` accepts are
    /// left out.
    #[must_use]
    pub(crate) fn read_guest_cpu_times(&self, is_idle: impl Fn(&Path) -> bool) -> Vec<(GuestCpuTime, bool)> {
        let read = |path: &PathBuf| {
            let socket = Some(path.with_extension("sock")).filter(|socket| !is_idle(socket))?;
            // A warden writes the file for the last time before it removes its socket.
            let is_final = !socket.exists();
            let bytes = fs::read(path).ok()?;
            if is_final {
                fs::remove_file(path).ok()?;
            }
            Some((wire::decode(&bytes).ok()?, is_final))
        };
        self.files_with_extension(CPU_TIME_EXTENSION).iter().filter_map(read).collect()
    }

    /// Returns the families that came home without a request from the agent since the last call, by first process. Each is
    /// returned once, even if no agent was running at the time.
    #[must_use]
    pub(crate) fn take_homecomings(&self) -> Vec<(ProcessId, CameHomeRecord)> {
        let take = |path: &PathBuf| {
            let bytes = fs::read(path).ok()?;
            fs::remove_file(path).ok()?;
            let (pid, start_ticks) = parse_file_name(path)?;
            Some((ProcessId { home: self.node_id, pid, start_ticks }, CameHomeRecord::decode(&bytes)?))
        };
        self.files_with_extension(CAME_HOME_EXTENSION).iter().filter_map(take).collect()
    }
}

/// Parses the PID and start time of a process from the name of one of its home warden's files.
pub(super) fn parse_file_name(file: &Path) -> Option<(u32, u64)> {
    let mut name = file.file_stem()?.to_str()?.split('-').skip(1);
    Some((name.next()?.parse().ok()?, name.next()?.parse().ok()?))
}
