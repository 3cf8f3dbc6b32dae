//! The control groups by which service managers end what they have started.
//!
//! Whoever stops an agent ends every process in its group, unless he is told better, and wardens and the parents of jobs
//! are to go on. So each of them leaves that group as soon as it begins:
//!
//! ```text
//! services
//! ├── homing              the manager's: the agent
//! └── homing-outlives     wardens, parents of jobs, and all that these start
//! ```
//! It is beside the manager's, so that what limits the two together still does. The unit that comes with homing has its
//! manager end the agent alone, and says so in [`KILL_MODE`]: there all stay, and its own limits hold for all.
//! systemd is asked for a scope instead, because it must be the only writer of its tree.
//!
//! Only the trees of groups by which managers know processes matter: the one of version 2, and those of version 1 that have
//! a name and limit nothing.

mod scope;

use std::collections::BTreeSet;
use std::env;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use migration::arrive::groups::{Tree, entrance, is_systemd_booted};

/// Moves this process, with all that it will start, out of the group in which a manager would end it with its agent. Where
/// the group is, is written down in `records`, for whoever sweeps there.
///
/// Where that is not allowed, as in most containers, it stays.
#[must_use]
pub fn outlive_agent(records: &Path) -> Outliving {
    if env::var_os(KILL_MODE).is_some_and(|mode| mode == KILLS_AGENT_ALONE) {
        return Outliving(Vec::new());
    }
    if is_systemd_booted() {
        if let Err(error) = scope::enter() {
            tracing::warn!(%error, "no scope from systemd: stopping the agent's unit ends this process, too");
        }
        return Outliving(Vec::new());
    }
    let text = |path| fs::read_to_string(path).unwrap_or_default();
    let (mounts, groups) = (text("/proc/self/mountinfo"), text("/proc/self/cgroup"));
    // One may be mounted several times.
    let moves: BTreeSet<Move> = mounts.lines().filter_map(|mount| Move::away(mount, &groups)).collect();
    let doors = moves.iter().filter_map(|one| {
        // Whoever sweeps just now may take a new group for one that is left.
        let tried = (1..ATTEMPTS_MAX).map(|_| one.make()).find(Result::is_ok);
        let door = tried.unwrap_or_else(|| one.make());
        let from = one.from.display();
        door.inspect_err(|error| tracing::warn!(%from, %error, "who ends the agent's group ends this, too"))
            .ok()
    });
    let doors: Vec<Door> = doors.collect();
    if !doors.is_empty() {
        let paths: Vec<String> = doors.iter().map(|door| format!("{}\n", door.group.display())).collect();
        let record = records.join(format!("{}.{RECORD}", std::process::id()));
        // An earlier process of this number may have been in another one.
        let written = File::options().create(true).append(true).open(&record);
        if let Err(error) = written.and_then(|mut file| file.write_all(paths.concat().as_bytes())) {
            tracing::warn!(%error, "nobody will remove {}", paths.concat().trim_end());
        }
    }
    Outliving(doors)
}

/// Removes the groups written down in `records` that nobody is in any more.
pub fn sweep(records: &Path) {
    let files = fs::read_dir(records).into_iter().flatten().flatten().map(|entry| entry.path());
    for record in files.filter(|path| path.extension().is_some_and(|kind| kind == RECORD)) {
        let paths = fs::read_to_string(&record).unwrap_or_default();
        // The kernel keeps those that have a process.
        let is_gone = |path: &str| match fs::remove_dir(path) {
            Err(error) => error.kind() == io::ErrorKind::NotFound,
            Ok(()) => true,
        };
        let left = paths.lines().filter(|path| !is_gone(path)).count();
        if left == 0 {
            // It is tried again.
            let _ = fs::remove_file(record);
        }
    }
}

/// As long as this is there, its process is out of reach. Dropped at the end of the process, it takes the group away if
/// that was the last one in it.
#[derive(Debug)]
pub struct Outliving(Vec<Door>);

#[derive(Debug)]
struct Door {
    group: PathBuf,
    /// Takes processes back.
    former: File,
}

impl Drop for Outliving {
    fn drop(&mut self) {
        for Door { group, former } in &mut self.0 {
            // What has others in it, or cannot be left, stays for the agent to sweep.
            let _ = former.write_all(b"0").and_then(|()| fs::remove_dir(group));
        }
    }
}

/// From the manager's group to one beside it.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Move {
    from: PathBuf,
    to: PathBuf,
}

impl Move {
    /// From a line of `/proc/self/mountinfo` (proc_pid_mountinfo(5)) and the text of `/proc/self/cgroup`. There is none in a
    /// tree by which no manager knows processes, and none from the root, which nobody ends.
    fn away(mount: &str, groups: &str) -> Option<Move> {
        let tree = Tree::mounted(mount)?;
        let name = match tree.is_version_2 {
            true => "",
            false => tree.options.split(',').find(|option| option.starts_with("name="))?,
        };
        let own: Vec<_> = tree.inside(groups, |purpose| purpose == name)?.iter().collect();
        if own.contains(&OsStr::new("..")) {
            return None;
        }
        let is_unit =
            |part: &&OsStr| UNITS.iter().any(|kind| part.as_encoded_bytes().ends_with(kind.as_bytes()));
        // A unit may have groups of its own below it, and ends with all of them.
        let depth = own.iter().position(is_unit).or_else(|| own.len().checked_sub(1))?;
        let beside = tree.at.join(own[..depth].iter().collect::<PathBuf>());
        Some(Move { from: tree.at.join(own.iter().collect::<PathBuf>()), to: beside.join(GROUP) })
    }

    fn make(&self) -> io::Result<Door> {
        let former = File::options().write(true).open(entrance(&self.from))?;
        fs::create_dir_all(&self.to)?;
        fs::write(entrance(&self.to), "0")?;
        Ok(Door { group: self.to.clone(), former })
    }
}

/// The variable in which the agent's manager says, as systemd does in its units, what it ends with the agent.
pub const KILL_MODE: &str = "HOMING_KILL_MODE";

const KILLS_AGENT_ALONE: &str = "process";

const GROUP: &str = "homing-outlives";

/// What systemd ends whole.
const UNITS: [&str; 2] = [".service", ".scope"];

/// A file that names groups.
const RECORD: &str = "groups";

const ATTEMPTS_MAX: u32 = 5;

#[cfg(test)]
mod tests {
    use super::*;

    const GROUPS: &str = "9:name=systemd:/system.slice/homing.service\n8:pids:/x\n0::/a/b.scope/c/d\n";

    #[test]
    fn the_group_beside_the_managers_is_out_of_its_reach() {
        let to = |line: &str, groups: &str| Move::away(line, groups).map(|one| one.to);
        let systemd = "41 32 0:37 / /sys/fs/cgroup/systemd rw - cgroup cgroup rw,xattr,name=systemd";
        let two = "42 32 0:38 / /sys/fs/cgroup rw - cgroup2 cgroup2 rw";
        let found = Move::away(systemd, GROUPS).unwrap();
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
            assert_eq!(to(two, groups), expected.map(PathBuf::from), "{groups}");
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
    fn what_is_written_down_is_removed_when_it_is_empty() {
        let dir = tempfile::tempdir().unwrap();
        let group = |name: &str| dir.path().join(name);
        fs::create_dir_all(group("full/process")).unwrap();
        fs::create_dir_all(group("empty")).unwrap();
        let [kept, done] = ["1.groups", "2.groups"].map(group);
        fs::write(&kept, format!("{}\n{}\n", group("full").display(), group("empty").display())).unwrap();
        fs::write(&done, format!("{}\n", group("gone").display())).unwrap();
        sweep(dir.path());
        assert!(group("full").exists() && !group("empty").exists() && kept.exists() && !done.exists());
        fs::remove_dir(group("full/process")).unwrap();
        sweep(dir.path());
        assert!(!group("full").exists() && !kept.exists());
    }
}
