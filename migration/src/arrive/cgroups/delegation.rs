//! The subtree of control groups that systemd delegates to homing.
//!
//! systemd is the only writer of its tree, except below a unit with `Delegate=` (its `docs/CGROUP_DELEGATION.md`). The
//! agent's own unit cannot be that one: each start of a unit disables the controllers of its subgroups, which would
//! remove the limits of running guests. So guests have a unit that is never restarted:
//!
//! ```text
//! ├── system.slice/homing.service     the agent, wardens and jobs; no subgroups
//! └── homing-guests.service           delegated
//!     ├── idle                        the process that keeps the unit active
//!     └── homing-guest-NODE-WARDEN    one family
//! ```

use std::fs;
use std::io;
use std::path::Path;

use machine::cgroup::{is_systemd_booted, membership_file};

use super::enable_controllers;
use super::hierarchy::{Hierarchy, delegated_hierarchy};

/// The part of this machine's control groups that homing may write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Delegation {
    /// The systemd unit for guest processes is active and has a delegated cgroup subtree. Holds the text of
    /// `/proc/PID/cgroup` with which the unit's process was started.
    SystemdUnit(String),
    /// systemd manages the cgroups and has delegated none. homing creates cgroups near its own all the same, because
    /// guest processes without limits would be worse than cgroups that systemd may undo.
    NotDelegated,
    /// There is no systemd, so homing creates groups near its own.
    NoSystemd,
}

impl Delegation {
    /// Detects whether systemd has delegated a cgroup subtree to homing on this machine.
    #[must_use]
    pub fn current() -> Delegation {
        match fs::read_to_string(DELEGATION_FILE) {
            Ok(groups) => Delegation::SystemdUnit(groups),
            Err(_) if is_systemd_booted() => Delegation::NotDelegated,
            Err(_) => Delegation::NoSystemd,
        }
    }
}

/// Makes this process's cgroups the subtree for guests, and records that for the wardens.
///
/// # Errors
/// When this is not the main process of a unit, or a group cannot be written.
pub fn accept_delegation() -> io::Result<()> {
    let (mounts, groups) =
        (fs::read_to_string("/proc/self/mountinfo")?, fs::read_to_string("/proc/self/cgroup")?);
    let hierarchies: Vec<Hierarchy> =
        mounts.lines().filter_map(|mount| delegated_hierarchy(mount, &groups)).collect();
    if hierarchies.is_empty() {
        return Err(io::Error::other(format!("this process is not in the control group of {GUESTS_UNIT}")));
    }
    for Hierarchy { parent, exit_cgroup: own, .. } in &hierarchies {
        // In version 2, a group with processes cannot enable controllers for its subgroups.
        fs::create_dir_all(own)?;
        fs::write(membership_file(own), "0")?;
        enable_controllers(parent);
    }
    let draft = Path::new(DELEGATION_FILE).with_extension("new");
    fs::write(&draft, groups)?;
    fs::rename(draft, DELEGATION_FILE)
}

/// The systemd unit whose cgroup subtree holds the guest processes.
pub const GUESTS_UNIT: &str = "homing-guests.service";

/// The child cgroup for those processes of [`GUESTS_UNIT`] that belong to no family.
pub(super) const IDLE_SUBGROUP: &str = "idle";

/// File that records the cgroup subtree delegated to [`GUESTS_UNIT`]. It is in the unit's `RuntimeDirectory=`, which
/// systemd removes when the unit stops.
const DELEGATION_FILE: &str = "/run/homing-guests/cgroup";
