//! Persistent profiles of the programs run on this home, from which each program's next run is predicted.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::{Path, PathBuf};
use std::time::Duration;

use machine::config::{read_json, write_json};
use policy::balance::profile::{Profiles, Run, USER_SEPARATOR};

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

    pub(crate) fn record(&mut self, program: &str, run: Run) {
        if run.mem_mib <= PLAUSIBLE_MEMORY_MAX_MIB {
            self.profiles.record_run(program, run);
            self.is_dirty = true;
        }
    }

    pub(crate) fn profiles(&self) -> &Profiles {
        &self.profiles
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
    let command = machine::procfs::command(pid).ok()?;
    let script = arguments.get(1).map(Vec::as_slice).filter(|argument| is_script(argument, &file, &command));
    let mut hasher = DefaultHasher::new();
    (file, script).hash(&mut hasher);
    Some(format!("{:016x}{USER_SEPARATOR}{}", hasher.finish(), machine::procfs::real_uid(pid).ok()?))
}

/// Returns whether a first argument is a script. That of any other program is its input, which differs for each task of a farm.
fn is_script(argument: &[u8], executable: &Path, command: &str) -> bool {
    let name = executable.file_name().unwrap_or_default().to_string_lossy();
    let is_interpreter = INTERPRETERS.contains(&name.trim_end_matches(|c: char| !c.is_ascii_alphabetic()));
    // The kernel names a process after the script with `#!` that it has executed.
    let is_executed = argument
        .rsplit(|byte| *byte == b'/')
        .next()
        .is_some_and(|script| script.get(..COMMAND_BYTES_MAX).unwrap_or(script) == command.as_bytes());
    let looks_like_a_file = !argument.starts_with(b"-") && argument.iter().any(|byte| b"./".contains(byte));
    looks_like_a_file && (is_interpreter || is_executed)
}

/// The names of executables that take a script as their first argument, without their versions.
const INTERPRETERS: [&str; 16] = [
    "bash",
    "dash",
    "java",
    "julia",
    "ksh",
    "lua",
    "luajit",
    "node",
    "octave-cli",
    "perl",
    "php",
    "pypy",
    "python",
    "ruby",
    "tclsh",
    "zsh",
];

/// The length at which the kernel cuts the name of a process.
const COMMAND_BYTES_MAX: usize = 15;

/// Plausibility limit for the memory size that a guest reports, in MiB.
const PLAUSIBLE_MEMORY_MAX_MIB: f64 = 1e8;

/// Minimum interval between two writes of the profiles to disk.
const PROFILE_SAVE_INTERVAL: Duration = Duration::from_secs(60);

#[cfg(test)]
mod tests {
    use std::process::Command;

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
    fn the_input_of_a_program_is_no_script() {
        for case @ (argument, executable, command, expected) in [
            ("1.jpg", "/usr/bin/convert-im6.q16", "convert", false),
            ("a.py", "/usr/bin/python3.11", "python3", true),
            ("-mpip.main", "/usr/bin/python3.11", "python3", false),
            ("./a-very-long-name.scm", "/usr/bin/guile-3.0", "a-very-long-nam", true),
        ] {
            assert_eq!(is_script(argument.as_bytes(), Path::new(executable), command), expected, "{case:?}");
        }
    }

    #[test]
    fn profiles_survive_an_agent_restart() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("profiles.json");
        let mut history = ProfileStore::load(file.clone());
        (0..3).for_each(|_| history.record("sim", Run { cpu_s: 9.0, calls_per_cpu_s: 20.0, mem_mib: 300.0 }));
        history.save_if_due(PROFILE_SAVE_INTERVAL);
        let read = || ProfileStore::load(file.clone()).profiles().predict("sim");
        let deadline = std::time::Instant::now() + Duration::from_secs(20);
        while read().is_none() && std::time::Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(5));
        }
        assert_eq!(read().map(|usage| (usage.mem_mib, usage.calls_per_cpu_s)), Some((300.0, 20.0)));
        assert_eq!(history.profiles().predict("other"), None);
    }
}
