//! Starts programs on a lab node from outside.

use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use machine::procfs;

use super::node::ExecMethod;
use super::process;
use super::stream::Stream;
use super::{LabError, LabNode};
use running::POLL_INTERVAL;

mod running;

pub use running::{LabProcess, ProgramOutput, RunningProgram};

/// A program to run on a node.
#[derive(Clone, Debug)]
pub struct Program {
    args: Vec<String>,
    env: Vec<(String, String)>,
    user: User,
    is_control_command: bool,
}

impl Program {
    /// Creates a program from a path, or from a name in `/usr/bin` or `/usr/sbin`. It runs as [`User::Worker`].
    pub fn new(program: impl Into<PathBuf>) -> Program {
        let program: PathBuf = program.into();
        let args = vec![program.to_string_lossy().into_owned()];
        Program { args, env: Vec::new(), user: User::Worker, is_control_command: false }
    }

    /// Adds arguments.
    #[must_use]
    pub fn args<S: AsRef<str>>(mut self, args: &[S]) -> Program {
        self.args.extend(args.iter().map(|arg| arg.as_ref().to_owned()));
        self
    }

    /// Adds a variable to the program's otherwise minimal environment.
    #[must_use]
    pub fn env(mut self, key: &str, value: &str) -> Program {
        self.env.push((key.to_owned(), value.to_owned()));
        self
    }

    /// Sets `HOMING_FULL` in the tiers above the default one, for a program that chooses its own sizes.
    #[must_use]
    pub fn with_tier(self) -> Program {
        if test_tier::is_full() { self.env("HOMING_FULL", "1") } else { self }
    }

    /// Marks the program as a control command that is not itself under test. It then enters a container with `nsenter`,
    /// because `docker exec` takes a third of a second.
    #[must_use]
    pub(super) fn control_command(mut self) -> Program {
        self.is_control_command = true;
        self
    }

    /// Runs the program as `user`.
    #[must_use]
    pub fn user(mut self, user: User) -> Program {
        self.user = user;
        self
    }

    fn environment(&self) -> impl Iterator<Item = (&str, &str)> {
        let minimal = [("PATH", "/usr/sbin:/usr/bin"), ("LANG", "C.UTF-8"), ("HOME", self.user.home())];
        minimal.into_iter().chain(self.env.iter().map(|(key, value)| (key.as_str(), value.as_str())))
    }
}

/// The user that runs a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum User {
    /// uid 0.
    Root,
    /// uid 1000, an unprivileged user.
    Worker,
    /// uid 1001, a second unprivileged user.
    Colleague,
}

impl User {
    /// The unprivileged users.
    pub const UNPRIVILEGED: [User; 2] = [User::Worker, User::Colleague];

    /// Returns the user's UID, which is also the GID.
    #[must_use]
    pub fn id(self) -> u32 {
        match self {
            User::Root => 0,
            User::Worker => 1000,
            User::Colleague => 1001,
        }
    }

    /// Returns the user's name, which is the same on every node.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            User::Root => "root",
            User::Worker => "worker",
            User::Colleague => "colleague",
        }
    }

    /// Returns the user's home directory on a node.
    #[must_use]
    pub fn home(self) -> &'static str {
        match self {
            User::Root => "/root",
            User::Worker => "/home/worker",
            User::Colleague => "/home/colleague",
        }
    }
}

pub(super) fn start(node: &LabNode, program: &Program) -> Result<RunningProgram, LabError> {
    let (command, pid_file) = command(node, program);
    let mut running = spawn(command, program)?;
    running.pid =
        wait_for_pid(node, &pid_file).ok_or_else(|| running.timeout_error("started", START_TIMEOUT))?;
    // On namespaces it is the child of nsenter, which saves a search of all processes.
    let child = procfs::children(running.child.id())
        .into_iter()
        .find(|pid| process::inner_pid(*pid) == Some(running.pid));
    running.outer_pid = child.or_else(|| node.outer_pid(running.pid)).unwrap_or_default();
    Ok(running)
}

/// Runs a control command to its end. Tests poll with these, so it saves the two programs and the search that find out its PID.
pub(super) fn run(node: &LabNode, program: Program, timeout: Duration) -> Result<ProgramOutput, LabError> {
    let program = program.control_command();
    if matches!(node.exec_method(), ExecMethod::Machine(_)) {
        return start(node, &program)?.finish(timeout);
    }
    let mut command = enter_command(node, &program);
    command.env_clear().envs(program.environment()).args(&program.args);
    spawn(command, &program)?.finish(timeout)
}

fn spawn(mut command: Command, program: &Program) -> Result<RunningProgram, LabError> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let name = program.args.join(" ");
    let mut child = command.spawn().map_err(|source| run_error(&name, source))?;
    let output = Stream::read(child.stdout.take().expect("stdout is piped"));
    let stderr = Stream::read(child.stderr.take().expect("stderr is piped"));
    let stdin = child.stdin.take();
    Ok(RunningProgram { program: name, child, stdin, output, stderr, pid: 0, outer_pid: 0 })
}

/// Returns the command that runs `program` on `node`, and the file on the node to which it writes its PID.
pub(super) fn command(node: &LabNode, program: &Program) -> (Command, String) {
    static STARTED: AtomicU32 = AtomicU32::new(0);
    let number = STARTED.fetch_add(1, Ordering::Relaxed);
    let pid_file = format!("{PID_DIRECTORY}/{}-{number}", std::process::id());
    let mut command = enter_command(node, program);
    command.args(["/usr/bin/env", "-i"]);
    command.args(program.environment().map(|(key, value)| format!("{key}={value}")));
    // A shell writes its own PID to the file and then execs the program.
    command.args(["/bin/sh", "-c", "echo $$ >\"$0\"; exec \"$@\"", &pid_file]).args(&program.args);
    (command, pid_file)
}

fn enter_command(node: &LabNode, program: &Program) -> Command {
    let user = program.user;
    match node.exec_method() {
        ExecMethod::Container(container) if !program.is_control_command => {
            return container.exec_command(user.id());
        }
        ExecMethod::Machine(machine) => return machine.exec_command(user.id()),
        _ => {}
    }
    let mut command = Command::new("nsenter");
    command.args(["-t", &node.init_pid().to_string(), "-m", "-u", "-i", "-n", "-p", "-T"]);
    command.args(["-S", &user.id().to_string(), "-G", &user.id().to_string(), "--"]);
    command
}

/// Waits for a program to write its PID to `file`; returns `None` on timeout.
pub(super) fn wait_for_pid(node: &LabNode, file: &str) -> Option<u32> {
    let deadline = Instant::now() + START_TIMEOUT;
    while Instant::now() < deadline {
        let content = node.read_file(file).ok().and_then(|text| String::from_utf8(text).ok());
        if let Some(pid) = content.and_then(|text| text.strip_suffix('\n')?.parse().ok()) {
            return Some(pid);
        }
        thread::sleep(POLL_INTERVAL);
    }
    None
}

pub(super) fn shell_exit_code(status: ExitStatus) -> i32 {
    status.code().or_else(|| status.signal().map(|signal| 128 + signal)).unwrap_or(-1)
}

fn run_error(program: &str, source: io::Error) -> LabError {
    LabError::Run { program: program.to_owned(), source }
}

/// Directory on every node in which programs write their PID files.
pub(super) const PID_DIRECTORY: &str = "/run/lab";

const START_TIMEOUT: Duration = Duration::from_secs(60);
