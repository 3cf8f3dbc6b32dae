//! Idle families, whose wardens are neither polled nor probed for many seconds.

use std::thread;
use std::time::Duration;

use cluster_tests::lab::{Backend, Lab, Program, User};
use cluster_tests::support::{WAIT_TIMEOUT, cpu_time, migrate, wait_for};

use super::fixture::cluster;

/// The wardens of a blocked program stop running. Once it computes, `ps` shows that, and it can migrate.
pub(crate) fn an_idle_family_wakes_no_warden_until_it_runs(backend: Backend) {
    let lab = cluster(backend, 3);
    let script = r#"$SIG{USR1} = sub { 1 while 1 }; syswrite STDOUT, "ready"; sleep while 1"#;
    let sleeper = lab.node(1).exec(&Program::new("perl").args(&["-e", script]).user(User::Worker)).unwrap();
    sleeper.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready").unwrap();
    migrate(&lab, sleeper.pid(), "n2");
    let wardens = [lab.node(1).home_wardens(), lab.node(2).guest_wardens()].concat();
    let cpu_times = || wardens.iter().map(|pid| cpu_time(*pid)).collect::<Vec<_>>();
    wait_for("the wardens to stay asleep", || {
        let before = cpu_times();
        thread::sleep(LONGER_THAN_A_POLL);
        cpu_times() == before
    });
    let signal = |name: &str| {
        let kill = Program::new("kill").args(&[name, &sleeper.pid().to_string()]).user(User::Root);
        assert_eq!(lab.node(1).exec(&kill).unwrap().finish(WAIT_TIMEOUT).unwrap().code, 0);
    };
    wait_for("ps to show an idle program", || cpu_percent(&lab, sleeper.pid()) == Some(0.0));
    signal("-USR1");
    wait_for("ps to show a busy program", || cpu_percent(&lab, sleeper.pid()).is_some_and(|used| used > 0.0));
    migrate(&lab, sleeper.pid(), "home");
    signal("-KILL");
    sleeper.finish(WAIT_TIMEOUT).unwrap();
}

fn cpu_percent(lab: &Lab, pid: u32) -> Option<f64> {
    let listed = lab.node(1).homing(&["ps", "--json"]).unwrap();
    let listed: serde_json::Value = serde_json::from_slice(&listed.output).ok()?;
    listed["processes"].as_array()?.iter().find(|process| process["pid"] == pid)?["cpu_percent"].as_f64()
}

/// An active family's wardens are polled and probed every second.
const LONGER_THAN_A_POLL: Duration = Duration::from_millis(1600);
