//! Ports under `homing dev`, for a job whose home is not the first node.

use cluster_tests::lab;

use crate::dev::support::{DevEnv, eventually};

pub(crate) fn at_the_usual_path() {
    let ground = DevEnv::new();
    let mut dev = ground.start_dev_and_wait(&["--nodes", "2"]);
    let homing = |args: &[&str]| ground.command_of(0, args).output().unwrap();
    let served = homing(&["port", "serve", "greet", "--keep", "--", "echo", "hello"]);
    assert!(served.status.success(), "{served:?}");
    let ports = ground.run_dir().join("port");
    assert!(eventually(|| ground.run_dir().join("dev/n2/run/port/n1/greet").exists()));

    let variable = format!("HOMING_RUN_DIR={}", ground.run_dir().display());
    let program = lab::homing().unwrap();
    let submit = ["submit", "--home", "n2", "--cpus", "0", "--env", &variable, "--", "sh", "-ec"];
    let script = [r#""$0" port dir; "$0" port call n1/greet"#, program.to_str().unwrap()];
    let submitted = homing(&[&submit[..], &script].concat());
    assert!(submitted.status.success(), "{submitted:?}");
    let job = String::from_utf8(submitted.stdout).unwrap();
    let status = homing(&["wait", job.trim(), "--timeout", "60s"]).status;
    let logs = homing(&["logs", job.trim()]);
    assert!(status.success(), "{logs:?}");
    assert_eq!(String::from_utf8_lossy(&logs.stdout), format!("{}/n2\nhello\n", ports.display()));

    let removed = homing(&["port", "rm", "n1/greet"]);
    assert!(String::from_utf8_lossy(&removed.stderr).contains("homing port rm greet"), "{removed:?}");
    std::os::unix::fs::lchown(ports.join("n1/greet"), Some(4242), None).unwrap();
    let removed = homing(&["port", "rm", "n1/greet"]);
    assert!(String::from_utf8_lossy(&removed.stderr).contains("belongs to"), "{removed:?}");
    assert!(homing(&["port", "rm", "greet"]).status.success());

    let interface = ground.interface();
    dev.interrupt();
    assert_eq!(dev.finish(), 0, "{}", dev.output());
    ground.assert_nothing_left(&interface);
}
