//! Helpers that install the port clients in a cluster and run scripts there.

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{fs, thread};

use cluster_tests::lab::{Backend, Lab, LabNode, Program, RunningProgram, User};
use cluster_tests::programs::compile_once;
use cluster_tests::support::{WAIT_TIMEOUT, cluster, repetitions, wait_for};

thread_local!(static USER: Cell<User> = const { Cell::new(User::Worker) });

/// Runs a scenario as both ordinary users at once, and passes it their index. [`start`] and the functions that build on it act as the
/// user of the calling thread, who is [`User::Worker`] elsewhere.
pub(crate) fn for_both(scenario: impl Fn(usize) + Sync) {
    thread::scope(|scope| {
        for (index, user) in User::UNPRIVILEGED.into_iter().enumerate() {
            let scenario = &scenario;
            let run = move || {
                USER.set(user);
                scenario(index);
            };
            thread::Builder::new().name(user.name().into()).spawn_scoped(scope, run).unwrap();
        }
    });
}

/// Returns the full name of a port that this thread's user owns on n1.
pub(crate) fn own(name: &str) -> String {
    format!("n1/{}/{name}", USER.get().name())
}

pub(crate) fn lab(count: u8) -> Lab {
    with_clients(cluster(Backend::Namespaces, count))
}

pub(crate) fn with_clients(lab: Lab) -> Lab {
    for node in lab.nodes() {
        let directories = ["clients/python", "clients/examples", "cluster-tests/programs/ports"];
        let files = directories
            .into_iter()
            .flat_map(|directory| fs::read_dir(source_path(directory)).unwrap().flatten());
        for file in files.filter(|file| file.path().is_file()) {
            node.write_file(&format!("/tmp/{}", file.file_name().display()), &fs::read(file.path()).unwrap())
                .unwrap();
        }
        node.run(&["ln", "-s", &node.homing_path().unwrap().to_string_lossy(), "/tmp/homing"]).unwrap();
    }
    lab
}

/// Compiles the test program `numbers` and installs it at every node.
pub(crate) fn compile_numbers(lab: &Lab) {
    let directory = tempfile::tempdir().unwrap();
    let (program, mut gcc) = (directory.path().join("numbers"), Command::new("gcc"));
    gcc.args(["-Wall", "-Werror", "-I"]).arg(source_path("clients/c"));
    let sources = ["clients/c/port.c", "cluster-tests/programs/ports/numbers.c"].map(source_path);
    compile_once(gcc, &sources, &program).unwrap();
    lab.nodes().iter().for_each(|node| node.install(&program, "/tmp/numbers").unwrap());
}

pub(crate) fn source_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(path)
}

/// Starts a Bash script with `$P` set to the root of the port directories, and standard error merged into standard
/// output.
pub(crate) fn start_as(user: User, node: &LabNode, script: &str) -> RunningProgram {
    let script = format!(
        "exec 2>&1; export PATH=/tmp:$PATH PYTHONPATH=/tmp PYTHONUNBUFFERED=1 P={PORTS_DIR}; {script}"
    );
    let program = Program::new("bash").args(&["-c", &script]).env("USER", user.name());
    node.exec(&program.with_tier().user(user)).unwrap()
}

pub(crate) fn start(node: &LabNode, script: &str) -> RunningProgram {
    start_as(USER.get(), node, script)
}

/// Starts a script as any user, even one who is not in `/etc/passwd`. A script of one command keeps the PID.
pub(crate) fn start_as_uid(uid: u32, node: &LabNode, script: &str) -> RunningProgram {
    let script = script.replace('\'', r"'\''");
    let line =
        format!("exec setpriv --reuid {uid} --regid {uid} --clear-groups env -u USER bash -c '{script}'");
    start_as(User::Root, node, &line)
}

/// Waits for a script to exit and returns its exit code and output.
pub(crate) fn finish(running: RunningProgram) -> (i32, String) {
    let finished = running.finish(WAIT_TIMEOUT * u32::try_from(repetitions(1, 15)).unwrap()).unwrap();
    (finished.code, finished.text())
}

/// Runs a script that must succeed and returns its output.
#[track_caller]
pub(crate) fn output(node: &LabNode, script: &str) -> String {
    let (code, text) = finish(start(node, script));
    assert_eq!(code, 0, "{script}: {text}\n{}", node.logs());
    text
}

pub(crate) fn output_text(running: &RunningProgram) -> String {
    String::from_utf8_lossy(&running.output_so_far()).into_owned()
}

#[track_caller]
pub(crate) fn await_output(running: &RunningProgram, expected: &str) {
    let result =
        running.wait_for_output(WAIT_TIMEOUT, |output| String::from_utf8_lossy(output).contains(expected));
    assert!(result.is_ok(), "expected {expected} in the output, got: {}", output_text(running));
}

/// Waits until this node has a live mirror socket for a port of another home.
#[track_caller]
pub(crate) fn await_port(node: &LabNode, port: &str) {
    let address = format!("/proc/{}/root{PORTS_DIR}/{port}", node.init_pid());
    let probe = std::os::unix::net::UnixDatagram::unbound().unwrap();
    wait_for(port, || {
        probe.connect(&address).is_err_and(|error| error.raw_os_error() == Some(libc::EPROTOTYPE))
    });
}

#[track_caller]
pub(crate) fn await_event(node: &LabNode, text: &str) {
    wait_for(text, || output(node, "homing events").contains(text));
}

#[track_caller]
pub(crate) fn move_to(home: &LabNode, running: &RunningProgram, to: &str) {
    output(home, &format!("homing move {} {to}", running.pid()));
}

pub(crate) const PORTS_DIR: &str = "/run/homing/port";
