//! Ports under `homing dev`, for an ordinary user.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, Stdio};

use cluster_tests::lab;

use crate::support::{Ground, eventually};

pub(crate) fn for_every_user() {
    let ground = Ground::new();
    fs::set_permissions(ground.directory(), Permissions::from_mode(0o755)).unwrap();
    // The build directory may be closed to other users.
    let program = ground.directory().join("homing");
    fs::copy(lab::homing().unwrap(), &program).unwrap();
    let homing = |run_dir: &Path, args: &[&str]| {
        let mut command = Command::new(&program);
        command.args(args).uid(USER).gid(USER).current_dir("/").stdin(Stdio::null());
        command.env("HOMING_RUN_DIR", run_dir).env_remove("HOMING_SOCKET");
        command
    };
    let mut dev = ground.ready_dev(&["--nodes", "3"]);
    let run_dir = |node: &str| ground.run_dir().join("dev").join(node).join("run");
    for node in ["n2", "n3"] {
        let listed = homing(&run_dir(node), &["nodes", "--json"]).output().unwrap();
        assert!(listed.status.success(), "{listed:?}");
        let view: serde_json::Value = serde_json::from_slice(&listed.stdout).unwrap();
        let connected = view["nodes"].as_array().unwrap().iter().filter(|node| node["state"] == "ok");
        assert_eq!(connected.count(), 3, "ready before {node} is connected: {view}");
    }

    for (home, at_home, at_client) in
        [("n1", ground.run_dir(), run_dir("n2")), ("n2", run_dir("n2"), run_dir("n3"))]
    {
        let mut server =
            homing(&at_home, &["port", "serve", "greet", "--", "echo", "hello"]).spawn().unwrap();
        let name = format!("{home}/uid{USER}/greet");
        let answers = eventually(|| {
            homing(&at_client, &["port", "call", &name]).output().unwrap().stdout == b"hello\n"
        });
        server.kill().unwrap();
        server.wait().unwrap();
        assert!(answers, "{name}");
    }
    let log = fs::metadata(ground.run_dir().join("dev/n2/agent.log")).unwrap();
    assert_eq!(log.permissions().mode() & 0o077, 0, "the log is root's alone");

    let interface = ground.interface();
    dev.interrupt();
    assert_eq!(dev.finish(), 0, "{}", dev.said());
    ground.assert_nothing_left(&interface);
}

const USER: u32 = 4242;
