//! Identifies the process that runs the program of an attempt.

use std::path::PathBuf;

use machine::mark::RunMark;
use machine::procfs;
use migration::arrive::cgroups::TaskCgroup;
use serde::{Deserialize, Serialize};

/// The identity of the process that runs a job's program, which stays unique when its PID is reused.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartedProcess {
    /// Process ID.
    pub pid: u32,
    /// Start time, which distinguishes the process from a later one with the same PID.
    pub start_ticks: u64,
    /// Boot ID, which distinguishes the process from one of another boot.
    pub boot_id: String,
    /// PID and start time of the job's parent, which adopts the program's orphans. Releases up to 162d9ef omit it.
    #[serde(default)]
    pub subreaper: Option<(u32, u64)>,
    /// User ID of the job's owner. Releases up to 162d9ef omit it.
    #[serde(default)]
    pub owner: Option<u32>,
    /// CPU time of the earlier attempts that the job's parent has supervised, in clock ticks.
    #[serde(default)]
    pub earlier_reaped_ticks: u64,
    /// The cgroup in which the kernel counts the task's memory, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cgroup: Option<PathBuf>,
    /// Whether the job's parent answers requests to suspend the program. Those of release 0.2.0 do not.
    #[serde(default)]
    pub can_be_suspended: bool,
    /// Whether the job's parent can keep the processes of a suspended program. Those of release 0.3.0 kill them.
    #[serde(default)]
    pub can_be_kept: bool,
    /// Whether the program has been restored from a checkpoint.
    #[serde(default)]
    pub is_resumed: bool,
    /// How the restored program differs from the saved one, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_warning: Option<String>,
}

impl StartedProcess {
    /// Captures the identity of a process.
    pub(crate) fn from_process(process: &procfs::Process) -> StartedProcess {
        let procfs::Process { pid, start_ticks, .. } = *process;
        StartedProcess {
            pid,
            start_ticks,
            boot_id: procfs::boot_id(),
            subreaper: None,
            owner: None,
            earlier_reaped_ticks: 0,
            cgroup: None,
            can_be_suspended: false,
            can_be_kept: false,
            is_resumed: false,
            restore_warning: None,
        }
    }

    /// Describes the program of user `owner` below the job's `parent`.
    pub(crate) fn below(
        parent: &procfs::Process,
        program: &procfs::Process,
        owner: u32,
        cgroup: Option<&TaskCgroup>,
    ) -> StartedProcess {
        StartedProcess {
            subreaper: Some((parent.pid, parent.start_ticks)),
            owner: Some(owner),
            earlier_reaped_ticks: parent.children_cpu_ticks,
            cgroup: cgroup.map(|cgroup| cgroup.dir().to_owned()),
            can_be_suspended: true,
            can_be_kept: true,
            ..StartedProcess::from_process(program)
        }
    }

    /// Returns the process if it is still alive.
    #[must_use]
    pub fn process(&self) -> Option<procfs::Process> {
        let process = procfs::process(self.pid).filter(procfs::Process::has_live_thread)?;
        (process.start_ticks == self.start_ticks && procfs::boot_id() == self.boot_id).then_some(process)
    }

    /// Returns whether `process` has the program's PID and start time.
    pub(crate) fn is_same_process(&self, process: &procfs::Process) -> bool {
        (process.pid, process.start_ticks) == (self.pid, self.start_ticks)
    }

    /// Returns the mark, stored in an unused resource limit, that identifies the program and its descendants as one
    /// run.
    #[must_use]
    pub fn run_mark(&self) -> RunMark {
        RunMark::new(self.pid, self.start_ticks)
    }
}
