//! The switches, reports and disk space of recovery.

use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, User, homing};
use cluster_tests::support::{WAIT_TIMEOUT, migrate, restart_agents, wait_for};

use super::{
    POINTS_DIR, RECOVERED, cluster_with_recovery, kill_guest_wardens, point_file, shell, wait_for_events, why,
};

pub(super) fn turn_it_off(backend: Backend) {
    let lab = cluster_with_recovery(backend, 2, &[]);
    let is_lost_without_a_point = |command: &[&str]| {
        let (program, pid) = start_away(&lab, command);
        assert!(!why(&lab, pid).contains("recovery:") && point_file(&lab).is_none(), "{command:?}");
        kill_guest_wardens(&lab);
        assert_eq!(program.finish(WAIT_TIMEOUT).unwrap().code, 75, "{command:?}");
    };
    // A program cannot turn it on again by clearing the environment of its child.
    is_lost_without_a_point(&["run", "--no-recovery", "--", "sh", "-c", "env -i \"$@\"; exit", "sh"]);
    is_lost_without_a_point(&["submit", "--no-recovery", "--wait", "--"]);
    restart_agents(&lab, 1..=1, &["--no-recovery"], &[]);
    is_lost_without_a_point(&["run", "--"]);
}

pub(super) fn see_a_recovery(backend: Backend) {
    let lab = cluster_with_recovery(backend, 2, &[]);
    let (program, pid) = start_away(&lab, &["run", "--report", "--"]);
    wait_for("ps to show the coverage", || {
        lab.node(1).homing(&["ps"]).unwrap().text().contains("a loss would repeat")
    });
    assert!(why(&lab, pid).contains("recovery: covered"));
    kill_guest_wardens(&lab);
    wait_for_events(&lab, RECOVERED, 1);
    let sample = r#"homing_node_recoveries_total{node="n1"} 1"#;
    wait_for("another node to count it", || {
        lab.node(2).homing(&["metrics"]).unwrap().text().contains(sample)
    });
    shell(&lab, "touch /tmp/stop");
    let finished = program.finish(WAIT_TIMEOUT).unwrap();
    let report = String::from_utf8_lossy(&finished.stderr);
    assert_eq!(finished.code, 0, "{report}");
    assert!(report.contains("recovery: covered for ") && report.contains("; recovered once"), "{report}");
}

pub(super) fn fill_the_disk(backend: Backend) {
    let lab = cluster_with_recovery(backend, 2, &[]);
    let mount = format!(
        "cp -a {POINTS_DIR} /tmp/state; mount -t tmpfs -o size=200M,mode=700 none {POINTS_DIR}; cp -a /tmp/state/. {POINTS_DIR}"
    );
    assert_eq!(lab.node(1).run(&["sh", "-ec", &mount]).unwrap().code, 0);
    let (program, pid) = start_away(&lab, &["run", "--"]);
    wait_for("a point", || why(&lab, pid).contains("recovery: covered"));
    // The point gives its space back, and no new one fits.
    lab.node(1).run(&["fallocate", "-l", "150M", &format!("{POINTS_DIR}/ballast")]).unwrap();
    for _ in 0..2 {
        wait_for("the reason", || why(&lab, pid).contains("share of the disk has no room"));
        wait_for("the point's file to be closed", || point_file(&lab).is_none());
        migrate(&lab, pid, "home");
        migrate(&lab, pid, "n2");
    }
    shell(&lab, "touch /tmp/stop");
    assert_eq!(program.finish(WAIT_TIMEOUT).unwrap().code, 0);
    lab.node(1).run(&["umount", "--lazy", POINTS_DIR]).unwrap();
}

/// Starts the waiter with this command line of homing, and migrates it. Returns the command and the waiter's PID.
fn start_away(lab: &Lab, command: &[&str]) -> (RunningProgram, u32) {
    shell(lab, "rm -f /tmp/pid");
    let program = Program::new(homing().unwrap()).args(&[command, &["perl", "-e", WAITER]].concat());
    let running = lab.node(1).exec(&program.user(User::Worker)).unwrap();
    let read_pid = || String::from_utf8(lab.node(1).read_file("/tmp/pid").ok()?).ok()?.parse().ok();
    wait_for("the waiter to start", || read_pid().is_some());
    let pid = read_pid().unwrap();
    migrate(lab, pid, "n2");
    (running, pid)
}

/// Holds 32 MiB, and has no effect after it has written its PID.
const WAITER: &str = r#"$x = "x"; $x x= 32 << 20; open F, ">/tmp/new"; print F $$; close F; rename "/tmp/new", "/tmp/pid";
select undef, undef, undef, 0.05 until -e "/tmp/stop""#;
