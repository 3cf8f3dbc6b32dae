//! Jobs that are ended by `cancel`, by their time limit or by a shutdown of their home.

use std::sync::Arc;

use cluster_tests::lab::{Backend, User};
use cluster_tests::support::{WAIT_TIMEOUT, location_and_state, wait_for};

use crate::jobs::session::{UserSession, start_at};

pub(crate) fn a_stopped_job_handles_its_sigterm(backend: Backend) {
    let session = UserSession::new(backend, 2);
    let script = "$| = 1; $SIG{TERM} = sub { print qq(saved\\n); exit 0 }; print qq(up\\n);
        kill STOP => $$ if @ARGV; sleep 1 while 1";
    session.write("saver.pl", script);
    let limited = session.submit("--cpus 0 --time 5s perl saver.pl stop");
    for is_away in [false, true] {
        let job = session.submit("--cpus 0 perl saver.pl");
        let dependent = session.submit(&format!("--after {job} true"));
        wait_for("the signal handler", || session.homing(&format!("logs {job}")).text() == "up");
        session.wait_for_state(&job, "running");
        let pid = u32::try_from(session.job_json(&job)["pid"].as_u64().unwrap()).unwrap();
        if is_away {
            wait_for("the process to be managed", || location_and_state(&session.lab, pid).is_some());
            session.homing_ok(&format!("move {pid} n2"));
        }
        session.homing_ok(&format!("kill -s STOP {job}"));
        wait_for("the process to stop", || {
            session.run_as(User::Root, &format!("ps -o state= -p {pid}")).text().eq_ignore_ascii_case("t")
        });
        session.homing_ok(&format!("cancel {job}"));
        assert_eq!([&job, &dependent].map(|job| session.wait(job)), [143; 2]);
        assert_eq!(session.homing_ok(&format!("logs {job}")), "up\nsaved", "away: {is_away}");
    }
    assert_eq!(session.wait(&limited), 124);
    assert_eq!(session.homing_ok(&format!("logs {limited}")), "up\nsaved");
}

pub(crate) fn an_orderly_reboot_of_its_home_loses_or_restarts_a_job(backend: Backend) {
    let mut session = UserSession::new(backend, 2);
    let script = "#SBATCH --requeue\n[ $HOMING_ATTEMPT = 0 ] || exit 7\ntrap \"$1\" TERM\necho >>/tmp/up\nsleep 300 & wait\n";
    session.write("/tmp/job.sh", script);
    let home = session.lab.node(2);
    home.write_file("/tmp/job.sh", script.as_bytes()).unwrap();
    let cases = [("", "-", 75), ("", "exit 0", 75), ("--restart always", "exit 0", 7), ("--sbatch", "-", 7)];
    let jobs = cases.map(|(flags, handler, _)| {
        session.submit(&format!("--home n2 --cpus 0 {flags} /tmp/job.sh '{handler}'"))
    });
    wait_for("the signal handlers", || home.read_file("/tmp/up").is_ok_and(|up| up.len() == cases.len()));

    // Like systemd, end the agent first, and then signal the remaining processes while they are stopped.
    home.kill_agent();
    let shutdown = "sh -c 'all=$(pgrep -f \"[j]ob-parent\"; pgrep -u worker); for s in STOP TERM CONT; do kill -$s $all; done'";
    start_at(home, User::Root, shutdown).finish(WAIT_TIMEOUT).unwrap();
    wait_for("the jobs' parents to exit", || home.run(&["pgrep", "-f", "[j]ob-parent"]).is_err());
    session.lab.power_off(2).unwrap();
    Arc::get_mut(&mut session.lab).unwrap().power_on(2).unwrap();
    session.lab.node(2).write_file("/tmp/job.sh", script.as_bytes()).unwrap();
    session.lab.node(2).start_agent().unwrap();

    assert_eq!(jobs.each_ref().map(|job| session.wait(job)), cases.map(|(_, _, code)| code));
    let row = session.job_json(&jobs[1]);
    assert!(row["state"] == "lost" && row["note"].as_str().unwrap().contains("shut down"), "{row}");
}

/// The parents get no signal here, as if theirs were the last.
pub(crate) fn a_job_that_a_shutdown_interrupts_is_never_done(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let jobs = start_quitters(&session, ["finished", "at-once", "by-the-agent"]);
    let dependents = jobs.each_ref().map(|(job, _)| session.submit(&format!("--cpus 0 --after {job} true")));
    let [finished, at_once, _] = &jobs;
    let node = session.node();
    node.run(&["kill", &finished.1]).unwrap();
    assert_eq!(session.wait(&dependents[0]), 0);

    let agent = node.run(&["pgrep", "-of", " agent "]).unwrap().text();
    node.run(&["sh", "-c", &format!("kill -PWR {agent}; kill {}", at_once.1)]).unwrap();
    wait_for("the agent to exit", || node.run(&["kill", "-0", &agent]).is_err());
    // The machine has stayed up after all.
    node.start_agent().unwrap();
    let [(spared, pid)] = start_quitters(&session, ["spared"]);
    node.run(&["kill", &pid]).unwrap();

    assert_eq!(jobs.each_ref().map(|(job, _)| session.wait(job)), [0, 75, 75]);
    assert_eq!(dependents.each_ref().map(|job| session.wait(job)), [0, 143, 143]);
    assert_eq!(session.wait(&spared), 0);
}

/// The agent gets no warning. BusyBox and runit signal all processes in one call; SysVinit and OpenRC stop them meanwhile.
pub(crate) fn a_job_that_init_terminates_is_never_done(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let rounds = [(["a", "b", "c", "d"], "kill -TERM -1"), (["e", "f", "g", "h"], "exec /sbin/killall5 -15")];
    for (names, terminate_all) in rounds {
        let (jobs, node) = (start_quitters(&session, names), session.node());
        let agent = node.run(&["pgrep", "-of", " agent "]).unwrap().text();
        node.run(&["sh", "-c", terminate_all]).unwrap();
        wait_for("the agent to exit", || node.run(&["kill", "-0", &agent]).is_err());
        node.start_agent().unwrap();
        assert_eq!(jobs.map(|(job, _)| session.wait(&job)), [75; 4], "{terminate_all}");
    }
}

pub(crate) fn a_job_that_is_cancelled_on_a_full_disk_is_never_done(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let records = "/var/lib/homing/jobs";
    session.node().run(&["mount", "-t", "tmpfs", "-o", "nr_inodes=32", "tmpfs", records]).unwrap();
    let [(job, _)] = start_quitters(&session, ["cancelled"]);
    assert!(session.node().run(&["sh", "-c", &format!("cd {records} && touch $(seq 32)")]).is_err());
    session.homing_ok(&format!("cancel {job}"));
    assert_eq!(session.wait(&job), 143);
}

/// Starts jobs that cannot be saved, and that exit with 0 at SIGTERM. Returns each with its PID, a second later.
fn start_quitters<const N: usize>(session: &UserSession, names: [&str; N]) -> [(String, String); N] {
    let script = "socket S, 2, 1, 0 or die; $SIG{TERM} = sub { exit 0 }; sleep 1;
        open F, '>', shift or die; print F $$; close F; sleep 1 while 1";
    session.write("quitter.pl", script);
    names.map(|name| (session.submit(&format!("--cpus 0 perl quitter.pl {name}")), name)).map(
        |(job, name)| {
            wait_for("the signal handler", || !session.read_file(name).is_empty());
            (job, session.read_file(name))
        },
    )
}
