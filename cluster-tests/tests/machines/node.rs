//! An emulated machine works like any other lab node.

use std::time::Duration;

use cluster_tests::lab::machines::{Kernel, Machine};
use cluster_tests::lab::{Backend, Lab, LabNode, NAME_PORT, Program, User, homing};
use cluster_tests::support::WAIT_TIMEOUT;

/// Checks a machine that is the only node of its lab, and runs the demo on Debian 12's default kernel.
pub(crate) fn an_emulated_machine_works_as_a_node(backend: Backend) {
    let Backend::Machines(machine) = backend else { panic!("{backend:?} is not an emulated machine") };
    let lab = Lab::new(backend, 1).unwrap();
    check_first_node(lab.node(1), machine);
    if machine.kernel == Kernel::Linux61 {
        check_demo(lab.node(1));
    }
    assert_leaves_nothing_behind(lab);
}

/// The machine runs the requested kernel, has its own files, and runs programs with the requested user and environment.
pub(crate) fn check_first_node(node: &LabNode, machine: Machine) {
    let release = node.run(&["uname", "-nr"]).unwrap().text();
    assert!(release.starts_with(&format!("n1 {}.", machine.kernel.version())), "{release}");
    node.write_file("/tmp/only-here", b"data of n1").unwrap();
    assert_eq!(node.read_file("/tmp/only-here").unwrap(), b"data of n1");
    assert!(
        !std::path::Path::new("/tmp/only-here").exists(),
        "a machine's files should not be visible on the host"
    );

    let shell = |script: &str| Program::new("sh").args(&["-c", script]);
    for (user, id) in [(User::Root, "0"), (User::Worker, "1000")] {
        let program = shell("echo $(id -u) $(id -g) $HOME $GIVEN; echo note >&2; exit 7").user(user);
        let finished = node.exec(&program.env("GIVEN", "x")).unwrap().finish(WAIT_TIMEOUT).unwrap();
        assert_eq!(finished.text(), format!("{id} {id} {} x", user.home()));
        assert_eq!((finished.code, finished.stderr.as_slice()), (7, &b"note\n"[..]));
    }
    let query_name = format!("exec 3<>/dev/tcp/127.0.0.1/{NAME_PORT}; cat <&3");
    assert_eq!(node.run(&["bash", "-c", &query_name]).unwrap().text(), "n1");
    let mut cat = node.exec(&Program::new("cat")).unwrap();
    let name = node.run(&["cat", &format!("/proc/{}/comm", cat.pid())]).unwrap().text();
    assert_eq!(name, "cat", "`pid` should be the PID on the machine");
    cat.feed(vec![b'x'; 1 << 20], Duration::ZERO);
    assert_eq!(cat.finish(WAIT_TIMEOUT).unwrap().output.len(), 1 << 20);

    // Dropping a program's handle kills the program.
    let sleeper = node.exec(&Program::new("sleep").args(&["1000"])).unwrap();
    let proc_path = format!("/proc/{}", sleeper.pid());
    drop(sleeper);
    cluster_tests::support::wait_for("the dropped program to exit", || {
        node.run(&["test", "-e", &proc_path]).is_err()
    });
}

pub(crate) fn assert_leaves_nothing_behind(lab: Lab) {
    let traces = lab.host_resources().unwrap();
    drop(lab);
    assert_eq!(traces.remaining_after(WAIT_TIMEOUT), [""; 0]);
}

/// Runs the demo as a new user would on Debian 12, but without a terminal and with timeouts for an emulated machine.
fn check_demo(node: &LabNode) {
    let homing = homing().unwrap().display().to_string();
    let demo = ["-c", "exec \"$0\" dev --nodes 3 --demo --for 10m 2>&1", &homing];
    let demo = node.exec(&Program::new("sh").args(&demo).user(User::Root)).unwrap();
    let has_moved = |output: &[u8]| String::from_utf8_lossy(output).contains(" perl: moved n1 -> ");
    if demo.wait_for_output(3 * WAIT_TIMEOUT, has_moved).is_err() {
        panic!(
            "the demo migrated no process; its output: {}",
            String::from_utf8_lossy(&demo.output_so_far())
        );
    }
    node.run(&["kill", "-INT", &demo.pid().to_string()]).unwrap();
    let has_stopped = |output: &[u8]| String::from_utf8_lossy(output).contains("as a sieve confirms");
    if demo.wait_for_output(2 * WAIT_TIMEOUT, has_stopped).is_err() {
        panic!("the demo did not stop after SIGINT: {}", String::from_utf8_lossy(&demo.output_so_far()));
    }
    let finished = demo.finish(WAIT_TIMEOUT).unwrap();
    println!("{}", finished.text());
    assert!(
        finished.code == 0 && finished.text().contains(" ranges, the largest is "),
        "{}",
        finished.text()
    );
}
