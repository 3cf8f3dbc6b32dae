//! The node, boot and time of a checkpoint. These types are stored data too.

use machine::procfs;
use serde::{Deserialize, Serialize};

/// Where and when a tree was saved.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The user of all processes.
    pub uid: u32,
    /// The command line of the first process.
    pub command: String,
    /// The host name.
    pub host: String,
    /// The release of the kernel.
    pub kernel: String,
    /// The time of the checkpoint.
    pub unix_ms: u64,
    /// When the program was first started, before any restore.
    pub started_unix_ms: u64,
    pub(crate) boot_id: String,
    /// The start time of the node's init, if it is known. A container keeps its boot ID when it reboots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) init_start_ticks: Option<u64>,
    /// The PID and start time of the first process, as its node saw them.
    pub(crate) program: (u32, u64),
}

impl Origin {
    pub(crate) fn own_init_start_ticks() -> Option<u64> {
        procfs::process(1_u32).map(|init| init.start_ticks)
    }

    /// Returns whether this node, which may be a container, is the one of the checkpoint and has not rebooted since.
    pub(crate) fn is_this_boot(&self) -> bool {
        self.boot().is_same(&Boot::current())
    }

    pub(crate) fn boot(&self) -> Boot {
        Boot { id: self.boot_id.clone(), init_start_ticks: self.init_start_ticks }
    }
}

/// One boot of a node, which may be a container.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Boot {
    id: String,
    init_start_ticks: Option<u64>,
}

impl Boot {
    /// Returns the present boot.
    #[must_use]
    pub fn current() -> Boot {
        Boot { id: procfs::boot_id(), init_start_ticks: Origin::own_init_start_ticks() }
    }

    /// Returns when the present boot began.
    #[must_use]
    pub fn start_unix_ms() -> Option<u64> {
        Origin::own_init_start_ticks().map(procfs::start_unix_ms)
    }

    /// Returns whether both are the same boot, as far as is known.
    #[must_use]
    pub fn is_same(&self, other: &Boot) -> bool {
        let inits = self.init_start_ticks.zip(other.init_start_ticks);
        self.id == other.id && inits.is_none_or(|(own, other)| own == other)
    }
}
