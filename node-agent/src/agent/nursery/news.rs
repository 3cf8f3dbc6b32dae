//! What wardens leave in files for whoever is the agent by then.

use std::fs;
use std::path::{Path, PathBuf};

use machine::config::{CAME_HOME_FILE, CPU_TIME_FILE, KNOWN_LOST_FILE, LOST_FILE};
use machine::proc;
use transport::wire;
use wardens::control::CpuTime;

use super::Nursery;

/// A program that needed its home.
#[derive(Debug)]
pub(in crate::agent) struct Homecoming {
    pub(in crate::agent) pid: u32,
    /// Its short name.
    pub(in crate::agent) command: String,
    /// What it has come for.
    pub(in crate::agent) what: String,
}

impl Nursery {
    /// What has befallen families since the last look, with the pid of the first process. Each is told once, also if no
    /// agent was there at the time.
    #[must_use]
    pub(in crate::agent) fn losses(&self) -> Vec<(u32, String)> {
        let take = |path: PathBuf| {
            let (pid, start_ticks) = process_of(&path)?;
            // Whoever waits for it reads the reason first.
            if proc::process(pid).is_some_and(|process| process.start_ticks == start_ticks) {
                return None;
            }
            let reason = fs::read_to_string(&path).ok()?;
            fs::remove_file(&path).ok()?;
            Some((pid, reason))
        };
        self.files(KNOWN_LOST_FILE).filter_map(take).for_each(drop);
        self.files(LOST_FILE).filter_map(take).collect()
    }

    /// Returns the CPU times that guest wardens have published, each with whether it is final. A final one is returned once.
    #[must_use]
    pub(in crate::agent) fn cpu_times(&self) -> Vec<(CpuTime, bool)> {
        let read = |path: PathBuf| {
            // A warden writes the file for the last time before it removes its socket.
            let is_final = !path.with_extension("sock").exists();
            let bytes = fs::read(&path).ok()?;
            if is_final {
                fs::remove_file(&path).ok()?;
            }
            Some((wire::decode(&bytes).ok()?, is_final))
        };
        self.files(CPU_TIME_FILE).filter_map(read).collect()
    }

    /// Programs that have come home by themselves since the last look. Each is told once, as above.
    #[must_use]
    pub(in crate::agent) fn homecomings(&self) -> Vec<Homecoming> {
        let take = |path: PathBuf| {
            let text = fs::read_to_string(&path).ok()?;
            fs::remove_file(&path).ok()?;
            let (command, what) = text.split_once('\n')?;
            Some(Homecoming { pid: process_of(&path)?.0, command: command.to_owned(), what: what.to_owned() })
        };
        self.files(CAME_HOME_FILE).filter_map(take).collect()
    }
}

/// The pid and the start time of the process whose home warden has this file.
fn process_of(file: &Path) -> Option<(u32, u64)> {
    let mut name = file.file_stem()?.to_str()?.split('-').skip(1);
    Some((name.next()?.parse().ok()?, name.next()?.parse().ok()?))
}
