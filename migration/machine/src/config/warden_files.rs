//! The files in which a warden leaves information for its agent.

use std::path::{Path, PathBuf};

/// Returns the path of a file of a process's home warden. `kind` is the file name extension.
#[must_use]
pub fn home_warden_file(wardens: &Path, pid: u32, start_ticks: u64, kind: &str) -> PathBuf {
    wardens.join(format!("home-{pid}-{start_ticks}.{kind}"))
}

/// Extension of the file beside a home warden's socket that records why its family was lost. It is written before the
/// processes exit and stays until they are reaped; then the agent reports the loss and removes it.
pub const LOST_EXTENSION: &str = "lost";

/// Extension used instead of [`LOST_EXTENSION`] if the agent has already reported that the family was lost.
pub const LOSS_REPORTED_EXTENSION: &str = "known-lost";

/// Extension of the file beside a home warden's socket that names a program that came home by itself, with the reason
/// on the next line. It exists until the agent has reported it.
pub const CAME_HOME_EXTENSION: &str = "came-home";

/// Extension of the file beside a guest warden's socket that records that the warden exited because home stopped
/// responding.
pub const HOME_UNREACHABLE_EXTENSION: &str = "unheard";

/// Extension of the file beside a guest warden's socket that holds its family's CPU time. It outlives the warden until
/// an agent has read it.
pub const CPU_TIME_EXTENSION: &str = "cpu-time";
