//! View type for the position of a process in its run's process tree.

use serde::{Deserialize, Serialize};

use super::ProcessRef;

/// The parent and job of a process, and what prevents its migration.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The process that is described.
    pub process: ProcessRef,
    /// PID of the parent at home, if the parent is managed too.
    pub parent: Option<u32>,
    /// The job or task that the process belongs to, such as `71` or `71_3`.
    pub job: Option<String>,
    /// Why the process cannot migrate, if known.
    pub hold: Option<String>,
    /// Whether the process is pinned or was moved manually, so that load balancing leaves it alone.
    pub pinned: bool,
}
