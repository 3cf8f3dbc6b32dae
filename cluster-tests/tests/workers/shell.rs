//! Runs commands as the user `worker` at `n1`, in a separate directory for each check.

use cluster_tests::lab::{Backend, Lab, Program, ProgramOutput, RunningProgram, User};
use cluster_tests::support::{no_process_is_away, try_to_migrate};
use serde_json::Value;

use crate::machines::is_emulator_late;
use crate::workers::observe::{wait_timeout, wait_until, wait_until_some};
use crate::workers::programs;

/// Starts a cluster on namespaces whose agents have these flags.
pub(crate) fn cluster(nodes: u8, flags: &[&str]) -> Lab {
    let lab = Lab::new(Backend::Namespaces, nodes).unwrap();
    lab.start_balancing(flags).unwrap();
    programs::install(lab.node(1));
    lab
}

/// Agent flags for a cluster without automatic load balancing.
pub(crate) const NO_BALANCING: &[&str] = &["--no-balance"];

/// Agent flags for single-core nodes with automatic load balancing.
pub(crate) const ONE_CORE: &[&str] = &["--part", "--cpus", "1", "--speed", "1"];

/// A working directory at `n1`, and the commands that run in it.
pub(crate) struct Shell<'a> {
    pub(crate) lab: &'a Lab,
    directory: String,
}

impl<'a> Shell<'a> {
    /// Creates the directory. Its name is printed, to show which of the checks that share a lab has failed.
    pub(crate) fn new(lab: &'a Lab, name: &str) -> Shell<'a> {
        println!("check: {name}");
        let shell = Shell::reopen(lab, name);
        lab.node(1).run(&["mkdir", "-m", "777", &shell.directory]).unwrap();
        shell
    }

    /// Uses a directory that [`Shell::new`] has created.
    pub(crate) fn reopen(lab: &'a Lab, name: &str) -> Shell<'a> {
        Shell { lab, directory: format!("{}/{name}", User::Worker.home()) }
    }

    /// Uses a directory that survives a reboot of the node, and creates it if necessary.
    pub(crate) fn on_disk(lab: &'a Lab, name: &str) -> Shell<'a> {
        let directory = format!("/var/lib/{name}");
        lab.node(1).run(&["mkdir", "-p", "-m", "777", &directory]).unwrap();
        Shell { lab, directory }
    }

    pub(crate) fn write(&self, name: &str, text: &str) {
        self.lab.node(1).write_file(&format!("{}/{name}", self.directory), text.as_bytes()).unwrap();
    }

    /// Returns the content of a file, or an empty string if it does not exist.
    pub(crate) fn read(&self, name: &str) -> String {
        let content = self.lab.node(1).read_file(&format!("{}/{name}", self.directory));
        String::from_utf8(content.unwrap_or_default()).unwrap()
    }

    /// Starts one command, which replaces the shell that parses it.
    pub(crate) fn start(&self, line: &str) -> RunningProgram {
        self.start_as(User::Worker, line)
    }

    pub(crate) fn start_as(&self, user: User, line: &str) -> RunningProgram {
        let script = format!("cd {} && exec {line}", self.directory);
        let path = format!("{}:/usr/sbin:/usr/bin", programs::DIRECTORY);
        let program = Program::new("sh").args(&["-c", &script]).env("PATH", &path).user(user);
        self.lab.node(1).exec(&program).unwrap()
    }

    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    pub(crate) fn run(&self, line: &str) -> String {
        succeeded(&self.start(line).finish(wait_timeout()).unwrap())
    }

    /// Waits until a process has written its PID to `NAME.pid`.
    #[track_caller]
    pub(crate) fn pid(&self, name: &str) -> u32 {
        let file = format!("{name}.pid");
        wait_until_some(self.lab, &file, || self.read(&file).strip_suffix('\n')?.parse().ok())
    }

    /// Migrates a process manually, retrying while another migration is in progress.
    #[track_caller]
    pub(crate) fn migrate(&self, pid: u32, to: &str) {
        wait_until(self.lab, "a manual migration", || match try_to_migrate(self.lab, pid, to) {
            Ok(()) => true,
            Err(reason) if reason.contains("busy: moving") => false,
            Err(reason) if is_emulator_late(self.lab, &reason) => false,
            Err(reason) => panic!("{reason}"),
        });
    }

    /// Submits a job and returns its number.
    #[track_caller]
    pub(crate) fn submit(&self, arguments: &str) -> String {
        self.run(&format!("homing submit {arguments}"))
    }

    /// Waits for a job and returns its status.
    #[track_caller]
    pub(crate) fn wait(&self, job: &str) -> i32 {
        let finished = self.start(&format!("homing wait {job}")).finish(wait_timeout()).unwrap();
        print!("{}", String::from_utf8_lossy(&finished.stderr));
        finished.code
    }

    /// Returns the report of `why --json`.
    #[track_caller]
    pub(crate) fn why(&self, pid: u32) -> Value {
        serde_json::from_str(&self.run(&format!("homing why {pid} --json"))).unwrap()
    }

    /// Creates the `stop` file, which makes the programs in this directory exit.
    pub(crate) fn stop(&self) {
        self.write("stop", "");
    }

    /// Stops a run that must succeed, and returns its output.
    #[track_caller]
    pub(crate) fn finish(&self, running: RunningProgram) -> String {
        self.stop();
        succeeded(&running.finish(wait_timeout()).unwrap())
    }

    /// Waits until no guest has a body or a warden left.
    #[track_caller]
    pub(crate) fn wait_for_empty_guests(&self) {
        wait_until(self.lab, "the guests to be empty", || no_process_is_away(self.lab));
    }
}

/// Returns the output of a command that must have succeeded.
#[track_caller]
pub(crate) fn succeeded(finished: &ProgramOutput) -> String {
    assert_eq!(finished.code, 0, "{}\n{}", finished.text(), String::from_utf8_lossy(&finished.stderr));
    finished.text()
}
