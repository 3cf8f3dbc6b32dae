//! Forms a cluster from the lab's nodes, using the real `homing init` and the `homing join` line that is printed.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::env;
use std::fs;
use std::sync::PoisonError;
use std::thread;
use std::time::{Duration, Instant};

use machine::config::{CAME_HOME_EXTENSION, RECOVERY_VARIABLE};
use machine::procfs;

use super::exec::{Program, ProgramOutput, User};
use super::node::ExecMethod;
use super::{Lab, LabError, LabNode, process};

/// Turns recovery off in all agents that this test starts from now on, so that the loss of a guest ends its programs.
pub fn turn_off_recovery() {
    IS_RECOVERY_OFF.set(true);
}

/// Restores the defaults for the next test on this thread.
pub(crate) fn reset_test_settings() {
    IS_RECOVERY_OFF.set(false);
}

thread_local! {
    static IS_RECOVERY_OFF: Cell<bool> = const { Cell::new(false) };
}

impl Lab {
    /// Forms a cluster of all nodes and waits until each node sees all of them.
    ///
    /// Each agent runs under its node's PID 1 in its own session, so that it can be killed individually, and logs to
    /// [`AGENT_LOG`]. Processes of uid 0 may migrate.
    ///
    /// # Errors
    /// Returns [`LabError::Homing`] if a command fails, or [`LabError::Timeout`] if a node does not appear in time.
    pub fn start_cluster(&self) -> Result<(), LabError> {
        self.start_cluster_by(1, listen_args, LabNode::start_agent)
    }

    /// Like [`Lab::start_cluster`], but at storage format 1, until the first job.
    ///
    /// # Errors
    /// See [`Lab::start_cluster`].
    pub fn start_cluster_at_format_1(&self) -> Result<(), LabError> {
        self.create_first_node(true, &listen_args)?;
        self.start_nodes(1, listen_args, LabNode::start_agent)
    }

    /// Like [`Lab::start_cluster`], but the first `servers` nodes are Raft servers.
    ///
    /// # Errors
    /// See [`Lab::start_cluster`].
    pub fn start_cluster_with_servers(&self, servers: usize) -> Result<(), LabError> {
        self.start_cluster_by(servers, listen_args, LabNode::start_agent)
    }

    /// Like [`Lab::start_cluster`], but with load balancing enabled; `flags` describe the nodes' resources to the
    /// agents.
    ///
    /// # Errors
    /// See [`Lab::start_cluster`].
    pub fn start_balancing(&self, flags: &[&str]) -> Result<(), LabError> {
        self.start_cluster_with_flags(&[&["--allow-root"], flags].concat())
    }

    /// Like [`Lab::start_cluster`], but the agents get only these flags.
    ///
    /// # Errors
    /// See [`Lab::start_cluster`].
    pub fn start_cluster_with_flags(&self, flags: &[&str]) -> Result<(), LabError> {
        self.start_cluster_by(1, listen_args, |node| node.spawn_agent(flags, &[]))
    }

    /// Like [`Lab::start_cluster`], but configured as for machines with different owners: processes of root do not
    /// migrate. `env` is added to the agents' environment.
    ///
    /// # Errors
    /// See [`Lab::start_cluster`].
    pub fn start_untrusted_cluster(&self, env: &[(&str, &str)]) -> Result<(), LabError> {
        self.start_cluster_by(1, listen_args, |node| node.spawn_agent(&["--no-balance"], env))
    }

    /// Like [`Lab::start_cluster`], but without `--listen`, so that agents follow changes of their machine's address.
    ///
    /// # Errors
    /// See [`Lab::start_cluster`].
    pub fn start_roaming_cluster(&self) -> Result<(), LabError> {
        self.start_cluster_by(1, |_| Vec::new(), LabNode::start_agent)
    }

    fn start_cluster_by(
        &self,
        servers: usize,
        listen: impl Fn(&LabNode) -> Vec<String>,
        start: impl Fn(&LabNode) -> Result<(), LabError>,
    ) -> Result<(), LabError> {
        let binaries: Vec<_> = self.nodes().iter().map(LabNode::homing_path).collect::<Result<_, _>>()?;
        self.create_first_node(binaries.iter().any(|binary| *binary != binaries[0]), &listen)?;
        self.start_nodes(servers, listen, start)
    }

    fn create_first_node(
        &self,
        admits_all_releases: bool,
        listen: &impl Fn(&LabNode) -> Vec<String>,
    ) -> Result<(), LabError> {
        let Some(first) = self.nodes().first() else { return Ok(()) };
        let mut init = vec!["init", "--name", first.name()];
        let is_this_build =
            env::var_os("HOMING_BINARY").is_none() && first.homing_path()? == super::homing()?;
        let help = if is_this_build { None } else { Some(run_homing(first, &["init", "--help"])?.text()) };
        // The tokens choose the servers. A release that lacks one of these flags behaves as if it were 1.
        for flag in ["--servers"].into_iter().chain(admits_all_releases.then_some("--storage-format")) {
            if help.as_ref().is_none_or(|help| help.contains(flag)) {
                init.extend([flag, "1"]);
            }
        }
        run_homing(first, &concat_args(&init, &listen(first))).map(drop)
    }

    fn start_nodes(
        &self,
        servers: usize,
        listen: impl Fn(&LabNode) -> Vec<String>,
        start: impl Fn(&LabNode) -> Result<(), LabError>,
    ) -> Result<(), LabError> {
        let [first, others @ ..] = self.nodes() else { return Ok(()) };
        start(first)?;
        for (node, number) in others.iter().zip(2..) {
            let role = if number <= servers { "server" } else { "node" };
            // The output is `homing join ADDRESS TOKEN`, which is run as a user would type it.
            let line = run_homing(first, &["token", "create", "--role", role])?.text();
            let mut join: Vec<&str> = line.split_whitespace().skip(1).collect();
            join.extend(["--name", node.name()]);
            run_homing(node, &concat_args(&join, &listen(node)))?;
            start(node)?;
        }
        self.wait_for_members()
    }

    /// Waits until every node sees all nodes. A restarted agent knows only the nodes that it has had messages from
    /// since.
    ///
    /// # Errors
    /// Returns [`LabError::Homing`] if an agent does not respond, or [`LabError::Timeout`] on timeout.
    pub fn wait_for_members(&self) -> Result<(), LabError> {
        let deadline = Instant::now() + JOIN_TIMEOUT;
        for node in self.nodes() {
            loop {
                let listed = run_homing(node, &["nodes", "--json"])?.output;
                let listed: serde_json::Value = serde_json::from_slice(&listed).unwrap_or_default();
                let nodes = listed["nodes"].as_array();
                let up =
                    nodes.map_or(0, |nodes| nodes.iter().filter(|node| node["state"] == STATE_OK).count());
                if up == self.nodes().len() {
                    break;
                }
                if Instant::now() > deadline {
                    let program = format!("homing nodes --json at {}, {listed}", node.name());
                    return Err(LabError::Timeout {
                        program,
                        expected_event: "listed all nodes",
                        timeout: JOIN_TIMEOUT,
                    });
                }
                thread::sleep(MEMBERS_POLL_INTERVAL);
            }
        }
        Ok(())
    }
}

impl LabNode {
    /// Starts the node's agent and waits until it responds.
    ///
    /// # Errors
    /// Returns [`LabError::Timeout`], which includes the agent's log, if it does not respond in time.
    pub fn start_agent(&self) -> Result<(), LabError> {
        self.start_agent_with(&[], &[])
    }

    /// Like [`LabNode::start_agent`], with extra flags and environment variables. Load balancing stays disabled.
    ///
    /// # Errors
    /// See [`LabNode::start_agent`].
    pub fn start_agent_with(&self, flags: &[&str], env: &[(&str, &str)]) -> Result<(), LabError> {
        self.spawn_agent(&[&["--allow-root", "--no-balance"], flags].concat(), env)
    }

    /// Starts the agent with only these flags.
    ///
    /// # Errors
    /// See [`LabNode::start_agent`].
    pub fn spawn_agent(&self, flags: &[&str], env: &[(&str, &str)]) -> Result<(), LabError> {
        let mut start = format!("setsid \"$0\" agent \"$@\" </dev/null >>{AGENT_LOG} 2>&1 &");
        if self.is_emulated() {
            start += &format!(" echo $! >{EMULATED_AGENT_PID}");
        }
        let start = Program::new("sh").args(&["-c", &start, &self.homing_path()?.to_string_lossy()]);
        let mut start = start.args(flags).user(User::Root);
        for name in INHERITED_VARIABLES {
            if let Ok(value) = env::var(name) {
                start = start.env(name, &value);
            }
        }
        if IS_RECOVERY_OFF.get() {
            start = start.env(RECOVERY_VARIABLE, "off");
        }
        start = env.iter().fold(start, |start, (key, value)| start.env(key, value));
        self.exec(&start)?.finish(START_TIMEOUT)?;
        let deadline = Instant::now() + START_TIMEOUT;
        while self.lacks_agent_socket() || self.homing(&["nodes"])?.code != 0 {
            if Instant::now() > deadline {
                let log = self.read_file(AGENT_LOG).unwrap_or_default();
                let program = format!("the agent of {}, {}", self.name(), String::from_utf8_lossy(&log));
                return Err(LabError::Timeout {
                    program,
                    expected_event: "responded",
                    timeout: START_TIMEOUT,
                });
            }
            thread::sleep(POLL_INTERVAL);
        }
        // An agent that exits by itself must be known by then.
        self.find_homing_processes();
        Ok(())
    }

    /// Checks for the socket where that is cheaper than starting a command, which would delay the agent.
    fn lacks_agent_socket(&self) -> bool {
        !self.is_emulated() && !self.host_path("/run/homing/agent.sock").exists()
    }

    fn is_emulated(&self) -> bool {
        matches!(self.exec_method(), ExecMethod::Machine(_))
    }

    /// Returns the logs of the node's agent and wardens, for diagnosing a failed test.
    ///
    /// Set `HOMING_LOG=debug` in the test's environment for more detail.
    #[must_use]
    pub fn logs(&self) -> String {
        let all = format!("tail -v -n +1 {WARDENS_DIR}/*.log {AGENT_LOG} 2>/dev/null || true");
        let logs = self.run(&["sh", "-c", &all]).map_or_else(|error| error.to_string(), |logs| logs.text());
        format!("{}: {logs}\n", self.name())
    }

    /// Returns whether a home warden may still report that a process came home, or has a report that the agent has not
    /// read.
    #[must_use]
    pub fn has_pending_home_returns(&self) -> bool {
        !self.home_wardens().is_empty()
            || self.run(&["ls", WARDENS_DIR]).is_ok_and(|files| files.text().contains(CAME_HOME_EXTENSION))
    }

    /// Allows programs that came home by themselves to migrate again immediately; returns false if there are none.
    #[must_use]
    pub fn clear_home_stays(&self) -> bool {
        self.run(&["sh", "-c", &format!("rm {WARDENS_DIR}/*.stay")]).is_ok()
    }

    /// Kills the node's agent, and waits until it has exited.
    ///
    /// # Panics
    /// If no agent is running.
    #[track_caller]
    pub fn kill_agent(&self) {
        if self.is_emulated() {
            let pid = self.run(&["cat", EMULATED_AGENT_PID]).expect("the node has no running agent").text();
            self.run(&["kill", "-KILL", &pid]).expect("the node has no running agent");
            return crate::support::wait_for("the agent to exit", || {
                self.run(&["kill", "-0", &pid]).is_err()
            });
        }
        super::kill(self.agent_pid().expect("the node has no running agent"));
        crate::support::wait_for("the agent to exit", || self.agent_pid().is_none());
    }

    /// Joins a cluster with the line that `homing token create` has printed.
    ///
    /// # Errors
    /// If `homing join` cannot be started.
    pub fn join(&self, line: &str) -> Result<ProgramOutput, LabError> {
        self.homing(&concat_args(&[], &self.join_args(line)))
    }

    /// Returns the arguments with which [`LabNode::join`] runs `homing`.
    #[must_use]
    pub fn join_args(&self, line: &str) -> Vec<String> {
        let words = line.split_whitespace().skip(1).chain(["--name", self.name()]);
        words.map(str::to_owned).chain(listen_args(self)).collect()
    }

    /// Returns the PID of the node's agent in this process's PID namespace, or `None` if it is not running.
    #[must_use]
    pub fn agent_pid(&self) -> Option<u32> {
        self.homing_pids(|verb| verb == ["agent"]).first().copied()
    }

    /// Returns the PID of the node's relay in this process's PID namespace, or `None` if it is not running.
    #[must_use]
    pub fn relay_pid(&self) -> Option<u32> {
        self.homing_pids(|verb| verb == ["relay"]).into_iter().min()
    }

    /// Returns the PIDs of the node's home wardens in this process's PID namespace.
    #[must_use]
    pub fn home_wardens(&self) -> Vec<u32> {
        self.homing_pids(|verb| verb == ["warden", "home"])
    }

    /// Returns the PIDs of the node's guest wardens in this process's PID namespace.
    #[must_use]
    pub fn guest_wardens(&self) -> Vec<u32> {
        self.homing_pids(|verb| verb == ["warden", "guest"])
    }

    /// Returns the latest epoch of any family of this node's process `pid`. Epoch files remain after a family exits.
    #[must_use]
    pub fn epoch(&self, pid: u32) -> u64 {
        let (entries, prefix) = (fs::read_dir(self.host_path(WARDENS_DIR)), format!("home-{pid}-"));
        let names =
            entries.into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let records = names.filter(|name| name.starts_with(&prefix) && name.ends_with(".epoch"));
        let epochs = records.filter_map(|name| {
            let text = self.read_file(&format!("{WARDENS_DIR}/{name}")).ok()?;
            String::from_utf8(text).ok()?.split_whitespace().next()?.parse().ok()
        });
        epochs.max().unwrap_or(0)
    }

    /// Returns the PIDs of the node's `homing` processes whose first one or two arguments satisfy `matches_args`.
    fn homing_pids(&self, matches_args: impl Fn(&[&str]) -> bool) -> Vec<u32> {
        let is_match = |line: &str| {
            let words: Vec<&str> = line.split('\0').skip(1).collect();
            (1..=words.len().min(2)).any(|count| matches_args(&words[..count]))
        };
        self.find_homing_processes()
            .into_iter()
            .filter(|(_, line)| is_match(line))
            .map(|(pid, _)| pid)
            .collect()
    }

    /// Returns the command lines of the node's `homing` processes. An exiting process loses its command line before it
    /// closes its sockets and releases its locks, so it keeps the one from an earlier search until its last thread is gone.
    fn find_homing_processes(&self) -> BTreeMap<u32, String> {
        let Ok(namespace) = process::pid_namespace(self.init_pid()) else { return BTreeMap::new() };
        let mut known = self.homing_processes.lock().unwrap_or_else(PoisonError::into_inner);
        let with_line = |pid: u32| {
            let mut line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            if line.is_empty() {
                line.clone_from(known.get(&pid)?);
                procfs::process(pid).filter(procfs::Process::has_live_thread)?;
            }
            let is_homing = line.split('\0').next().is_some_and(|program| program.ends_with(HOMING_SUFFIX));
            is_homing.then_some((pid, line))
        };
        *known =
            process::processes_in(|other| other == namespace).into_iter().filter_map(with_line).collect();
        known.clone()
    }
}

/// Runs a `homing` command that must succeed.
fn run_homing(node: &LabNode, args: &[&str]) -> Result<ProgramOutput, LabError> {
    let finished = node.homing(args)?;
    if finished.code == 0 {
        return Ok(finished);
    }
    Err(LabError::Homing {
        node: node.name().to_owned(),
        command: args.join(" "),
        code: finished.code,
        reason: String::from_utf8_lossy(&finished.stderr).trim().to_owned(),
    })
}

fn listen_args(node: &LabNode) -> Vec<String> {
    vec!["--listen".to_owned(), format!("{}:{AGENT_PORT}", node.address())]
}

fn concat_args<'a>(words: &[&'a str], more: &'a [String]) -> Vec<&'a str> {
    words.iter().copied().chain(more.iter().map(String::as_str)).collect()
}

/// Path of the agent's log on every node.
pub const AGENT_LOG: &str = "/var/log/homing.log";

/// Holds the PID of the agent in an emulated machine, where a search of `/proc` could wait for a blocked process.
const EMULATED_AGENT_PID: &str = "/run/homing-lab-agent.pid";

/// The variables that agents and wardens get from the test's environment.
const INHERITED_VARIABLES: [&str; 4] = ["HOMING_LOG", "HOMING_FILE_CACHE", RECOVERY_VARIABLE, "HOMING_FAIL"];

/// Directory of a node's warden sockets and logs.
pub(super) const WARDENS_DIR: &str = "/run/homing/wardens";

/// Suffix of the path of the `homing` binary.
const HOMING_SUFFIX: &str = "homing";

const AGENT_PORT: u16 = 7749;
const STATE_OK: &str = "ok";
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);
const START_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Each of these polls starts a command.
const MEMBERS_POLL_INTERVAL: Duration = Duration::from_millis(100);
