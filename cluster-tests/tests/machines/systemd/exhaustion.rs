//! The scenarios of the namespace tests for the limits of jobs and guests, under the shipped units with only cgroup v2.

use std::io::Write;

use cluster_tests::lab::machines::{Kernel, Machine};
use cluster_tests::lab::{Backend, Lab, turn_off_recovery};
use cluster_tests::support::{WAIT_TIMEOUT, migrate, wait_for};

use super::{FAMILIES, Guest, SUBTREE, install_units, lab, shell};
use crate::faults::exhaustion::{FORK_BOMB, TASKS_MAX, assert_forks_stop_at_the_limit, wait_for_returns};
use crate::workers::memory_limits::{confined_families_of_a_user_share_one_limit, job_limits_hold};

pub(crate) fn of_jobs(ground: Backend) {
    // Before Linux 6.7 a guest cannot count the written pages of private file mappings.
    let guest = Machine { has_systemd: true, ..Machine::with_kernel(Kernel::Linux612) };
    let lab = Lab::mixed(&[ground, Backend::Machines(guest)]).unwrap();
    lab.start_cluster().unwrap();
    lab.nodes().iter().for_each(|node| install_units(node, "--no-balance"));
    lab.wait_for_members().unwrap();
    job_limits_hold(&lab);
}

pub(crate) fn of_guests(ground: Backend) {
    turn_off_recovery();
    let lab = lab(ground);
    lab.start_cluster().unwrap();
    install_units(lab.node(2), "--no-balance --guest-memory 100M");
    lab.wait_for_members().unwrap();
    let mut other = Guest::start(&lab, "1");
    other.go_away(&lab);
    for scenario in [an_oom_kill_hits_the_offender, a_fork_bomb_is_contained, a_growing_program_comes_home] {
        scenario(&lab);
        assert_eq!(other.ask("check"), "ok");
    }
    an_idle_program_comes_home(&lab);
    assert_eq!(other.ask("check"), "ok");
    confined_families_of_a_user_share_one_limit(&lab);
    let shared = format!("find {SUBTREE} -ignore_readdir_race -name 'homing-all-guests-*'");
    wait_for("the removal of the shared groups", || shell(lab.node(2), &shared).is_empty());
}

/// Migrates a program and lowers a limit of its family, of which its warden does not learn.
fn go_away_with_limit(lab: &Lab, guest: &Guest, file: &str, value: u32) {
    println!("check: {file}");
    let before = shell(lab.node(2), FAMILIES);
    guest.go_away(lab);
    let after = shell(lab.node(2), FAMILIES);
    let family = after.lines().find(|group| !before.lines().any(|old| old == *group)).unwrap();
    shell(lab.node(2), &format!("echo {value} >{family}/{file}"));
}

fn an_oom_kill_hits_the_offender(lab: &Lab) {
    let mut eater = Guest::start(lab, "100 later");
    go_away_with_limit(lab, &eater, "memory.max", 24 << 20);
    writeln!(eater.input, "grow").unwrap();
    assert_eq!(eater.running.finish(WAIT_TIMEOUT).unwrap().code, 75);
    wait_for("the OOM kill in the event log", || {
        lab.node(1).homing(&["events"]).unwrap().text().contains(": out of memory on n2")
    });
}

fn a_fork_bomb_is_contained(lab: &Lab) {
    lab.node(1).write_file("/tmp/forks.py", FORK_BOMB.as_bytes()).unwrap();
    let mut bomb = Guest::of_command(lab, "python3 /tmp/forks.py");
    go_away_with_limit(lab, &bomb, "pids.max", TASKS_MAX);
    writeln!(bomb.input, "go").unwrap();
    assert_forks_stop_at_the_limit(&bomb.running);
    migrate(lab, bomb.running.pid(), "home");
    writeln!(bomb.input, "end").unwrap();
    assert_eq!(bomb.running.finish(WAIT_TIMEOUT).unwrap().code, 0);
}

fn a_growing_program_comes_home(lab: &Lab) {
    let mut eater = Guest::start(lab, "200 later");
    eater.go_away(lab);
    writeln!(eater.input, "grow").unwrap();
    eater.running.wait_for_output(5 * WAIT_TIMEOUT, |output| output == b"ready\nready\n").unwrap();
    assert_eq!(eater.ask("check"), "ok");
    wait_for_returns(lab, 1);
}

/// The unit of the guests stands in for the machine, and a file in it for the memory of other processes.
fn an_idle_program_comes_home(lab: &Lab) {
    let (node, group) = (lab.node(2), format!("{SUBTREE}/filler"));
    shell(node, "systemctl set-property --runtime homing-guests MemoryMax=256M");
    shell(
        node,
        &format!("mkdir {group} && echo 0 >{group}/cgroup.procs && fallocate -l 206M /dev/shm/filler"),
    );
    wait_for_returns(lab, 2);
    shell(node, &format!("rm /dev/shm/filler && rmdir {group}"));
    shell(node, "systemctl set-property --runtime homing-guests MemoryMax=infinity");
}
