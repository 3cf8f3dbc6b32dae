//! `homing kill` with job IDs that equal a PID, and with processes that the job's owner may not signal.

use cluster_tests::lab::{Ground, User, homing};
use cluster_tests::support::wait_for;

use crate::desk::Desk;

/// If a job ID equals a PID, `kill` asks for confirmation on a terminal, and chooses the job in a script.
pub(crate) fn twins(ground: Ground) {
    let desk = Desk::new(ground, 1);
    let homing = homing().unwrap().display().to_string();
    let (id, colleague) = (desk.user.id(), desk.of(User::Colleague));
    // Find the first free PID and have the kernel assign it to the next process, unless another process starts first.
    let script = format!(
        "n=2; while [ -e /proc/$n ]; do n=$((n+1)); done; echo $((n-1)) >/proc/sys/kernel/ns_last_pid\n\
         setpriv --reuid {id} --regid {id} --clear-groups {homing} run -- sleep 4301 </dev/null >/dev/null 2>&1 &\necho $!\n"
    );
    desk.node().write_file("/tmp/twin", script.as_bytes()).unwrap();
    let number: u64 = desk.run_as(User::Root, "sh /tmp/twin").text().parse().unwrap();
    assert!(number < 60, "PID {number} is too high: submitting that many jobs would take too long");
    for _ in 1..number {
        colleague.submit("-- true");
    }
    assert_eq!(desk.homing("submit -- sleep 4302").text(), number.to_string());
    desk.wait_for_state(&number.to_string(), "running");
    wait_for("the process to be listed", || desk.homing("ps").text().contains("sleep 4301"));

    let (job, process) = (format!("job {number}, sleep 4302"), format!("process {number}, sleep 4301"));
    let told = desk.homing(&format!("kill -s cont {number}"));
    assert_eq!((told.code, told.text().as_str()), (0, ""), "standard output should stay empty for scripts");
    assert_eq!(String::from_utf8_lossy(&told.errors).trim(), job);
    let mut terminal = desk.node().terminal(desk.user).unwrap();
    for (answer, reply, left) in [("n", "nothing was done", 1), ("y", job.as_str(), 0)] {
        terminal.begin(&format!("{homing} kill {number}"));
        let question = terminal.wait_text("Do you mean the job? [y/N] ").unwrap();
        assert!(question.contains(&job) && question.contains(&process), "{question}");
        let answered = terminal.run(answer).unwrap();
        assert!(answered.contains(reply), "{answered}");
        wait_for("the expected number of job processes", || desk.count("sleep 4302") == left);
        assert_eq!(desk.count("sleep 4301"), 1);
    }
    let told = desk.homing(&format!("kill --pid {number}"));
    assert_eq!((told.code, String::from_utf8_lossy(&told.errors).trim()), (0, process.as_str()));
    wait_for("the process to exit", || desk.count("sleep 4301") == 0);
    assert!(desk.refused(3, &format!("kill --pid {number}")).contains("there is no such process"));
    assert!(desk.refused(4, "kill --pid 1").contains("belongs to root"));
}

/// If a process of a job has become root, the job's owner cannot signal it through homing, just as with kill(1).
pub(crate) fn others(ground: Ground) {
    let desk = Desk::new(ground, 1);
    let bystander = desk.start_bystander();
    // Mount a separate file system, because the node's own does not allow setuid programs.
    let node = desk.node();
    node.run(&["mkdir", "/tmp/bin"]).unwrap();
    node.run(&["mount", "-t", "tmpfs", "none", "/tmp/bin"]).unwrap();
    node.run(&["install", "-m", "4755", "/usr/bin/setpriv", "/tmp/bin/become"]).unwrap();
    let script = "/tmp/bin/become --reuid 0 --regid 0 --clear-groups sh -c 'id -u >/tmp/id; exec sleep 4311' &\n\
                  sleep 4312 & wait\n";
    desk.node().write_file("/tmp/both", script.as_bytes()).unwrap();
    let job = desk.submit("-- sh /tmp/both");
    wait_for("both processes of the job to start", || desk.file("/tmp/id") == "0\n" && desk.count("sleep 4312") == 1);
    desk.done(&format!("kill {job}"));
    assert_eq!(desk.wait(&job), 143);
    wait_for("the user's own process to exit", || desk.count("sleep 4312") == 0);
    assert_eq!(desk.count("sleep 4311"), 1, "root's process should survive");
    bystander.finish(&desk);
}
