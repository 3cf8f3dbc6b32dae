//! A machine that somebody wants to switch off.

use std::io::Write;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Program, programs};
use cluster_tests::support::{PATIENCE, nice, processor_time, wait_for};

use super::{events, processes, put, run, three_nodes};

/// `drain` ends when no guest is left; the programs go on elsewhere, and print what they would have printed. Nobody comes
/// until the node is used again.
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
    wait_for("the end of the bodies", || lab.node(2).bodies().unwrap().is_empty());
    assert_eq!(processes(&lab).len(), 3, "{}", events(&lab));
    println!("{said}{}", events(&lab));

    let native =
        home.exec(&Program::new(&program).args(&command[1..])).unwrap().finish(2 * PATIENCE).unwrap();
    for program in running {
        let finished = program.finish(2 * PATIENCE).unwrap();
        assert!(finished == native, "code {}, {}", finished.code, String::from_utf8_lossy(&finished.errors));
        assert!(lab.node(2).bodies().unwrap().is_empty(), "somebody came to a node that is to be empty");
    }
    assert_eq!(home.homing(&["undrain", "n2"]).unwrap().code, 0);
}

/// What a program leaves behind when it ends goes on, and leaves a node that is to be empty like everybody else.
pub(crate) fn a_family_leaves_without_its_first_process() {
    let lab = three_nodes();
    let home = lab.node(1);
    let program = programs().unwrap().join("memhash").to_string_lossy().into_owned();
    // The program starts when nothing is left of the first process.
    let later = format!("while [ -e /proc/$$ ]; do :; done; exec {program} 16 600");
    let command = format!("read word\n({later}) </dev/null >/tmp/left 2>&1 &\nexit 7");
    let mut first = run(home, &["bash", "-c", &command]);
    put(&lab, first.pid(), "n2");
    writeln!(first.stdin().unwrap(), "go").unwrap();
    assert_eq!(first.finish(PATIENCE).unwrap().code, 7);
    let mut left = None;
    wait_for("what is left", || {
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
    wait_for("the same result", || home.read_file("/tmp/left").is_ok_and(|left| left == native));
}

/// The owner, whose own programs want all processors, has them at once and the machine a little later.
pub(crate) fn an_owner_has_the_machine_back() {
    let lab = three_nodes();
    let home = lab.node(1);
    let program = programs().unwrap().join("memhash").to_string_lossy().into_owned();
    let running = run(home, &[&program, "64", "150"]);
    put(&lab, running.pid(), "n2");
    let busy = Program::new("/usr/bin/perl").args(&["-e", "1 while 1"]);
    let processors = std::thread::available_parallelism().unwrap().get();
    let owners: Vec<_> = (0..processors).map(|_| lab.node(2).exec(&busy).unwrap()).collect();
    let [body] = lab.node(2).bodies().unwrap()[..] else { panic!("one body") };
    assert_eq!(lab.node(2).homing(&["reclaim"]).unwrap().code, 0);
    let asked = Instant::now();
    wait_for("the least priority, or the end", || nice(body).is_none_or(|nice| nice == 19));
    println!("the processors are free after {:.1?}", asked.elapsed());
    let (since, before) = (Instant::now(), processor_time(body).unwrap_or_default());
    let (mut used, mut seen) = (Duration::ZERO, Duration::ZERO);
    wait_for("the end of the body", || {
        if let Some(now) = processor_time(body) {
            (used, seen) = (now.saturating_sub(before), since.elapsed());
        }
        lab.node(2).bodies().unwrap().is_empty()
    });
    println!("it used {used:.1?} in its last {seen:.1?} there");
    assert!(used <= seen / 5 + USED_AT_ONCE, "{used:?} of {seen:?}");
    drop(owners);
    let refused = home.homing(&["move", &running.pid().to_string(), "n2"]).unwrap();
    assert_eq!(refused.code, 6, "{}", String::from_utf8_lossy(&refused.errors));
    println!("{}", events(&lab));
    assert_eq!(running.finish(2 * PATIENCE).unwrap().code, 0);
}

/// What a body computes until the kernel looks at its priority again.
const USED_AT_ONCE: Duration = Duration::from_millis(100);
