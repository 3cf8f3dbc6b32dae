//! Starts the agents of the dev nodes. The first node's agent is a child process of the daemon.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use machine::config::NodeDirs;
use protocol::api::client::Client;
use protocol::api::{Request, Response};
use rustix::process::{Pid, Signal, kill_process};

use super::paths::{DevPaths, FIRST_NODE};

/// Returns the command line of a node's agent. Uid 0 may migrate and use ports, since all nodes are on this machine.
/// With load balancing, `cpus` is the node's share of the machine's CPUs.
pub(super) fn agent_arguments(dirs: &NodeDirs, socket: &Path, cpus: Option<f64>) -> Vec<String> {
    let [run, state, socket] =
        [&dirs.run_dir, &dirs.state_dir, socket].map(|path| path.to_string_lossy().into_owned());
    let flags = ["agent", "--allow-root", "--run-dir", &run, "--state-dir", &state, "--socket", &socket];
    let balance_flags = match cpus {
        Some(cpus) => ["--part", "--speed", "1", "--cpus", &cpus.to_string()].map(str::to_owned).to_vec(),
        None => vec!["--no-balance".to_owned()],
    };
    flags.into_iter().chain(["--port-users", "people,root"]).map(str::to_owned).chain(balance_flags).collect()
}

/// The agent of the first node, which runs in this machine's own namespaces.
#[derive(Debug)]
pub(super) struct FirstNodeAgent {
    log_path: PathBuf,
    /// The agent's process, or `None` once `take_exit_status` has returned its exit status.
    child: Option<Child>,
}

impl FirstNodeAgent {
    pub(super) fn start(program: &Path, paths: &DevPaths, cpus: Option<f64>) -> io::Result<FirstNodeAgent> {
        let arguments = agent_arguments(&paths.node_dirs(FIRST_NODE), &paths.first_agent_socket, cpus);
        let log = paths.agent_log(FIRST_NODE);
        let output = File::options().create(true).append(true).open(&log)?;
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::null()).stdout(Stdio::null()).stderr(output);
        Ok(FirstNodeAgent { child: Some(command.current_dir("/").spawn()?), log_path: log })
    }

    /// Returns the agent's exit status if it has exited. The status is returned only once.
    pub(super) fn take_exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().ok().flatten()?;
        self.child = None;
        Some(status)
    }

    /// Returns the last non-empty line of the agent's log.
    pub(super) fn last_log_line(&self) -> String {
        let log = fs::read_to_string(&self.log_path).unwrap_or_default();
        let last = log.lines().rev().find(|line| !line.trim().is_empty());
        last.unwrap_or("its log is empty").trim().to_owned()
    }
}

impl Drop for FirstNodeAgent {
    fn drop(&mut self) {
        let Some(mut child) = self.child.take() else { return };
        // The agent may have exited already.
        let _ = kill_process(Pid::from_child(&child), Signal::TERM);
        super::cleanup::reap_or_kill(&mut child, AGENT_STOP_TIMEOUT);
    }
}

/// Sends a request to the agent at `socket`. Returns `None` if that fails.
pub(super) async fn query_agent(socket: &Path, request: Request) -> Option<Response> {
    Client::connect(socket).await.ok()?.request(&request, |_, _| {}).await.ok()
}

const AGENT_STOP_TIMEOUT: Duration = Duration::from_secs(3);
