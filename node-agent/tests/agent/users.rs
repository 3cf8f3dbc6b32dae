//! Tests job submission by several users of one node.

use std::fs;
use std::os::unix::fs::{PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Output};

use crate::support::{ChildGuard, Node, assert_exit, eventually};

/// A node with a running agent and a copy of `homing` that all users can execute.
struct MultiUserNode {
    node: Node,
    homing: PathBuf,
}

impl MultiUserNode {
    fn new() -> MultiUserNode {
        let mut node = Node::new("alpha", 1);
        node.init(&[]);
        node.start(&[]);
        fs::set_permissions(node.dir(""), fs::Permissions::from_mode(0o755)).unwrap();
        let homing = node.dir("homing");
        fs::copy(env!("CARGO_BIN_EXE_homing"), &homing).unwrap();
        MultiUserNode { node, homing }
    }

    fn agent_socket(&self) -> PathBuf {
        self.node.dir("run").join("agent.sock")
    }

    /// Runs `homing` as `uid`, with a limit of 100 open files.
    fn homing(&self, uid: u32, args: &[&str]) -> Output {
        self.limited_command(uid, self.homing.to_str().unwrap(), args).output().unwrap()
    }

    fn limited_command(&self, uid: u32, program: &str, args: &[&str]) -> Command {
        let mut command = Command::new("sh");
        command.args(["-c", "ulimit -n 100 && exec \"$0\" \"$@\"", program]).args(args);
        command.uid(uid).gid(uid).current_dir("/").env("HOMING_SOCKET", self.agent_socket());
        command
    }

    /// Submits a job as `uid`, asserts that it is accepted and returns its ID.
    #[track_caller]
    fn submit(&self, uid: u32, args: &[&str]) -> String {
        let submitted = self.homing(uid, &[&["submit"], args].concat());
        assert!(submitted.status.success(), "{submitted:?}");
        String::from_utf8(submitted.stdout).unwrap().trim().to_owned()
    }
}

/// Script that connects to the agent, forks and exits. The child proxies one client onto the inherited connection.
const PROXY_SCRIPT: &str = r#"
import os, socket, sys, threading
agent, door = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
agent.connect(sys.argv[1])
door.bind(sys.argv[2])
door.listen()
if os.fork():
    os._exit(0)
client = door.accept()[0]
def copy(source, target):
    while data := source.recv(65536):
        target.sendall(data)
    os._exit(0)
threading.Thread(target=copy, args=(agent, client)).start()
copy(client, agent)
"#;

#[test]
#[ignore = "needs root and python3"]
fn a_job_inherits_the_submitters_limits_or_is_refused() {
    let shared = MultiUserNode::new();
    let job = shared.submit(ANA, &["--", "sh", "-c", "ulimit -Hn"]);
    assert!(shared.homing(ANA, &["wait", &job]).status.success(), "{}", shared.node.log());
    assert_eq!(shared.homing(ANA, &["logs", &job]).stdout, b"100\n");

    let user_dir = shared.node.dir("own");
    fs::create_dir(&user_dir).unwrap();
    chown(&user_dir, Some(ANA), Some(ANA)).unwrap();
    let (agent, proxy_socket) = (shared.agent_socket(), user_dir.join("door"));
    let [agent, proxy_socket] = [&agent, &proxy_socket].map(|path| path.to_str().unwrap());
    let proxy = shared.limited_command(ANA, "python3", &["-c", PROXY_SCRIPT, agent, proxy_socket]).spawn();
    let mut proxy = ChildGuard(proxy.unwrap());
    assert!(eventually(|| proxy.0.try_wait().unwrap().is_some()), "the proxy's parent process did not exit");
    let submitted = shared.homing(ANA, &["--socket", proxy_socket, "submit", "--", "sh", "-c", "ulimit -Hn"]);
    assert_exit(&submitted, 4, "its resource limits are unknown");
}

#[test]
#[ignore = "needs root and python3"]
fn two_users_cannot_fill_the_queue_for_everyone() {
    let shared = MultiUserNode::new();
    // All later jobs of these two users depend on these jobs, so they stay queued.
    let first = [ANA, BO].map(|uid| shared.submit(uid, &["--cpus", "0", "--", "sleep", "300"]));
    for (uid, first) in [ANA, BO].into_iter().zip(&first) {
        let mut tasks = 100_000;
        while tasks > 0 {
            let array = format!("1-{tasks}");
            let more = ["submit", "--after", first, "--array", &array, "--", "true"];
            let submitted = shared.homing(uid, &more);
            if !submitted.status.success() {
                assert_exit(&submitted, 1, "cannot submit");
                tasks /= 4;
            }
        }
    }
    let job = shared.submit(CLEO, &["--cpus", "0", "--", "true"]);
    assert!(shared.homing(CLEO, &["wait", &job]).status.success());
    for first in &first {
        assert!(shared.homing(0, &["cancel", first]).status.success());
        assert_eq!(shared.homing(0, &["wait", first]).status.code(), Some(143));
    }
}

const ANA: u32 = 64_123;
const BO: u32 = 64_124;
const CLEO: u32 = 64_125;
