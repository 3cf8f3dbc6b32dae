//! The handle of a dev node, held by the process that started it.

use std::io::{self, BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Mutex;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use thiserror::Error;

use super::spec::{InitReport, NODE_INIT_VERB, NODE_INTERFACE, NodeSpec};
use super::switch::{SwitchError, VirtualSwitch};

/// A running node. Dropping it kills all of its processes and waits until they are gone.
///
/// If the process that holds this handle dies in any way, the node's standard input closes and the node exits too.
#[derive(Debug)]
pub struct DevNode {
    child: Child,
    init_reports: Mutex<Receiver<InitReport>>,
    init_pid: u32,
}

impl DevNode {
    /// Creates the node that `spec` describes, in new namespaces, and connects it to `switch`.
    ///
    /// `homing` is the binary that provides the verb `node-init`, usually the caller's own.
    ///
    /// # Errors
    /// [`NodeError`]. Nothing of the node is left behind.
    pub fn start(homing: &Path, spec: &NodeSpec, switch: &VirtualSwitch) -> Result<DevNode, NodeError> {
        let mut command = Command::new(homing);
        command.args([NODE_INIT_VERB, &spec_to_json(spec)]);
        DevNode::start_with_command(command, Ok, switch)
    }

    /// Creates a node with `command`, which must run `node-init` directly or indirectly and pass its standard input and
    /// output through.
    ///
    /// `locate` translates the PID that the node reports for its init process into the caller's PID namespace.
    ///
    /// # Errors
    /// [`NodeError`]. Nothing of the node is left behind.
    pub fn start_with_command(
        mut command: Command,
        locate: impl FnOnce(u32) -> io::Result<u32>,
        switch: &VirtualSwitch,
    ) -> Result<DevNode, NodeError> {
        let mut child =
            command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().map_err(NodeError::Start)?;
        let stdout = child.stdout.take().expect("standard output was configured as a pipe");
        let reports = Mutex::new(spawn_report_reader(stdout));
        let mut node = DevNode { child, init_reports: reports, init_pid: 0 };
        match node.recv_startup_report()? {
            InitReport::Created { init } => node.init_pid = locate(init).map_err(NodeError::FindInitPid)?,
            other => return Err(NodeError::UnexpectedReport(other)),
        }
        switch.connect_namespace(node.init_pid, NODE_INTERFACE)?;
        let stdin_pipe = node.child.stdin.as_mut().expect("stdin stays open until the node is dropped");
        // The line tells the node that its interface exists.
        stdin_pipe.write_all(b"\n").map_err(NodeError::Start)?;
        match node.recv_startup_report()? {
            InitReport::Ready => Ok(node),
            other => Err(NodeError::UnexpectedReport(other)),
        }
    }

    /// Returns the PID of the node's init process in the caller's namespace. The node's namespaces are under its
    /// `/proc` entry.
    #[must_use]
    pub fn init_pid(&self) -> u32 {
        self.init_pid
    }

    /// Returns the exit code of the program in [`NodeSpec::command`] if it exits within `timeout`.
    pub fn wait_for_command(&self, timeout: Duration) -> Option<i32> {
        match self.next_init_report(timeout) {
            Ok(InitReport::CommandEnded { code }) => Some(code),
            _ => None,
        }
    }

    fn next_init_report(&self, timeout: Duration) -> Result<InitReport, RecvTimeoutError> {
        self.init_reports.lock().expect("waiting for a report does not panic").recv_timeout(timeout)
    }

    fn recv_startup_report(&self) -> Result<InitReport, NodeError> {
        match self.next_init_report(NODE_START_TIMEOUT) {
            Ok(InitReport::Failed { reason }) => Err(NodeError::Failed { reason }),
            Ok(report) => Ok(report),
            Err(RecvTimeoutError::Timeout) => Err(NodeError::Timeout),
            Err(RecvTimeoutError::Disconnected) => Err(NodeError::Exited),
        }
    }
}

impl Drop for DevNode {
    fn drop(&mut self) {
        drop(self.child.stdin.take());
        // The node's init process dies with its parent, which is this child.
        super::cleanup::reap_or_kill(&mut self.child, NODE_STOP_TIMEOUT);
    }
}

/// Encodes `spec` as the argument of the verb `node-init`.
#[must_use]
pub fn spec_to_json(spec: &NodeSpec) -> String {
    serde_json::to_string(spec).expect("a node specification always serialises to JSON")
}

/// A failure to start a node.
#[derive(Debug, Error)]
#[allow(missing_docs, reason = "the error messages document the variants")]
pub enum NodeError {
    #[error("cannot start the node's first process")]
    Start(#[source] io::Error),
    #[error("cannot find the node's init process")]
    FindInitPid(#[source] io::Error),
    #[error("cannot connect the node to the network")]
    Switch(#[from] SwitchError),
    #[error("the node could not be created: {reason}")]
    Failed { reason: String },
    #[error("the node's first process exited without reporting an error")]
    Exited,
    #[error("the node's init process sent no status for {} s", NODE_START_TIMEOUT.as_secs())]
    Timeout,
    #[error("unexpected report {0:?} from the node: it runs another version of homing")]
    UnexpectedReport(InitReport),
}

/// Reads the status messages of a node's init process on a separate thread, so that waiting for one can time out. The
/// thread exits with the node.
fn spawn_report_reader(output: ChildStdout) -> Receiver<InitReport> {
    let (sender, reports) = mpsc::channel();
    thread::spawn(move || {
        let lines = BufReader::new(output).lines().map_while(Result::ok);
        let mut reports = lines.map_while(|line| serde_json::from_str(&line).ok());
        reports.try_for_each(|report| sender.send(report))
    });
    reports
}

const NODE_START_TIMEOUT: Duration = Duration::from_secs(30);
const NODE_STOP_TIMEOUT: Duration = Duration::from_secs(10);
