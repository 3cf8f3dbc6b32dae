//! Tests of `drain` and `reclaim`, which empty a node.

use std::io::Write;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Program, programs};
use cluster_tests::support::{PATIENCE, nice, processor_time, wait_for};

use super::{events, processes, put, run, three_nodes};

/// `drain` returns when no guest process is left. The programs continue elsewhere with unchanged output, and none
/// migrates to the node until `undrain`.
pub(crate) fn a_node_is_emptied_while_programs_run() {
    let lab = three_nodes();
    let home = lab.node(1);
    let program = programs().unwrap().join("memhash").to_string_lossy().into_owned();
    let command = [program.as_str(), "16", "600"];
    let running: Vec<_> = (0..3).map(|_| run(home, &command)).collect();
    running.iter().for_each(|program| put(&lab, program.pid(), "n2"));
    let drained = home.homing(&["drain", "n2"]).unwrap();
    let said = String::from_utf8_lossy(&drained.errors).into_owned();
    assert_eq!(drained.code, 0, "{said}\n{}", events(&lab));
    assert!(said.ends_with("n2 is empty\n"), "{said}");
    wait_for("the bodies to leave n2", || lab.node(2).bodies().unwrap().is_empty());
    assert_eq!(processes(&lab).len(), 3, "{}", events(&lab));
    println!("{said}{}", events(&lab));

    let native =
        home.exec(&Program::new(&program).args(&command[1..])).unwrap().finish(2 * PATIENCE).unwrap();
    for program in running {
        let finished = program.finish(2 * PATIENCE).unwrap();
        assert!(finished == native, "code {}, {}", finished.code, String::from_utf8_lossy(&finished.errors));
        assert!(lab.node(2).bodies().unwrap().is_empty(), "a process migrated to a drained node");
    }
    assert_eq!(home.homing(&["undrain", "n2"]).unwrap().code, 0);
}

/// The children of an exited process keep running, and leave a draining node like any other process.
pub(crate) fn a_family_leaves_without_its_first_process() {
    let lab = three_nodes();
    let home = lab.node(1);
    let program = programs().unwrap().join("memhash").to_string_lossy().into_owned();
    // The child starts the program only after the first process has been reaped.
    let later = format!("while [ -e /proc/$$ ]; do :; done; exec {program} 16 600");
    let command = format!("read word\n({later}) </dev/null >/tmp/left 2>&1 &\nexit 7");
    let mut first = run(home, &["bash", "-c", &command]);
    put(&lab, first.pid(), "n2");
    writeln!(first.stdin().unwrap(), "go").unwrap();
    assert_eq!(first.finish(PATIENCE).unwrap().code, 7);
    let mut left = None;
    wait_for("the orphaned child to be listed", || {
        left = processes(&lab)
            .iter()
            .find(|one| one["command"].as_str().is_some_and(|command| command.starts_with(&program)))
            .and_then(|one| one["pid"].as_u64());
        left.is_some()
    });
    put(&lab, u32::try_from(left.unwrap()).unwrap(), "n3");
    let drained = home.homing(&["drain", "n3"]).unwrap();
    let said = String::from_utf8_lossy(&drained.errors).into_owned();
    assert!(drained.code == 0 && said.ends_with("n3 is empty\n"), "{said}\n{}", events(&lab));
    println!("{said}{}", events(&lab));

    let native = home.exec(&Program::new(&program).args(&["16", "600"])).unwrap();
    let native = native.finish(2 * PATIENCE).unwrap().output;
    wait_for("the same output as the native run", || home.read_file("/tmp/left").is_ok_and(|left| left == native));
}

/// After `reclaim`, the owner's busy programs get all CPUs immediately, and the guest process leaves soon after.
pub(crate) fn an_owner_has_the_machine_back() {
    let lab = three_nodes();
    let home = lab.node(1);
    let program = programs().unwrap().join("memhash").to_string_lossy().into_owned();
    let running = run(home, &[&program, "64", "150"]);
    put(&lab, running.pid(), "n2");
    let busy = Program::new("/usr/bin/perl").args(&["-e", "1 while 1"]);
    let processors = std::thread::available_parallelism().unwrap().get();
    let owners: Vec<_> = (0..processors).map(|_| lab.node(2).exec(&busy).unwrap()).collect();
    let [body] = lab.node(2).bodies().unwrap()[..] else { panic!("expected exactly one body") };
    assert_eq!(lab.node(2).homing(&["reclaim"]).unwrap().code, 0);
    let asked = Instant::now();
    wait_for("the body to get nice 19 or exit", || nice(body).is_none_or(|nice| nice == 19));
    println!("the CPUs are free after {:.1?}", asked.elapsed());
    let (since, before) = (Instant::now(), processor_time(body).unwrap_or_default());
    let (mut used, mut seen) = (Duration::ZERO, Duration::ZERO);
    wait_for("the body to leave n2", || {
        if let Some(now) = processor_time(body) {
            (used, seen) = (now.saturating_sub(before), since.elapsed());
        }
        lab.node(2).bodies().unwrap().is_empty()
    });
    println!("the body used {used:.1?} of CPU time in its last {seen:.1?} at n2");
    assert!(used <= seen / 5 + USED_AT_ONCE, "the body used {used:?} of CPU time in {seen:?}");
    drop(owners);
    let refused = home.homing(&["move", &running.pid().to_string(), "n2"]).unwrap();
    assert_eq!(refused.code, 6, "{}", String::from_utf8_lossy(&refused.errors));
    println!("{}", events(&lab));
    assert_eq!(running.finish(2 * PATIENCE).unwrap().code, 0);
}

/// CPU time that a body may use before the scheduler applies its new priority.
const USED_AT_ONCE: Duration = Duration::from_millis(100);
