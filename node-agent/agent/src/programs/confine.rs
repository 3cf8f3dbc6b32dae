//! The agent's handling of confined programs, whose system calls at home are restricted while they are away.

use std::fs;
use std::path::Path;

use ipc_home::confinement::{ConfinementPolicy, Profile};
use machine::accounts::home_directory;
use machine::exit::{ExitCode, Failure};
use machine::mark::RunMark;
use machine::procfs::Process;
use protocol::view::{Confinement, View};
use wardens::confined;

use super::ProcessRegistry;

impl ProcessRegistry {
    /// Confines a process before it executes its program.
    ///
    /// # Errors
    /// If the working directory is too broad for the profile, or the confinement cannot be saved.
    pub(crate) fn confine(&mut self, process: &Process, profile: Profile) -> Result<(), Failure> {
        let what = || format!("cannot confine the program to profile {}", profile.name());
        let failed = |error: std::io::Error| Failure::new(ExitCode::NotStarted, what(), error);
        let directory = fs::read_link(format!("/proc/{}/cwd", process.pid)).map_err(failed)?;
        let policy = ConfinementPolicy { profile, start_dir: directory };
        let home = || {
            home_directory(process.uids[0]).map_err(|error| Failure::new(ExitCode::NotStarted, what(), error))
        };
        if profile == Profile::Files && contains_home_dir(&policy.start_dir, home()?.as_deref()) {
            let why = format!(
                "{} contains files that unconfined programs execute, such as shell startup files",
                policy.start_dir.display()
            );
            let next = "start the program in a directory of its own, below your home directory";
            return Err(Failure::new(ExitCode::NotStarted, what(), why).with_advice(next));
        }
        confined::save_policy(&self.supervisor.sockets_dir, process.pid, &policy).map_err(failed)?;
        self.runs.update(RunMark::new(process.pid, process.start_ticks), |run| run.confine(&policy));
        Ok(())
    }

    /// Returns the confinement that applies to a process of this node while it is away.
    pub(crate) fn confinement_of(&self, pid: u32) -> Option<ConfinementPolicy> {
        // An error, such as for an exited process, is reported as no confinement. Wardens do not rely on this result.
        let family = self.families.by_home_pid(pid);
        let member = family.and_then(|family| self.representative_pid(&family.status.process)).unwrap_or(pid);
        confined::policy_of(&self.supervisor.sockets_dir, member).unwrap_or_default()
    }

    /// Checks that a process may come home. A confined one may not, because it would run unrestricted there.
    pub(crate) fn check_may_return_home(&self, process: &Process) -> Result<(), Failure> {
        let Some(policy) = self.confinement_of(process.pid) else { return Ok(()) };
        let what =
            format!("cannot move {} ({}) home to {}", process.pid, process.comm, self.supervisor.node_name);
        let profile = policy.profile.name();
        let why = format!("it is confined to {profile}, and confinement cannot be enforced at home");
        Err(Failure::new(ExitCode::Refused, what, why)
            .with_advice("move it to another node, or let it finish where it is"))
    }

    /// Adds the confinement of this node's processes to a view.
    pub(crate) fn add_confinement_to_view(&self, view: &mut View) {
        if !confined::any_policy_exists(&self.supervisor.sockets_dir) {
            return;
        }
        for process in view.processes.iter_mut().filter(|process| process.home == self.supervisor.node_name) {
            let family = self.families.by_home_pid(process.pid);
            let refused = family.map_or(&[][..], |family| &family.status.refused_calls);
            process.confinement = self.confinement_of(process.pid).map(|policy| Confinement {
                profile: policy.profile.name().to_owned(),
                refused_calls: refused.iter().map(|(_, count)| count).sum(),
            });
        }
    }
}

/// Returns whether `directory` is the root directory, the user's home directory or an ancestor of it.
fn contains_home_dir(directory: &Path, home: Option<&Path>) -> bool {
    directory == Path::new("/") || home.is_some_and(|home| home.starts_with(directory))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn home_directory_and_its_ancestors_are_rejected() {
        let home_dir = Some(Path::new("/home/ana"));
        for too_broad in ["/", "/home", "/home/ana"] {
            assert!(contains_home_dir(Path::new(too_broad), home_dir));
        }
        for fine in ["/home/ana/render", "/srv"] {
            assert!(
                !contains_home_dir(Path::new(fine), home_dir) && !contains_home_dir(Path::new(fine), None)
            );
        }
    }
}
