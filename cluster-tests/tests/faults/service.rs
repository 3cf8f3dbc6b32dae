//! A service manager restarts the agent while programs are away and jobs are running.

use cluster_tests::lab::{Backend, KillMode, LabNode, Program, RunningProgram, Unit, User, homing};
use cluster_tests::support::{WAIT_TIMEOUT, location_and_state, migrate, wait_for};
use machine::cgroup::KILL_MODE_ENV_VAR;

use super::fixture::{LeakCheckedLab, cluster};

/// The manager kills only the agent, as configured in homing's systemd unit.
pub(crate) fn programs_survive_a_service_restart_with_kill_mode_process(backend: Backend) {
    let has_setting = |setting: &str| UNIT.lines().any(|line| line == setting);
    assert!(
        has_setting("KillMode=process") && has_setting(&format!("Environment={KILL_MODE_ENV_VAR}=process")),
        "{UNIT}"
    );
    check_restart(backend, KillMode::Process, &[(KILL_MODE_ENV_VAR, "process")]);
}

/// The manager kills the agent's whole cgroup, as managers do by default.
pub(crate) fn programs_survive_a_service_restart_with_kill_mode_control_group(backend: Backend) {
    check_restart(backend, KillMode::ControlGroup, &[]);
}

fn check_restart(backend: Backend, mode: KillMode, env: &[(&str, &str)]) {
    let lab = cluster(backend, 3);
    // Restart the agents of home and of the guest that runs two of the programs.
    let services: Vec<(&LabNode, Unit)> =
        [1, 2].map(|number| (lab.node(number), Unit::new(mode).unwrap())).into();
    for service @ (node, unit) in &services {
        unit.add_process(node.agent_pid().unwrap()).unwrap();
        restart_service(service, env, || {});
    }
    lab.wait_for_members().unwrap();

    let home = lab.node(1);
    let python = |name: &str| Program::new("python3").args(&["-c", SCRIPT, name]).user(User::Worker);
    let away: Vec<RunningProgram> = (0..3).map(|_| home.exec(&python("away")).unwrap()).collect();
    for (program, to) in away.iter().zip(["n2", "n2", "n3"]) {
        migrate(&lab, program.pid(), to);
    }
    let submit =
        format!("cd /tmp && exec {} submit --cpus 0 -- python3 -c \"$0\" job", homing().unwrap().display());
    let jobs: Vec<String> = (0..3)
        .map(|_| {
            let submit = Program::new("sh").args(&["-c", &submit, SCRIPT]).user(User::Worker);
            let submitted = home.exec(&submit).unwrap().finish(WAIT_TIMEOUT).unwrap();
            assert_eq!(submitted.code, 0, "{}", String::from_utf8_lossy(&submitted.stderr));
            submitted.text()
        })
        .collect();
    wait_for("the jobs to start", || jobs.iter().all(|job| homing_output(&lab, &["logs", job]) == "begun"));
    wait_for_answers(home, "start");

    for service @ (node, _) in &services {
        restart_service(service, env, || wait_for_answers(home, node.name()));
    }
    lab.wait_for_members().unwrap();
    for (program, at) in away.iter().zip(["n2", "n2", "n3"]) {
        wait_for("the program to be listed as away", || {
            location_and_state(&lab, program.pid()) == Some((at.to_owned(), "away".to_owned()))
        });
    }
    home.write_file(STOP_FILE, b"").unwrap();
    let results = away.into_iter().map(|program| {
        let finished = program.finish(WAIT_TIMEOUT).unwrap();
        (finished.code, finished.text())
    });
    let jobs = jobs.iter().map(|job| {
        let code = lab.node(1).homing(&["wait", job]).unwrap().code;
        (code, homing_output(&lab, &["logs", job]))
    });
    for (code, text) in results.chain(jobs.collect::<Vec<_>>()) {
        assert_eq!(code, 0, "{text}");
        assert!(text.ends_with("finished"), "{text}");
    }
}

/// Waits until all six programs have shown that they run, by answering this step of [`SCRIPT`].
fn wait_for_answers(home: &LabNode, step: &str) {
    home.write_file(&format!("/tmp/request-{step}"), b"").unwrap();
    wait_for(&format!("all programs to answer step {step}"), || {
        home.run(&["ls", "/tmp"]).unwrap().text().matches(&format!("answer-{step}-")).count() == 6
    });
}

/// Restarts an agent as a service manager would.
fn restart_service((node, unit): &(&LabNode, Unit), env: &[(&str, &str)], while_stopped: impl FnOnce()) {
    unit.stop(node.agent_pid().unwrap()).unwrap();
    wait_for("the agent to exit", || node.agent_pid().is_none());
    while_stopped();
    node.start_agent_with(&[], env).unwrap();
    unit.add_process(node.agent_pid().unwrap()).unwrap();
}

fn homing_output(lab: &LeakCheckedLab, command: &[&str]) -> String {
    lab.node(1).homing(command).unwrap().text()
}

const UNIT: &str = include_str!("../../../node-agent/homing.service");

/// A script that answers a request at its start, and one while each agent is stopped. Its files are at home.
const SCRIPT: &str = r#"
import os, sys, time
def wait_for(path):
    while not os.path.exists(path):
        time.sleep(0.01)
print("begun", flush=True)
for step in ("start", "n1", "n2"):
    wait_for(f"/tmp/request-{step}")
    open(f"/tmp/answer-{step}-{sys.argv[1]}-{os.getpid()}", "w").close()
wait_for("/tmp/enough")
print("finished")
"#;

const STOP_FILE: &str = "/tmp/enough";
