//! A cluster in which root runs scripts in a directory of the user `worker`, who has links into root's `/vault`.

use std::fs;
use std::path::Path;

use cluster_tests::lab::{Backend, Lab, Program, User, homing};
use cluster_tests::programs::WorkerProgram;
use cluster_tests::support::WAIT_TIMEOUT;

/// A script for root, and what it must print.
pub(super) struct Case {
    pub(super) name: String,
    script: String,
    expected: String,
}

/// Reads a file of `programs/guards`. A line `== NAME => EXPECTED` starts a case, and all share the text before the first.
pub(super) fn read_cases(file: &str) -> Vec<Case> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("programs/guards");
    let text = ["common.txt", file].map(|name| fs::read_to_string(directory.join(name)).unwrap()).concat();
    let (shared, cases) = text.split_once("\n== ").unwrap();
    let parse = |case: &str| {
        let (heading, script) = case.split_once('\n').unwrap();
        let (name, expected) = heading.split_once(" => ").unwrap();
        Case {
            name: name.into(),
            script: format!("{shared}\n{script}\nvault_is_intact"),
            expected: expected.into(),
        }
    };
    cases.split("\n== ").map(parse).collect()
}

/// Runs the cases of a file in one cluster. None may print anything from the vault, or change it. All run even after a
/// failure, so that one run shows all that a release gets wrong.
pub(super) fn run_cases(file: &str, nodes: u8) {
    let lab = Lab::new(Backend::Namespaces, nodes).unwrap();
    lab.start_untrusted_cluster(&[]).unwrap();
    let node = lab.node(1);
    node.run(&["bash", "-ec", INSTALL, "install", homing().unwrap().to_str().unwrap()]).unwrap();
    let directory = tempfile::tempdir().unwrap();
    node.install(&WorkerProgram::PauseAt.build(directory.path()).unwrap(), "/opt/bin/pause_at").unwrap();
    let mut failures = Vec::new();
    for Case { name, script, expected } in read_cases(file) {
        let program =
            Program::new("bash").args(&["-c", &script]).env("AGENT_ADDRESS", &node.address().to_string());
        let finished = node.exec(&program.user(User::Root)).unwrap().finish(WAIT_TIMEOUT);
        let output = finished.map_or_else(|error| error.to_string(), |finished| finished.text());
        let is_wrong = output.contains("secret") || output.contains("WRONG");
        if is_wrong || !output.contains(&expected) || !output.ends_with("the vault is intact") {
            println!("== {name}: expected `{expected}` and no effect, but got\n{output}");
            failures.push(name);
        }
    }
    assert!(failures.is_empty(), "failed cases: {}", failures.join("; "));
}

const INSTALL: &str = r#"
    install -d -m 755 /opt /opt/bin
    # The node's own file system does not allow set-user-ID programs.
    mount -t tmpfs -o mode=755 none /opt/bin
    ln -s "$1" /opt/bin/homing
    install -m 4755 /usr/bin/setpriv /opt/bin/become
"#;
