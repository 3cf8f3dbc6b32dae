//! Predicts whether a running attempt could be saved now, without disturbing it.

use std::collections::HashSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use checkpoint::save::survey::RunningTree;
use machine::pid::LocalPid;
use machine::user_files::Credentials;

use crate::quota::check_checkpoint_size;
use crate::record::{StartedProcess, TaskRecord};
use crate::tree;

/// The part of an attempt that is at guests.
#[derive(Clone, Debug, Default)]
pub struct AwayPart {
    /// The PIDs at home.
    pub pids: HashSet<u32>,
    /// Its resident memory.
    pub memory_bytes: u64,
}

/// Returns why a checkpoint of the attempt would be refused. This blocks.
#[must_use]
pub fn obstacle_to_saving(record: &TaskRecord, program: &StartedProcess, away: &AwayPart) -> Option<String> {
    let (Some((parent, _)), true) = (program.subreaper, program.can_be_suspended) else {
        return Some("it was started by a release that cannot suspend jobs".into());
    };
    let owner = match record.read_launch() {
        Ok(launch) => launch.owner,
        Err(error) => return Some(format!("its record cannot be read: {error}")),
    };
    let user = Credentials { uid: owner.uid, gid: owner.gid, groups: owner.groups };
    let (first, parent) = (LocalPid::new(program.pid), LocalPid::new(parent));
    let survey = || {
        let processes = tree::task_processes(program, Instant::now());
        let tree =
            RunningTree { program: first, parent, processes: &processes, deputies: &away.pids, user: &user };
        let at_home = processes.iter().filter(|process| !away.pids.contains(&process.pid));
        let bytes = at_home.map(|process| process.non_file_bytes()).sum::<u64>() + away.memory_bytes;
        let bytes = bytes + record.checkpoint_usage().map_or(0, |(_, periodic)| periodic);
        let too_large =
            || check_checkpoint_size(record, user.uid, bytes).err().map(|error| error.to_string());
        too_large().or_else(|| tree.find_obstacles().into_iter().next())
    };
    // A checkpoint waits for an instant without obstacles, too.
    for _ in 1..SURVEYS {
        survey()?;
        sleep(SURVEY_INTERVAL);
    }
    survey()
}

const SURVEYS: u32 = 4;
const SURVEY_INTERVAL: Duration = Duration::from_millis(70);
