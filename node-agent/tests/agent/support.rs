//! Test nodes that run the real binary, each with its own directories and loopback address.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

/// A test node. Dropping it kills its agent, if one is running, and removes its files.
pub(crate) struct Node {
    dir: tempfile::TempDir,
    pub(crate) name: &'static str,
    pub(crate) addr: String,
    agent: Option<Child>,
}

impl Node {
    /// Creates the `number`-th node of this test. The address contains the test's PID, so concurrent tests do not
    /// collide.
    pub(crate) fn new(name: &'static str, number: u8) -> Node {
        let pid = std::process::id();
        let addr = format!("127.{}.{}.{number}:7749", pid / 250 % 250 + 1, pid % 250 + 1);
        Node { dir: tempfile::tempdir().unwrap(), name, addr, agent: None }
    }

    pub(crate) fn dir(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Builds a `homing` command that uses this node's directories.
    pub(crate) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_homing"));
        command.args(args).stdin(Stdio::null());
        command.env("HOMING_RUN_DIR", self.dir("run")).env("HOMING_STATE_DIR", self.dir("state"));
        command.env_remove("HOMING_SOCKET");
        command
    }

    pub(crate) fn homing(&self, args: &[&str]) -> Output {
        self.command(args).output().unwrap()
    }

    /// Creates a cluster whose only Raft server is this node, unless a token's role adds more.
    pub(crate) fn init(&self, extra_args: &[&str]) -> (String, String) {
        self.init_with(&[&["--servers", "1"], extra_args].concat())
    }

    /// Creates a cluster and returns the address and token from the printed `homing join` line.
    pub(crate) fn init_with(&self, extra_args: &[&str]) -> (String, String) {
        let args = [&["init", "--name", self.name, "--listen", &self.addr], extra_args].concat();
        let output = self.homing(&args);
        assert!(output.status.success(), "{output:?}");
        parse_join_line(&output)
    }

    pub(crate) fn join(&self, addr: &str, token: &str) -> Output {
        self.homing(&["join", addr, token, "--name", self.name, "--listen", &self.addr])
    }

    /// Starts the agent and waits until it responds.
    pub(crate) fn start(&mut self, extra_args: &[&str]) {
        self.start_logging_to(&self.dir("agent.log"), extra_args);
    }

    pub(crate) fn start_logging_to(&mut self, log: &Path, extra_args: &[&str]) {
        let log = File::options().create(true).append(true).open(log).unwrap();
        let args = [&["agent", "-v"], extra_args].concat();
        self.agent = Some(self.command(&args).stderr(log).spawn().unwrap());
        let responds = || self.homing(&["nodes"]).status.success();
        let responded = eventually(responds);
        assert!(responded, "the agent did not respond:\n{}", self.log());
    }

    /// Returns the agent's log.
    pub(crate) fn log(&self) -> String {
        std::fs::read_to_string(self.dir("agent.log")).unwrap_or_default()
    }

    pub(crate) fn kill(&mut self) {
        if let Some(mut agent) = self.agent.take() {
            agent.kill().unwrap();
            agent.wait().unwrap();
        }
    }

    pub(crate) fn json(&self, args: &[&str]) -> Value {
        let output = self.homing(args);
        assert!(output.status.success(), "{output:?}");
        serde_json::from_slice(&output.stdout).unwrap()
    }

    /// Returns the name and state of each node as this node sees them, sorted by name.
    pub(crate) fn node_states(&self) -> Vec<(String, String)> {
        let view = self.json(&["nodes", "--json"]);
        let text = |value: &Value| value.as_str().unwrap().to_owned();
        let rows = view["nodes"].as_array().unwrap().iter();
        let mut seen: Vec<_> = rows.map(|node| (text(&node["name"]), text(&node["state"]))).collect();
        seen.sort();
        seen
    }

    pub(crate) fn sees_ok(&self, names: &[&str]) -> bool {
        let wanted: Vec<_> = names.iter().map(|name| ((*name).to_owned(), "ok".to_owned())).collect();
        self.node_states() == wanted
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.kill();
        ports::publisher::unmount_all(&self.dir("run/port"));
    }
}

/// A child process that is killed when dropped.
pub(crate) struct ChildGuard(pub(crate) Child);

impl ChildGuard {
    pub(crate) fn pid(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Parses the address and the token from a printed `homing join` line.
pub(crate) fn parse_join_line(output: &Output) -> (String, String) {
    let line = String::from_utf8(output.stdout.clone()).unwrap();
    let words: Vec<_> = line.split_whitespace().collect();
    let ["homing", "join", addr, token] = words[..] else { panic!("{line}") };
    (addr.into(), token.into())
}

/// Polls a condition; returns false if it is still unmet after `DEADLINE`.
pub(crate) fn eventually(mut condition: impl FnMut() -> bool) -> bool {
    let deadline = Instant::now() + DEADLINE;
    while Instant::now() < deadline {
        if condition() {
            return true;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    false
}

/// Asserts that a command exited with `code` and that its standard error contains `expected`.
pub(crate) fn assert_exit(output: &Output, code: i32, expected: &str) {
    let text = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{text}");
    assert!(text.contains(expected), "standard error does not contain `{expected}`: {text}");
}

const DEADLINE: Duration = Duration::from_secs(20);

const POLL_INTERVAL: Duration = Duration::from_millis(50);
