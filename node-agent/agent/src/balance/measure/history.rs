//! Persistent profiles of the programs run on this home, from which each program's next run is predicted.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::time::Duration;

use machine::config::{read_json, write_json};
use policy::balance::profile::{Profiles, Run, USER_SEPARATOR};
use protocol::balance::FamilyUsage;

/// The CPU time, memory and call rate of each program's recent runs, and the file in which they are saved.
#[derive(Debug)]
pub(crate) struct ProfileStore {
    profiles: Profiles,
    file: PathBuf,
    /// Whether runs were recorded since the file was last written.
    is_dirty: bool,
    last_write: Duration,
}

impl ProfileStore {
    /// Loads the profiles that the previous agent saved.
    pub(crate) fn load(file: PathBuf) -> ProfileStore {
        let profiles = read_json(&file).inspect_err(|error| {
            tracing::warn!("cannot load the program profiles, starting without them: {error}")
        });
        let profiles = profiles.ok().flatten().unwrap_or_default();
        ProfileStore { profiles, file, is_dirty: false, last_write: Duration::ZERO }
    }

    /// Records a finished run of `program` with its last observed usage.
    pub(super) fn record_run(&mut self, program: &str, last: &FamilyUsage) {
        let FamilyUsage { age_s, calls_per_cpu_s, mem_mib, .. } = *last;
        self.record(program, Run { cpu_s: age_s, calls_per_cpu_s, mem_mib });
    }

    pub(crate) fn record(&mut self, program: &str, run: Run) {
        if run.mem_mib <= PLAUSIBLE_MEMORY_MAX_MIB {
            self.profiles.record_run(program, run);
            self.is_dirty = true;
        }
    }

    /// Returns the peak memory of a program's next run in MiB, if enough runs are known.
    pub(crate) fn predict_mem_mib(&self, program: &str) -> Option<f64> {
        self.profiles.predict(program).map(|prediction| prediction.mem_mib)
    }

    /// Returns the usage of a new program, with the call rate and memory predicted from its earlier runs.
    pub(crate) fn predict_usage(&self, program: &str, usage: FamilyUsage) -> FamilyUsage {
        let Some(prediction) = self.profiles.predict(program) else { return usage };
        let mem_mib = usage.mem_mib.max(prediction.mem_mib);
        FamilyUsage { mem_mib, calls_per_cpu_s: prediction.calls_per_cpu_s, ..usage }
    }

    /// Returns the CPU-seconds of a program's recent runs, or nothing if too few are known.
    pub(crate) fn recent_cpu_s(&self, program: &str) -> Vec<f64> {
        self.profiles.recent_cpu_s(program)
    }

    /// Saves the profiles if they have changed, at most once a minute. Killing the agent loses up to a minute of
    /// updates.
    pub(crate) fn save_if_due(&mut self, now: Duration) {
        if !self.is_dirty || now.saturating_sub(self.last_write) < PROFILE_SAVE_INTERVAL {
            return;
        }
        (self.is_dirty, self.last_write) = (false, now);
        let (file, profiles) = (self.file.clone(), self.profiles.clone());
        // The file can be large, so write it off the agent's thread.
        std::thread::spawn(move || {
            if let Err(error) = write_json(&file, &profiles) {
                tracing::warn!(
                    "cannot save the program profiles; they will be lost if the agent restarts: {error}"
                );
            }
        });
    }
}

/// Returns a key for the program that a process runs: a hash of its executable path and, for an interpreter, its
/// script, followed by its user. It is hashed because arguments can contain secrets. Returns `None` while the process is
/// still `homing` itself. Paths are compared but never accessed, because a file system chosen by the user could hang.
pub(crate) fn program_key(pid: u32, homing: &Path) -> Option<String> {
    let file = fs::read_link(format!("/proc/{pid}/exe")).ok().filter(|file| file != homing)?;
    // During `exec`, the command line is briefly empty.
    let arguments = Some(machine::procfs::arguments(pid)).filter(|arguments| !arguments.is_empty())?;
    let script = arguments.get(1).map(Vec::as_slice).filter(|argument| looks_like_a_file(argument));
    let mut hasher = DefaultHasher::new();
    (file, script).hash(&mut hasher);
    Some(format!("{:016x}{USER_SEPARATOR}{}", hasher.finish(), machine::procfs::real_uid(pid).ok()?))
}

fn looks_like_a_file(argument: &[u8]) -> bool {
    !argument.starts_with(b"-") && argument.iter().any(|byte| b"./".contains(byte))
}

/// Plausibility limit for the memory size that a guest reports, in MiB.
const PLAUSIBLE_MEMORY_MAX_MIB: f64 = 1e8;

/// Minimum interval between two writes of the profiles to disk.
const PROFILE_SAVE_INTERVAL: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use std::process::Command;

    use transport::{NodeId, ProcessId};

    use super::*;

    #[test]
    fn program_key_depends_on_executable_and_script() {
        let dir = tempfile::tempdir().unwrap();
        ["one.sh", "other.sh"].iter().for_each(|name| fs::write(dir.path().join(name), "read x").unwrap());
        let key = |script: Option<&str>| {
            let mut command = Command::new("sh");
            match script {
                Some(script) => command.arg(script),
                None => command.args(["-c", "read x"]),
            };
            let mut child = command.current_dir(&dir).stdin(std::process::Stdio::piped()).spawn().unwrap();
            let key = std::iter::repeat_with(|| program_key(child.id(), Path::new("/usr/bin/homing")));
            let key = key.take(10_000).flatten().next();
            child.kill().unwrap();
            child.wait().unwrap();
            key.unwrap()
        };
        let (plain, one, other) = (key(None), key(Some("one.sh")), key(Some("other.sh")));
        assert_eq!((&plain, &one), (&key(None), &key(Some("one.sh"))));
        assert!(plain.ends_with(&format!("/{}", machine::procfs::real_uid(std::process::id()).unwrap())));
        assert!(plain != one && one != other);
        assert_eq!(program_key(std::process::id(), &std::env::current_exe().unwrap()), None);
    }

    #[test]
    fn profiles_survive_an_agent_restart() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("profiles.json");
        let process = ProcessId { home: NodeId([1; 32]), pid: 7, start_ticks: 1 };
        let usage = |mem_mib, calls_per_cpu_s| FamilyUsage {
            process,
            demand: 1.0,
            age_s: 9.0,
            mem_mib,
            dirty_mib_s: 0.0,
            calls_per_cpu_s,
            peers: Vec::new(),
        };
        let mut history = ProfileStore::load(file.clone());
        (0..3).for_each(|_| history.record_run("sim", &usage(300.0, 20.0)));
        history.save_if_due(PROFILE_SAVE_INTERVAL);
        let read = || ProfileStore::load(file.clone()).predict_usage("sim", usage(1.0, 5000.0));
        let deadline = std::time::Instant::now() + Duration::from_secs(20);
        while read().mem_mib < 300.0 && std::time::Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(5));
        }
        assert_eq!((read().mem_mib, read().calls_per_cpu_s), (300.0, 20.0));
        let unknown = history.predict_usage("other", usage(1.0, 5000.0));
        assert_eq!((unknown.mem_mib, unknown.calls_per_cpu_s), (1.0, 5000.0));
    }
}
