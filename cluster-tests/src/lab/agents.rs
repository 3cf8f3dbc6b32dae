//! The lab's nodes as a cluster: joined with the real `init` and the line that it prints.

use std::env;
use std::fs;
use std::thread;
use std::time::{Duration, Instant};

use machine::config::CAME_HOME_FILE;

use super::exec::{Finished, Program, User};
use super::{Lab, LabError, LabNode, process};

impl Lab {
    /// Makes a cluster of all nodes and waits until each sees every one of them.
    ///
    /// Agents run below the nodes' process 1, in sessions of their own, so that one can be killed alone; they log to
    /// [`AGENT_LOG`]. Processes of uid 0 may move.
    ///
    /// # Errors
    /// [`LabError::Homing`] with what a command said, [`LabError::Late`] when a node is not seen in time.
    pub fn start_cluster(&self) -> Result<(), LabError> {
        self.start_cluster_by(1, listen, LabNode::start_agent)
    }

    /// The same where the first `servers` nodes keep what the cluster agrees on.
    ///
    /// # Errors
    /// As [`Lab::start_cluster`].
    pub fn start_cluster_with(&self, servers: usize) -> Result<(), LabError> {
        self.start_cluster_by(servers, listen, LabNode::start_agent)
    }

    /// The same with agents that let processes move by load; `flags` tell them what their nodes have.
    ///
    /// # Errors
    /// As [`Lab::start_cluster`].
    pub fn start_balancing(&self, flags: &[&str]) -> Result<(), LabError> {
        self.start_cluster_by(1, listen, |node| {
            node.start_agent_as(&[&["--allow-root"], flags].concat(), &[])
        })
    }

    /// The same with agents as they are where machines have different owners: programs of root do not move. `env` is in their
    /// environment.
    ///
    /// # Errors
    /// As [`Lab::start_cluster`].
    pub fn start_distrustful(&self, env: &[(&str, &str)]) -> Result<(), LabError> {
        self.start_cluster_by(1, listen, |node| node.start_agent_as(&["--no-balance"], env))
    }

    /// The same with agents that nobody has told an address: they go on from another one when their machine has that.
    ///
    /// # Errors
    /// As [`Lab::start_cluster`].
    pub fn start_anywhere(&self) -> Result<(), LabError> {
        self.start_cluster_by(1, |_| Vec::new(), LabNode::start_agent)
    }

    fn start_cluster_by(
        &self,
        servers: usize,
        listen: impl Fn(&LabNode) -> Vec<String>,
        start: impl Fn(&LabNode) -> Result<(), LabError>,
    ) -> Result<(), LabError> {
        let [first, others @ ..] = self.nodes() else { return Ok(()) };
        done(first, &with(&["init", "--name", first.name()], &listen(first)))?;
        start(first)?;
        for (node, number) in others.iter().zip(2..) {
            let role = if number <= servers { "server" } else { "node" };
            // `homing join ADDRESS TOKEN`, as it would be typed.
            let line = done(first, &["token", "create", "--role", role])?.text();
            let mut join: Vec<&str> = line.split_whitespace().skip(1).collect();
            join.extend(["--name", node.name()]);
            done(node, &with(&join, &listen(node)))?;
            start(node)?;
        }
        self.wait_for_members()
    }

    /// Waits until every node sees every node: one that was started anew knows only whom it has heard since.
    ///
    /// # Errors
    /// [`LabError::Homing`] when one does not answer, [`LabError::Late`].
    pub fn wait_for_members(&self) -> Result<(), LabError> {
        let deadline = Instant::now() + JOIN_PATIENCE;
        for node in self.nodes() {
            loop {
                let listed = done(node, &["nodes", "--json"])?.output;
                let listed: serde_json::Value = serde_json::from_slice(&listed).unwrap_or_default();
                let nodes = listed["nodes"].as_array();
                let up = nodes.map_or(0, |nodes| nodes.iter().filter(|node| node["state"] == UP).count());
                if up == self.nodes().len() {
                    break;
                }
                if Instant::now() > deadline {
                    let program = format!("homing nodes --json at {}, {listed}", node.name());
                    return Err(LabError::Late {
                        program,
                        what: "listed all nodes",
                        patience: JOIN_PATIENCE,
                    });
                }
                thread::sleep(POLL_INTERVAL);
            }
        }
        Ok(())
    }
}

impl LabNode {
    /// Starts the node's agent and waits until it answers.
    ///
    /// # Errors
    /// [`LabError::Late`] when it does not; its log is in the text.
    pub fn start_agent(&self) -> Result<(), LabError> {
        self.start_agent_with(&[], &[])
    }

    /// The same with more flags and variables. Nothing moves there but by hand.
    ///
    /// # Errors
    /// As [`LabNode::start_agent`].
    pub fn start_agent_with(&self, flags: &[&str], env: &[(&str, &str)]) -> Result<(), LabError> {
        self.start_agent_as(&[&["--allow-root", "--no-balance"], flags].concat(), env)
    }

    fn start_agent_as(&self, flags: &[&str], env: &[(&str, &str)]) -> Result<(), LabError> {
        let start = format!("setsid \"$0\" agent \"$@\" </dev/null >>{AGENT_LOG} 2>&1 &");
        let start = Program::new("sh").args(&["-c", &start, &self.program()?.to_string_lossy()]);
        let mut start = start.args(flags).user(User::Root);
        if let Ok(filter) = env::var(LOG_FILTER) {
            start = start.env(LOG_FILTER, &filter);
        }
        start = env.iter().fold(start, |start, (key, value)| start.env(key, value));
        self.exec(&start)?.finish(START_PATIENCE)?;
        let deadline = Instant::now() + START_PATIENCE;
        while self.homing(&["nodes"])?.code != 0 {
            if Instant::now() > deadline {
                let log = self.read_file(AGENT_LOG).unwrap_or_default();
                let program = format!("the agent of {}, {}", self.name(), String::from_utf8_lossy(&log));
                return Err(LabError::Late { program, what: "answered", patience: START_PATIENCE });
            }
            thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    /// What the node's agent and its wardens have logged, for whoever has to find out why a test failed.
    ///
    /// `HOMING_LOG=debug` in the environment of the test makes them say more.
    #[must_use]
    pub fn logs(&self) -> String {
        let all = format!("tail -v -n +1 {WARDENS}/*.log {AGENT_LOG} 2>/dev/null || true");
        let logs = self.run(&["sh", "-c", &all]).map_or_else(|error| error.to_string(), |logs| logs.text());
        format!("{}: {logs}\n", self.name())
    }

    /// Whether a home warden may yet tell of a homecoming, or has told of one that the agent has not seen.
    #[must_use]
    pub fn awaits_homecomings(&self) -> bool {
        !self.home_wardens().is_empty()
            || self.run(&["ls", WARDENS]).is_ok_and(|files| files.text().contains(CAME_HOME_FILE))
    }

    /// Lets programs that came home by themselves leave again at once; false if there are none.
    #[must_use]
    pub fn end_stays(&self) -> bool {
        self.run(&["sh", "-c", &format!("rm {WARDENS}/*.stay")]).is_ok()
    }

    /// The node's agent, as this process numbers it; none if it does not run.
    #[must_use]
    pub fn agent_pid(&self) -> Option<u32> {
        self.homing_pids(|verb| verb == ["agent"]).first().copied()
    }

    /// The node's relay, as this process numbers it; none if it does not run.
    #[must_use]
    pub fn relay_pid(&self) -> Option<u32> {
        self.homing_pids(|verb| verb == ["relay"]).into_iter().min()
    }

    /// The node's home wardens, as this process numbers them.
    #[must_use]
    pub fn home_wardens(&self) -> Vec<u32> {
        self.homing_pids(|verb| verb == ["warden", "home"])
    }

    /// The node's guest wardens, as this process numbers them.
    #[must_use]
    pub fn guest_wardens(&self) -> Vec<u32> {
        self.homing_pids(|verb| verb == ["warden", "guest"])
    }

    /// The epoch that counts, or did last, for the families of process `pid` of this node; the files of those that have
    /// ended stay.
    #[must_use]
    pub fn epoch(&self, pid: u32) -> u64 {
        let (entries, prefix) = (fs::read_dir(self.outside(WARDENS)), format!("home-{pid}-"));
        let names =
            entries.into_iter().flatten().flatten().filter_map(|entry| entry.file_name().into_string().ok());
        let records = names.filter(|name| name.starts_with(&prefix) && name.ends_with(".epoch"));
        let epochs = records.filter_map(|name| {
            let text = self.read_file(&format!("{WARDENS}/{name}")).ok()?;
            String::from_utf8(text).ok()?.split_whitespace().next()?.parse().ok()
        });
        epochs.max().unwrap_or(0)
    }

    /// The node's own processes that are `homing` with a verb that begins like this.
    fn homing_pids(&self, is_it: impl Fn(&[&str]) -> bool) -> Vec<u32> {
        let Ok(namespace) = process::pid_namespace(self.init_pid()) else { return Vec::new() };
        let runs_it = |&pid: &u32| {
            let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let mut words = line.split('\0');
            let is_homing = words.next().is_some_and(|program| program.ends_with(HOMING));
            let words: Vec<&str> = words.collect();
            is_homing
                && (1..=words.len().min(2)).any(|count| is_it(&words[..count]))
                && process::pid_namespace(pid).is_ok_and(|other| other == namespace)
        };
        process::all_processes().into_iter().filter(runs_it).collect()
    }
}

/// Runs a `homing` command that must succeed.
fn done(node: &LabNode, args: &[&str]) -> Result<Finished, LabError> {
    let finished = node.homing(args)?;
    if finished.code == 0 {
        return Ok(finished);
    }
    Err(LabError::Homing {
        node: node.name().to_owned(),
        command: args.join(" "),
        code: finished.code,
        reason: String::from_utf8_lossy(&finished.errors).trim().to_owned(),
    })
}

fn listen(node: &LabNode) -> Vec<String> {
    vec!["--listen".to_owned(), format!("{}:{AGENT_PORT}", node.address())]
}

fn with<'a>(words: &[&'a str], more: &'a [String]) -> Vec<&'a str> {
    words.iter().copied().chain(more.iter().map(String::as_str)).collect()
}

/// Where every node's agent logs.
pub const AGENT_LOG: &str = "/var/log/homing.log";

/// Environment variable that says how much agents and wardens log.
const LOG_FILTER: &str = "HOMING_LOG";

/// Where a node's wardens have their sockets and logs.
pub(super) const WARDENS: &str = "/run/homing/wardens";

/// How the command's path ends.
const HOMING: &str = "homing";

const AGENT_PORT: u16 = 7749;
const UP: &str = "ok";
const JOIN_PATIENCE: Duration = Duration::from_secs(20);
const START_PATIENCE: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
