//! `homing kill` with job IDs that equal a PID, and with processes that the job's owner may not signal.

use cluster_tests::lab::{Backend, User, homing};
use cluster_tests::support::wait_for;

use crate::jobs::session::UserSession;

/// If a job ID equals a PID, `kill` asks for confirmation on a terminal, and chooses the job in a script.
pub(crate) fn kill_distinguishes_a_job_id_from_an_equal_pid(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let homing = homing().unwrap().display().to_string();
    let (id, colleague) = (session.user.id(), session.for_user(User::Colleague));
    // Find the first free PID and have the kernel assign it to the next process, unless another process starts first.
    let script = format!(
        "n=2; while [ -e /proc/$n ]; do n=$((n+1)); done; echo $((n-1)) >/proc/sys/kernel/ns_last_pid\n\
         setpriv --reuid {id} --regid {id} --clear-groups {homing} run -- sleep 4301 </dev/null >/dev/null 2>&1 &\necho $!\n"
    );
    session.node().write_file("/tmp/twin", script.as_bytes()).unwrap();
    let number: u64 = session.run_as(User::Root, "sh /tmp/twin").text().parse().unwrap();
    assert!(number < 60, "PID {number} is too high: submitting that many jobs would take too long");
    for _ in 1..number {
        colleague.submit("-- true");
    }
    assert_eq!(session.homing("submit -- sleep 4302").text(), number.to_string());
    session.wait_for_state(&number.to_string(), "running");
    wait_for("the process to be listed", || session.homing("ps").text().contains("sleep 4301"));

    let (job, process) = (format!("job {number}, sleep 4302"), format!("process {number}, sleep 4301"));
    let killed = session.homing(&format!("kill -s cont {number}"));
    assert_eq!(
        (killed.code, killed.text().as_str()),
        (0, ""),
        "standard output should stay empty for scripts"
    );
    assert_eq!(String::from_utf8_lossy(&killed.stderr).trim(), format!("signalled {job}"));
    let mut terminal = session.node().terminal(session.user).unwrap();
    for (answer, reply, remaining) in [("n", "nothing was done", 1), ("y", job.as_str(), 0)] {
        terminal.type_line(&format!("{homing} kill {number}"));
        let question = terminal.wait_text("Do you mean the job? [y/N] ").unwrap();
        assert!(question.contains(&job) && question.contains(&process), "{question}");
        let answered = terminal.run(answer).unwrap();
        assert!(answered.contains(reply), "{answered}");
        wait_for("the expected number of job processes", || {
            session.count_processes("sleep 4302") == remaining
        });
        assert_eq!(session.count_processes("sleep 4301"), 1);
    }
    let killed = session.homing(&format!("kill --pid {number}"));
    assert_eq!((killed.code, String::from_utf8_lossy(&killed.stderr).trim()), (0, process.as_str()));
    wait_for("the process to exit", || session.count_processes("sleep 4301") == 0);
    assert!(session.homing_fails(3, &format!("kill --pid {number}")).contains("there is no such process"));
    assert!(session.homing_fails(4, "kill --pid 1").contains("belongs to root"));
}

/// If a process of a job has become root, the job's owner cannot signal it through homing, just as with kill(1).
pub(crate) fn a_job_is_signalled_with_its_owners_permissions(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let bystander = session.start_bystander();
    // Mount a separate file system, because the node's own does not allow setuid programs.
    let node = session.node();
    node.run(&["mkdir", "/tmp/bin"]).unwrap();
    node.run(&["mount", "-t", "tmpfs", "none", "/tmp/bin"]).unwrap();
    node.run(&["install", "-m", "4755", "/usr/bin/setpriv", "/tmp/bin/become"]).unwrap();
    let script = "/tmp/bin/become --reuid 0 --regid 0 --clear-groups sh -c 'id -u >/tmp/id; exec sleep 4311' &\n\
                  sleep 4312 & wait\n";
    session.node().write_file("/tmp/both", script.as_bytes()).unwrap();
    let job = session.submit("-- sh /tmp/both");
    wait_for("both processes of the job to start", || {
        session.read_file("/tmp/id") == "0\n" && session.count_processes("sleep 4312") == 1
    });
    session.homing_ok(&format!("kill {job}"));
    assert_eq!(session.wait(&job), 143);
    wait_for("the user's own process to exit", || session.count_processes("sleep 4312") == 0);
    assert_eq!(session.count_processes("sleep 4311"), 1, "root's process should survive");
    bystander.finish(&session);
}
