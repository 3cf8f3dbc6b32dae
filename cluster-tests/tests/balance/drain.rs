//! Tests of `drain` and `reclaim`, which empty a node.

use std::io::Write;
use std::time::{Duration, Instant};

use cluster_tests::lab::Program;
use cluster_tests::support::{WAIT_TIMEOUT, by_tier, cpu_time, nice, try_to_migrate, wait_for};
use inner_loops::text::count_lines;

use super::endless::{EndlessPrograms, PASSES_MAX, memhash};
use super::{events, move_manually, processes, run, three_nodes};

/// `drain` returns when no guest process is left. The programs continue elsewhere with unchanged output, and none
/// migrates to the node until `undrain`.
pub(crate) fn drain_empties_a_node_while_programs_run() {
    let lab = three_nodes();
    let home = lab.node(1);
    let programs = EndlessPrograms::start(home, 3, MEBIBYTES);
    programs.pids().for_each(|pid| move_manually(&lab, pid, "n2"));
    let drained = home.homing(&["drain", "n2"]).unwrap();
    let stderr = String::from_utf8_lossy(&drained.stderr).into_owned();
    assert_eq!(drained.code, 0, "{stderr}\n{}", events(&lab));
    assert!(stderr.ends_with("n2 is empty\n"), "{stderr}");
    wait_for("the bodies to leave n2", || lab.node(2).bodies().unwrap().is_empty());
    assert_eq!(processes(&lab).len(), 3, "{}", events(&lab));
    println!("{stderr}{}", events(&lab));

    let pid = programs.pids().next().unwrap();
    let refusal = try_to_migrate(&lab, pid, "n2").unwrap_err();
    assert!(refusal.contains("code 6") && refusal.contains("is closed"), "{refusal}");
    for pid in programs.pids() {
        assert_eq!(home.homing(&["unpin", &pid.to_string()]).unwrap().code, 0);
    }
    // Only the longer forms outlast the minimum stay, after which the balancer would use an open node.
    programs.wait_for_passes(by_tier(10, 300, 300), || {
        assert!(lab.node(2).bodies().unwrap().is_empty(), "a process migrated to a drained node");
    });
    assert_eq!(home.homing(&["undrain", "n2"]).unwrap().code, 0);
    wait_for("a migration to the reopened node", || try_to_migrate(&lab, pid, "n2").is_ok());
    programs.wait_for_passes(3, || {});
    programs.stop_and_verify();
}

/// The children of an exited process keep running, and leave a draining node like any other process.
pub(crate) fn drain_moves_a_family_whose_first_process_has_exited() {
    let lab = three_nodes();
    let home = lab.node(1);
    let program = memhash();
    // The child starts the program only after the first process has been reaped.
    let child_script = format!("while [ -e /proc/$$ ]; do :; done; exec {program} {MEBIBYTES} {PASSES_MAX}");
    let command = format!("read word\n({child_script}) </dev/null >/tmp/left 2>&1 &\nexit 7");
    let mut first = run(home, &["bash", "-c", &command]);
    move_manually(&lab, first.pid(), "n2");
    writeln!(first.stdin().unwrap(), "go").unwrap();
    assert_eq!(first.finish(WAIT_TIMEOUT).unwrap().code, 7);
    let mut leftover = None;
    wait_for("the orphaned child to be listed", || {
        leftover = processes(&lab)
            .iter()
            .find(|process| process["command"].as_str().is_some_and(|command| command.starts_with(&program)))
            .and_then(|process| process["pid"].as_u64());
        leftover.is_some()
    });
    let leftover = u32::try_from(leftover.unwrap()).unwrap();
    move_manually(&lab, leftover, "n3");
    let drained = home.homing(&["drain", "n3"]).unwrap();
    let stderr = String::from_utf8_lossy(&drained.stderr).into_owned();
    assert!(drained.code == 0 && stderr.ends_with("n3 is empty\n"), "{stderr}\n{}", events(&lab));
    println!("{stderr}{}", events(&lab));

    let output = || home.read_file("/tmp/left").unwrap();
    let passes = count_lines(&output()) + 10;
    let native = home.exec(&Program::new(&program).args(&[MEBIBYTES, &passes.to_string()])).unwrap();
    let native = native.finish(2 * WAIT_TIMEOUT).unwrap().output;
    wait_for("the same output as the native run", || output().starts_with(&native));
}

/// After `reclaim`, the owner's busy programs get all CPUs immediately, and the guest process leaves soon after.
pub(crate) fn reclaim_frees_the_cpus_and_evicts_guest_processes() {
    let lab = three_nodes();
    let home = lab.node(1);
    let programs = EndlessPrograms::start(home, 1, "64");
    let pid = programs.pids().next().unwrap();
    move_manually(&lab, pid, "n2");
    let busy = Program::new("/usr/bin/perl").args(&["-e", "1 while 1"]);
    let cpus = std::thread::available_parallelism().unwrap().get();
    let owner_programs: Vec<_> = (0..cpus).map(|_| lab.node(2).exec(&busy).unwrap()).collect();
    let [body] = lab.node(2).bodies().unwrap()[..] else { panic!("expected exactly one body") };
    assert_eq!(lab.node(2).homing(&["reclaim"]).unwrap().code, 0);
    let reclaimed_at = Instant::now();
    wait_for("the body to get nice 19 or exit", || nice(body).is_none_or(|nice| nice == 19));
    println!("the CPUs are free after {:.1?}", reclaimed_at.elapsed());
    let (since, before) = (Instant::now(), cpu_time(body).unwrap_or_default());
    let (mut used, mut observed_for) = (Duration::ZERO, Duration::ZERO);
    wait_for("the body to leave n2", || {
        if let Some(now) = cpu_time(body) {
            (used, observed_for) = (now.saturating_sub(before), since.elapsed());
        }
        lab.node(2).bodies().unwrap().is_empty()
    });
    println!("the body used {used:.1?} of CPU time in its last {observed_for:.1?} at n2");
    assert!(
        used <= observed_for / 5 + CPU_TIME_SLACK,
        "the body used {used:?} of CPU time in {observed_for:?}"
    );
    drop(owner_programs);
    let refused = home.homing(&["move", &pid.to_string(), "n2"]).unwrap();
    assert_eq!(refused.code, 6, "{}", String::from_utf8_lossy(&refused.stderr));
    println!("{}", events(&lab));
    programs.wait_for_passes(3, || {});
    programs.stop_and_verify();
}

const MEBIBYTES: &str = "4";

/// CPU time that a body may use before the scheduler applies its new priority.
const CPU_TIME_SLACK: Duration = Duration::from_millis(100);
