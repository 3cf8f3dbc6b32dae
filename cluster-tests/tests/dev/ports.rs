//! Ports under `homing dev`, for ordinary users.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::dev::support::{DevEnv, USERS, eventually, for_both};

pub(crate) fn an_unprivileged_user_can_use_ports() {
    let dev_env = DevEnv::new();
    let homing = |uid: u32, run_dir: &Path, args: &[&str]| {
        let mut command = dev_env.command_of(uid, args);
        command.env("HOMING_RUN_DIR", run_dir);
        command
    };
    let mut dev = dev_env.start_dev_and_wait(&["--nodes", "3"]);
    let run_dir = |node: &str| dev_env.run_dir().join("dev").join(node).join("run");
    for node in ["n2", "n3"] {
        let listed = homing(USERS[0], &run_dir(node), &["nodes", "--json"]).output().unwrap();
        assert!(listed.status.success(), "{listed:?}");
        let view: serde_json::Value = serde_json::from_slice(&listed.stdout).unwrap();
        let connected = view["nodes"].as_array().unwrap().iter().filter(|node| node["state"] == "ok");
        assert_eq!(connected.count(), 3, "`homing dev` reported ready before {node} was connected: {view}");
    }

    for_both(|uid| {
        for (home, home_run_dir, client_run_dir) in
            [("n1", dev_env.run_dir(), run_dir("n2")), ("n2", run_dir("n2"), run_dir("n3"))]
        {
            let mut server =
                homing(uid, &home_run_dir, &["port", "serve", "greet", "--", "id", "-u"]).spawn().unwrap();
            let name = format!("{home}/uid{uid}/greet");
            let replied = eventually(|| {
                homing(uid, &client_run_dir, &["port", "call", &name]).output().unwrap().stdout
                    == format!("{uid}\n").as_bytes()
            });
            server.kill().unwrap();
            server.wait().unwrap();
            assert!(replied, "no reply from port {name}");
        }
    });
    let log = fs::metadata(dev_env.run_dir().join("dev/n2/agent.log")).unwrap();
    assert_eq!(log.permissions().mode() & 0o077, 0, "only root should have access to the agent log");

    let interface = dev_env.interface();
    dev.interrupt();
    assert_eq!(dev.finish(), 0, "{}", dev.output());
    dev_env.assert_nothing_left(&interface);
}
