//! Helpers to run `homing dev` in a private run directory and to check for leftovers.
//!
//! `dev` runs as root, as it must. Other verbs and the programs run as two ordinary users.

use std::fs::{self, File, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab;
use cluster_tests::support::poll;
use tempfile::TempDir;

/// The private directory of one test, in which several `homing dev` instances can run in turn.
pub(crate) struct DevEnv {
    directory: TempDir,
    /// Path of a `homing` binary that all users may execute.
    program: PathBuf,
}

impl DevEnv {
    pub(crate) fn new() -> DevEnv {
        let directory = TempDir::with_prefix("homing-dev-").unwrap();
        fs::set_permissions(directory.path(), Permissions::from_mode(0o755)).unwrap();
        let mut program = lab::homing().unwrap();
        // The build directory may be closed to other users.
        if program.ancestors().any(|path| path.metadata().unwrap().permissions().mode() & 0o001 == 0) {
            program = directory.path().join("homing");
            fs::copy(lab::homing().unwrap(), &program).unwrap();
        }
        DevEnv { directory, program }
    }

    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    pub(crate) fn run_dir(&self) -> PathBuf {
        self.directory.path().join("run")
    }

    /// Starts `homing dev` without waiting for it to become ready.
    pub(crate) fn start_dev(&self, args: &[&str]) -> DevProcess {
        let log = self.directory.path().join(format!("log-{:?}", Instant::now()));
        let (output, errors) =
            (File::create(&log).unwrap(), File::options().append(true).open(&log).unwrap());
        let mut command = self.command("dev");
        let child = command.args(args).stdout(output).stderr(errors).spawn().unwrap();
        DevProcess { child, log }
    }

    /// Starts `homing dev` and waits until its nodes are ready.
    pub(crate) fn start_dev_and_wait(&self, args: &[&str]) -> DevProcess {
        let mut dev = self.start_dev(args);
        dev.wait_for("nodes ready in");
        dev
    }

    /// Builds a `homing` command that runs as a user who is not in `/etc/passwd`.
    pub(crate) fn command_of(&self, uid: u32, args: &[&str]) -> Command {
        let mut command = Command::new(&self.program);
        command.args(args).uid(uid).gid(uid).current_dir("/").stdin(Stdio::null());
        command.env("HOMING_RUN_DIR", self.run_dir()).env_remove("HOMING_SOCKET");
        command
    }

    /// Starts a counter program for each of the [`USERS`] and migrates it to `node`. A counter writes a number a few
    /// times a second and never exits.
    pub(crate) fn counters_at(&self, node: &str) -> [Counter; 2] {
        for_both(|uid| {
            let log = self.directory.path().join(format!("counted-{uid}"));
            let script = "$| = 1; for (1 .. 100_000) { print \"$_\\n\"; select(undef, undef, undef, 0.02) }";
            let mut command = self.command_of(uid, &["run", "--", "perl", "-e", script]);
            let child = command.stdout(File::create(&log).unwrap()).spawn().unwrap();
            let start_counter = Counter { child, log };
            assert!(eventually(|| start_counter.last() > 0), "the counter printed nothing");
            let moved =
                self.command_of(uid, &["move", &start_counter.pid().to_string(), node]).output().unwrap();
            assert!(moved.status.success(), "{}", String::from_utf8_lossy(&moved.stderr));
            start_counter
        })
    }

    /// Returns the names and states of the nodes, as listed by the first agent.
    pub(crate) fn nodes(&self) -> Vec<(String, String)> {
        let listed = self.command_of(USERS[0], &["nodes", "--json"]).output().unwrap();
        let view: serde_json::Value = serde_json::from_slice(&listed.stdout).unwrap_or_default();
        let rows = view["nodes"].as_array().cloned().unwrap_or_default();
        let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
        rows.iter().map(|node| (text(&node["name"]), text(&node["state"]))).collect()
    }

    /// Returns this machine's interface in the nodes' network. The nodes must be running.
    pub(crate) fn interface(&self) -> Interface {
        let node = fs::read(self.run_dir().join("dev/n1/state/node.json")).unwrap();
        let node: serde_json::Value = serde_json::from_slice(&node).unwrap();
        let number = node["listen"].as_str().unwrap().split('.').nth(2).unwrap().to_owned();
        let index_file = PathBuf::from(format!("/sys/class/net/hm{number}v1/ifindex"));
        Interface { index: fs::read_to_string(&index_file).unwrap(), index_file }
    }

    /// Lists the processes, mounts and files that still refer to the run directory, one per line.
    pub(crate) fn leftovers(&self) -> Vec<String> {
        let run = self.run_dir();
        let processes = self.processes().into_iter().map(|(pid, line)| format!("process {pid} {line}"));
        let mounts = fs::read_to_string("/proc/self/mountinfo").unwrap();
        let mounts = mounts.lines().filter(|line| line.contains(&*run.to_string_lossy())).map(str::to_owned);
        let files = run.exists().then(|| format!("{}", run.display()));
        processes.chain(mounts).chain(files).collect()
    }

    /// Waits until all leftovers, including the network interface, are gone, and panics if they remain.
    pub(crate) fn assert_nothing_left(&self, interface: &Interface) {
        assert!(eventually(|| self.leftovers().is_empty()), "leftovers: {:#?}", self.leftovers());
        assert!(eventually(|| !interface.exists()), "leftover interface: {interface:?}");
    }

    /// Returns the PID of this test's process that runs the given subcommand, if any.
    pub(crate) fn pid_of(&self, verb: &str) -> Option<u32> {
        let runs_verb = |line: &str| line.split(' ').nth(1) == Some(verb);
        self.processes().into_iter().find(|(_, line)| runs_verb(line)).map(|(pid, _)| pid)
    }

    /// Returns the processes whose command line contains the run directory: keepers, agents, inits and wardens.
    fn processes(&self) -> Vec<(u32, String)> {
        let run = self.run_dir().to_string_lossy().into_owned();
        let pids = fs::read_dir("/proc").unwrap().flatten();
        let pids = pids.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        let lines = pids.filter_map(|pid| {
            let line = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
            Some((pid, String::from_utf8_lossy(&line).replace('\0', " ")))
        });
        lines.filter(|(_, line)| line.contains(&run)).collect()
    }

    fn command(&self, verb: &str) -> Command {
        let mut command = Command::new(lab::homing().unwrap());
        command.arg(verb).stdin(Stdio::null());
        command.env("HOMING_RUN_DIR", self.run_dir()).env_remove("HOMING_SOCKET");
        command
    }
}

impl Drop for DevEnv {
    fn drop(&mut self) {
        // Processes remain only if the test failed.
        self.processes().into_iter().for_each(|(pid, _)| lab::kill(pid));
    }
}

/// A network interface. Only its index identifies it, because another test takes its name as soon as that is free.
#[derive(Debug)]
pub(crate) struct Interface {
    index_file: PathBuf,
    index: String,
}

impl Interface {
    pub(crate) fn exists(&self) -> bool {
        fs::read_to_string(&self.index_file).is_ok_and(|index| index == self.index)
    }
}

/// A running `homing dev` command and its log file.
pub(crate) struct DevProcess {
    child: Child,
    log: PathBuf,
}

impl DevProcess {
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn output(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    /// Waits until the output contains `text`.
    pub(crate) fn wait_for(&mut self, text: &str) {
        let finished_waiting =
            eventually(|| self.output().contains(text) || self.child.try_wait().unwrap().is_some());
        assert!(
            finished_waiting && self.output().contains(text),
            "`homing dev` did not print `{text}`: {}",
            self.output()
        );
    }

    /// Asserts that `homing dev` has reported that these programs came home.
    pub(crate) fn assert_brought_home(&self, counters: &[Counter], from: &str) {
        for counter in counters {
            let text = format!("{} is home again from {from}", counter.pid());
            assert!(self.output().contains(&text), "{}", self.output());
        }
    }

    /// Sends SIGINT, as Ctrl-C does.
    pub(crate) fn interrupt(&self) {
        signal(self.pid(), "INT");
    }

    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Waits for the command to exit and returns its exit code.
    pub(crate) fn finish(&mut self) -> i32 {
        let mut status = None;
        eventually(|| {
            status = self.child.try_wait().unwrap();
            status.is_some()
        });
        status.unwrap_or_else(|| panic!("`homing dev` did not exit: {}", self.output())).code().unwrap()
    }
}

impl Drop for DevProcess {
    fn drop(&mut self) {
        // The command has already exited unless the test failed.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// A running program that prints consecutive numbers.
pub(crate) struct Counter {
    child: Child,
    log: PathBuf,
}

impl Counter {
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns the last number printed.
    pub(crate) fn last(&self) -> u64 {
        let counted = fs::read_to_string(&self.log).unwrap();
        counted.lines().last().and_then(|line| line.parse().ok()).unwrap_or(0)
    }

    /// Asserts that the counter runs at home without a tracer, and never skipped a number.
    fn assert_running_natively(&self) {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid())).unwrap();
        assert!(status.contains("TracerPid:\t0\n"), "{status}");
        let counted = fs::read_to_string(&self.log).unwrap();
        let numbers: Vec<u64> = counted.lines().map_while(|line| line.parse().ok()).collect();
        let gap = numbers.windows(2).find(|pair| pair[0] + 1 != pair[1]);
        assert_eq!(gap, None, "the counter skipped a number");
    }
}

impl Drop for Counter {
    fn drop(&mut self) {
        // The counter may already have died with its node.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Asserts that these programs keep counting, wherever they run.
pub(crate) fn assert_counting(counters: &[Counter; 2]) {
    for (counter, before) in counters.iter().zip(counters.each_ref().map(Counter::last)) {
        assert!(eventually(|| counter.last() > before + 5), "the counter is stuck at {before}");
    }
}

/// Asserts that these programs keep counting, and that each [runs natively](Counter::assert_running_natively).
pub(crate) fn assert_running_natively(counters: &[Counter; 2]) {
    assert_counting(counters);
    counters.iter().for_each(Counter::assert_running_natively);
}

/// Runs a scenario for both [`USERS`] concurrently.
pub(crate) fn for_both<T: Send>(scenario: impl Fn(u32) -> T + Sync) -> [T; 2] {
    let scenario = &scenario;
    thread::scope(|scope| {
        USERS.map(|uid| scope.spawn(move || scenario(uid))).map(|user| user.join().unwrap())
    })
}

pub(crate) fn signal(pid: u32, name: &str) {
    let status = Command::new("/bin/sh").args(["-c", "kill -$0 $1", name, &pid.to_string()]).status();
    assert!(status.unwrap().success(), "cannot send SIG{name} to {pid}");
}

/// Polls `condition` until it holds. Returns false on timeout.
pub(crate) fn eventually(mut condition: impl FnMut() -> bool) -> bool {
    poll(TIMEOUT, || condition().then_some(())).is_some()
}

pub(crate) const USERS: [u32; 2] = [4242, 4243];

const TIMEOUT: Duration = Duration::from_secs(60);
