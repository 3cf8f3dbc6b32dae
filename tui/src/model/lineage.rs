//! A process's place in its run.

use serde::{Deserialize, Serialize};

use super::ProcessRef;

/// Where a process comes from, and what keeps it at home.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lineage {
    /// The process that is described.
    pub process: ProcessRef,
    /// The PID of its parent at home, if that is managed too.
    pub parent: Option<u32>,
    /// The job or task that it belongs to, such as `71` or `71_3`.
    pub job: Option<String>,
    /// Why it cannot migrate, if that is known.
    pub hold: Option<String>,
    /// Whether it is pinned, or was moved by hand, and so does not migrate by load.
    pub pinned: bool,
}
