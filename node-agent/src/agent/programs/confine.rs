//! Programs that may do less at home while they are away, as the agent knows them.

use std::fs;
use std::path::Path;

use ipc_home::confinement::{Bounds, Profile};
use machine::exit::{ExitCode, Failure};
use machine::mark::Mark;
use machine::proc::{self, Process};
use tui::model::{Confined, ProcessRef, View};
use wardens::confined;

use super::Programs;

impl Programs {
    /// Confines a process, before it becomes its program.
    ///
    /// # Errors
    /// When it could not be held where it is, or nothing can be written down.
    pub(in crate::agent) fn confine(&mut self, process: &Process, profile: Profile) -> Result<(), Failure> {
        let what = || format!("cannot confine it to {}", profile.name());
        let failed = |error: std::io::Error| Failure::new(ExitCode::NotStarted, what(), error);
        let directory = fs::read_link(format!("/proc/{}/cwd", process.pid)).map_err(failed)?;
        let bounds = Bounds { profile, directory };
        let home = proc::home_directory(process.uids[0]);
        if profile == Profile::Files && holds_home(&bounds.directory, home.as_deref()) {
            let why = format!("{} holds files by which others start programs", bounds.directory.display());
            let next = "start it in a directory of its own, below your home directory";
            return Err(Failure::new(ExitCode::NotStarted, what(), why).next(next));
        }
        confined::remember(&self.nursery.dir, process.pid, &bounds).map_err(failed)?;
        self.runs.update(Mark::new(process.pid, process.start_ticks), |run| run.confine(&bounds));
        Ok(())
    }

    /// How a process of this node is confined while it is away.
    pub(in crate::agent) fn bounds(&self, pid: u32) -> Option<Bounds> {
        // Of one that is gone there is nothing to tell; its warden does not go by this.
        confined::bounds(
            &self.nursery.dir,
            self.families.of_home_pid(pid).map_or(pid, |family| family.status.process.pid),
        )
        .unwrap_or_default()
    }

    /// Why a process that is away does not come home, if so: it would run there with nothing to hold it.
    ///
    /// # Errors
    /// `Refused` for one that is confined.
    pub(in crate::agent) fn check_way_home(&self, process: &Process) -> Result<(), Failure> {
        let Some(bounds) = self.bounds(process.pid) else { return Ok(()) };
        let what =
            format!("cannot move {} ({}) home to {}", process.pid, process.comm, self.nursery.node_name);
        let why = format!(
            "it is confined to {}, and at home nothing would hold what comes back",
            bounds.profile.name()
        );
        Err(Failure::new(ExitCode::Refused, what, why)
            .next("move it to another node, or let it end where it is"))
    }

    /// Adds to a view how this node's processes are confined.
    pub(in crate::agent) fn add_confined(&self, view: &mut View) {
        if !confined::are_there(&self.nursery.dir) {
            return;
        }
        let own = view.processes.iter().filter(|process| process.home == self.nursery.node_name);
        let confined = own.filter_map(|process| {
            let family = self.families.of_home_pid(process.pid);
            let refused = family.map_or(&[][..], |family| &family.status.refused_calls);
            Some(Confined {
                process: ProcessRef { home: process.home.clone(), pid: process.pid },
                profile: self.bounds(process.pid)?.profile.name().to_owned(),
                refused_calls: refused.iter().map(|(_, count)| count).sum(),
            })
        });
        view.confined = confined.collect();
    }
}

/// Whether a directory holds a home directory, or is it.
fn holds_home(directory: &Path, home: Option<&Path>) -> bool {
    directory == Path::new("/") || home.is_some_and(|home| home.starts_with(directory))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_home_directory_is_too_much() {
        let ana = Some(Path::new("/home/ana"));
        for too_much in ["/", "/home", "/home/ana"] {
            assert!(holds_home(Path::new(too_much), ana));
        }
        for fine in ["/home/ana/render", "/srv"] {
            assert!(!holds_home(Path::new(fine), ana) && !holds_home(Path::new(fine), None));
        }
    }
}
