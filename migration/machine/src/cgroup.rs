//! Escapes the cgroup that a service manager kills when it stops the agent.
//!
//! By default a service manager kills every process in the agent's cgroup, but wardens and job parents must survive. So
//! each of them leaves that cgroup as soon as it starts:
//!
//! ```text
//! services
//! ├── homing              the manager's: the agent
//! └── homing-outlives     wardens, job parents and their descendants
//! ```
//! The new cgroup is a sibling of the service's, so limits on their common parent still apply. The unit that ships with
//! homing makes the manager kill only the agent, and declares that in [`KILL_MODE_ENV_VAR`]. In that case all
//! processes stay, and the unit's limits apply to all of them.
//! On a machine with systemd, a process that has to leave asks for a scope instead, because systemd must be the only
//! writer of its tree.
//!
//! Only hierarchies that managers use to track processes matter: the cgroup v2 hierarchy, and named v1 hierarchies
//! without controllers.

mod mount;
mod scope;

use std::collections::BTreeSet;
use std::env;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::config::files_with_extension;
use crate::procfs;
use crate::user_process::PinnedProcess;

pub use mount::{CgroupMount, membership_file};

/// Returns whether systemd manages this machine, by the test of sd_booted(3).
#[must_use]
pub fn is_systemd_booted() -> bool {
    Path::new("/run/systemd/system").is_dir()
}

/// Moves this process, and thus its future children, out of the cgroup that a service manager would kill with the
/// agent. The new cgroup's path is recorded in `records` for later cleanup.
///
/// If that is not permitted, as in most containers, the process stays where it is.
#[must_use]
pub fn leave_agent_cgroup(records: &Path) -> CgroupGuard {
    if may_stay_in_agent_cgroup() {
        return CgroupGuard(Vec::new());
    }
    if is_systemd_booted() {
        if let Err(error) = scope::enter_new_scope(&[]) {
            tracing::warn!(%error, "cannot enter a systemd scope; stopping the agent's unit will kill this process too");
        }
        return CgroupGuard(Vec::new());
    }
    let text = |path| fs::read_to_string(path).unwrap_or_default();
    let (mounts, groups) = (text("/proc/self/mountinfo"), text("/proc/self/cgroup"));
    // Use a set, because a hierarchy may be mounted several times.
    let moves: BTreeSet<CgroupMove> =
        mounts.lines().filter_map(|mount| CgroupMove::plan(mount, &groups)).collect();
    let joined_cgroups: Vec<JoinedCgroup> = moves.iter().filter_map(CgroupMove::perform_or_warn).collect();
    if !joined_cgroups.is_empty() {
        let paths: String =
            joined_cgroups.iter().map(|joined| format!("{}\n", joined.path.display())).collect();
        let record = records.join(format!("{}.{CGROUP_RECORD_EXTENSION}", std::process::id()));
        // Append, because an earlier process with this PID may have recorded another cgroup.
        let written = File::options().create(true).append(true).open(&record);
        if let Err(error) = written.and_then(|mut file| file.write_all(paths.as_bytes())) {
            tracing::warn!(%error, "cannot record the cgroup {}; it will not be cleaned up", paths.trim_end());
        }
    }
    CgroupGuard(joined_cgroups)
}

/// Moves this process, which must have one thread, into the cgroups of another in every hierarchy.
///
/// # Errors
/// Fails if one of them differs from this process's and cannot be entered.
pub fn enter_cgroups_of(process: &PinnedProcess) -> io::Result<()> {
    let (mounts, own) = (procfs::read_text("/proc/self/mountinfo")?, procfs::read_text("/proc/self/cgroup")?);
    let wanted = process.read("cgroup")?;
    for line in wanted.lines().filter(|line| !own.lines().any(|same| same == *line)) {
        let controller = line.split([':', ',']).nth(1).unwrap_or_default();
        let has_controller = |tree: &CgroupMount<'_>| match tree.is_version_2 {
            true => controller.is_empty(),
            false => tree.options.split(',').any(|option| option == controller),
        };
        let mut trees = mounts.lines().filter_map(CgroupMount::parse).filter(has_controller);
        let group = trees.find_map(|tree| Some(tree.mount_point.join(tree.relative_path(line, |_| true)?)));
        fs::write(membership_file(&group.ok_or(io::ErrorKind::NotFound)?), "0")?;
    }
    Ok(())
}

/// Repeats `enter`, which creates a cgroup and joins it, because a concurrent cleanup may remove the cgroup as stale
/// while it is still empty.
///
/// # Errors
/// Returns the error of the last attempt.
pub fn enter_with_retries<T>(enter: impl Fn() -> io::Result<T>) -> io::Result<T> {
    (1..ENTER_ATTEMPTS_MAX).map(|_| enter()).find(Result::is_ok).unwrap_or_else(enter)
}

fn may_stay_in_agent_cgroup() -> bool {
    env::var_os(KILL_MODE_ENV_VAR).is_some_and(|mode| mode == KILL_MODE_AGENT_ONLY)
}

/// Under systemd, moves this process into a new scope in which it may create memory cgroups for its descendants.
///
/// # Errors
/// Fails if systemd cannot be reached or refuses, or if jobs would escape a restriction of the agent's unit there.
pub fn enter_scope_with_memory_controller() -> io::Result<()> {
    if may_stay_in_agent_cgroup()
        && let Some(restriction) = scope::restriction_of_own_unit()?
    {
        return Err(io::Error::other(format!("they would escape {restriction} of the agent's unit")));
    }
    scope::enter_new_scope(&["memory"])?;
    let (mounts, groups) =
        (fs::read_to_string("/proc/self/mountinfo")?, fs::read_to_string("/proc/self/cgroup")?);
    let unified = mounts.lines().filter_map(CgroupMount::parse).find(|tree| tree.is_version_2);
    let own =
        unified.and_then(|tree| Some(tree.mount_point.join(tree.relative_path(&groups, str::is_empty)?)));
    let is_new_scope = |own: &PathBuf| {
        own.file_name()
            .is_some_and(|name| name.as_encoded_bytes().starts_with(SURVIVOR_CGROUP_NAME.as_bytes()))
    };
    // In version 2, a cgroup with processes cannot enable controllers for its children.
    let Some(leaf) = own.filter(is_new_scope).map(|own| own.join("parents")) else { return Ok(()) };
    fs::create_dir(&leaf)?;
    fs::write(membership_file(&leaf), "0")
}

/// Removes the empty ones among the cgroups that [`leave_agent_cgroup`] has recorded in the directory `records`.
pub fn remove_empty_cgroups(records: &Path) {
    for record in files_with_extension(records, CGROUP_RECORD_EXTENSION) {
        let paths = fs::read_to_string(&record).unwrap_or_default();
        // The kernel refuses to remove a cgroup that contains a process.
        let is_gone =
            |path| fs::remove_dir(path).err().is_none_or(|error| error.kind() == io::ErrorKind::NotFound);
        let remaining = paths.lines().filter(|path| !is_gone(*path)).count();
        if remaining == 0 {
            // On failure, the next cleanup tries again.
            let _ = fs::remove_file(record);
        }
    }
}

/// Guard that keeps this process outside the agent's cgroup. Dropping it at exit removes the new cgroup if this was its
/// last process.
#[derive(Debug)]
pub struct CgroupGuard(Vec<JoinedCgroup>);

#[derive(Debug)]
struct JoinedCgroup {
    path: PathBuf,
    /// The open process list of the original cgroup, used to move back.
    original_procs_file: File,
}

impl Drop for CgroupGuard {
    fn drop(&mut self) {
        for JoinedCgroup { path, original_procs_file } in &mut self.0 {
            // A cgroup that has other processes, or cannot be left, remains for the agent to clean up.
            let _ = original_procs_file.write_all(b"0").and_then(|()| fs::remove_dir(path));
        }
    }
}

/// A planned move of this process from the cgroup of the agent's service to a sibling cgroup.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CgroupMove {
    from: PathBuf,
    to: PathBuf,
}

impl CgroupMove {
    /// Plans the move from a line of `/proc/self/mountinfo` (proc_pid_mountinfo(5)) and the contents of
    /// `/proc/self/cgroup`. Returns `None` for a hierarchy that no manager uses for tracking, and for the root cgroup,
    /// which is never killed.
    fn plan(mount: &str, groups: &str) -> Option<CgroupMove> {
        let tree = CgroupMount::parse(mount)?;
        let name = match tree.is_version_2 {
            true => "",
            false => tree.options.split(',').find(|option| option.starts_with("name="))?,
        };
        let own: Vec<_> = tree.relative_path(groups, |controllers| controllers == name)?.iter().collect();
        if own.contains(&OsStr::new("..")) {
            return None;
        }
        let is_unit = |part: &&OsStr| {
            UNIT_SUFFIXES.iter().any(|kind| part.as_encoded_bytes().ends_with(kind.as_bytes()))
        };
        // A unit may have child cgroups, which are killed with it, so move next to the unit itself.
        let depth = own.iter().position(is_unit).or_else(|| own.len().checked_sub(1))?;
        let parent = tree.mount_point.join(own[..depth].iter().collect::<PathBuf>());
        let from = tree.mount_point.join(own.iter().collect::<PathBuf>());
        Some(CgroupMove { from, to: parent.join(SURVIVOR_CGROUP_NAME) })
    }

    /// Moves this process into the new cgroup, and logs a warning if that fails.
    fn perform_or_warn(&self) -> Option<JoinedCgroup> {
        let joined = enter_with_retries(|| self.perform());
        if let Err(error) = &joined {
            tracing::warn!(from = %self.from.display(), %error, "cannot leave the agent's cgroup; stopping the agent's service will kill this process too");
        }
        joined.ok()
    }

    fn perform(&self) -> io::Result<JoinedCgroup> {
        let original_procs_file = File::options().write(true).open(membership_file(&self.from))?;
        fs::create_dir_all(&self.to)?;
        fs::write(membership_file(&self.to), "0")?;
        Ok(JoinedCgroup { path: self.to.clone(), original_procs_file })
    }
}

/// Environment variable in which the service manager declares what it kills with the agent, like systemd's `KillMode`.
pub const KILL_MODE_ENV_VAR: &str = "HOMING_KILL_MODE";

const KILL_MODE_AGENT_ONLY: &str = "process";

const SURVIVOR_CGROUP_NAME: &str = "homing-outlives";

/// Suffixes of the unit types whose cgroups systemd kills as a whole.
const UNIT_SUFFIXES: [&str; 2] = [".service", ".scope"];

/// Extension of the files that list the cgroups created to outlive the agent, so that they can be removed later.
const CGROUP_RECORD_EXTENSION: &str = "groups";

const ENTER_ATTEMPTS_MAX: u32 = 5;

#[cfg(test)]
mod tests {
    use super::*;

    const GROUPS: &str = "9:name=systemd:/system.slice/homing.service\n8:pids:/x\n0::/a/b.scope/c/d\n";

    #[test]
    fn the_target_is_a_sibling_of_the_service_cgroup() {
        let to = |line: &str, groups: &str| CgroupMove::plan(line, groups).map(|planned| planned.to);
        let systemd = "41 32 0:37 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,xattr,name=systemd";
        let cgroup2 = "42 32 0:38 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw";
        let found = CgroupMove::plan(systemd, GROUPS).unwrap();
        assert_eq!(found.from, Path::new("/sys/fs/cgroup/systemd/system.slice/homing.service"));
        assert_eq!(found.to, Path::new("/sys/fs/cgroup/systemd/system.slice/homing-outlives"));
        for (groups, expected) in [
            (GROUPS, Some("/sys/fs/cgroup/a/homing-outlives")),
            (
                "0::/user.slice/user@7.service/app.slice/x.service",
                Some("/sys/fs/cgroup/user.slice/homing-outlives"),
            ),
            ("0::/lxc/agent", Some("/sys/fs/cgroup/lxc/homing-outlives")),
            ("0::/agent", Some("/sys/fs/cgroup/homing-outlives")),
            ("0::/homing-outlives", Some("/sys/fs/cgroup/homing-outlives")),
            ("0::/", None),
            ("0::/../elsewhere", None),
            ("", None),
        ] {
            assert_eq!(to(cgroup2, groups), expected.map(PathBuf::from), "{groups}");
        }
        let part = "43 32 0:38 /a /mnt rw - cgroup2 cgroup2 rw";
        assert_eq!(to(part, GROUPS), Some("/mnt/homing-outlives".into()));
        for other in [
            "40 32 0:36 / /sys/fs/cgroup/pids rw - cgroup cgroup rw,pids",
            "34 20 0:31 / /proc rw - proc proc rw",
            "43 32 0:38 /elsewhere /mnt rw - cgroup2 cgroup2 rw",
            "",
        ] {
            assert_eq!(to(other, GROUPS), None, "{other}");
        }
    }

    #[test]
    fn recorded_cgroups_are_removed_when_empty() {
        let dir = tempfile::tempdir().unwrap();
        let group = |name: &str| dir.path().join(name);
        fs::create_dir_all(group("full/process")).unwrap();
        fs::create_dir_all(group("empty")).unwrap();
        let [kept, done] = ["1.groups", "2.groups"].map(group);
        fs::write(&kept, format!("{}\n{}\n", group("full").display(), group("empty").display())).unwrap();
        fs::write(&done, format!("{}\n", group("gone").display())).unwrap();
        remove_empty_cgroups(dir.path());
        assert!(group("full").exists() && !group("empty").exists() && kept.exists() && !done.exists());
        fs::remove_dir(group("full/process")).unwrap();
        remove_empty_cgroups(dir.path());
        assert!(!group("full").exists() && !kept.exists());
    }
}
