//! Jobs and processes that are mixed up, and signals that their owner may not send.

use cluster_tests::lab::{Ground, User, homing};
use cluster_tests::support::wait_for;

use crate::desk::Desk;

/// A job and a process have the same number: whoever types it is asked, and a script means the job.
pub(crate) fn twins(ground: Ground) {
    let desk = Desk::new(ground, 1);
    let homing = homing().unwrap().display().to_string();
    let (id, colleague) = (desk.user.id(), desk.of(User::Colleague));
    // The first free pid, which the kernel gives to the next process unless somebody else is faster.
    let script = format!(
        "n=2; while [ -e /proc/$n ]; do n=$((n+1)); done; echo $((n-1)) >/proc/sys/kernel/ns_last_pid\n\
         setpriv --reuid {id} --regid {id} --clear-groups {homing} run -- sleep 4301 </dev/null >/dev/null 2>&1 &\necho $!\n"
    );
    desk.node().write_file("/tmp/twin", script.as_bytes()).unwrap();
    let number: u64 = desk.run_as(User::Root, "sh /tmp/twin").text().parse().unwrap();
    assert!(number < 60, "so many jobs would take long: {number}");
    for _ in 1..number {
        colleague.submit("-- true");
    }
    assert_eq!(desk.homing("submit -- sleep 4302").text(), number.to_string());
    desk.wait_for_state(&number.to_string(), "running");
    wait_for("the process", || desk.homing("ps").text().contains("sleep 4301"));

    let (job, process) = (format!("job {number}, sleep 4302"), format!("process {number}, sleep 4301"));
    let told = desk.homing(&format!("kill -s cont {number}"));
    assert_eq!((told.code, told.text().as_str()), (0, ""), "a script reads nothing new");
    assert_eq!(String::from_utf8_lossy(&told.errors).trim(), job);
    let mut terminal = desk.node().terminal(desk.user).unwrap();
    for (answer, reply, left) in [("n", "nothing was done", 1), ("y", job.as_str(), 0)] {
        terminal.begin(&format!("{homing} kill {number}"));
        let question = terminal.wait_text("Do you mean the job? [y/N] ").unwrap();
        assert!(question.contains(&job) && question.contains(&process), "{question}");
        let answered = terminal.run(answer).unwrap();
        assert!(answered.contains(reply), "{answered}");
        wait_for("its end", || desk.count("sleep 4302") == left);
        assert_eq!(desk.count("sleep 4301"), 1);
    }
    let told = desk.homing(&format!("kill --pid {number}"));
    assert_eq!((told.code, String::from_utf8_lossy(&told.errors).trim()), (0, process.as_str()));
    wait_for("its end", || desk.count("sleep 4301") == 0);
    assert!(desk.refused(3, &format!("kill --pid {number}")).contains("there is none"));
    assert!(desk.refused(4, "kill --pid 1").contains("belongs to root"));
}

/// What a job has made root's, its owner does not signal, neither by kill(1) nor by homing.
pub(crate) fn others(ground: Ground) {
    let desk = Desk::new(ground, 1);
    let bystander = desk.start_bystander();
    // A file system of its own, since the node's lets nobody become another user.
    let node = desk.node();
    node.run(&["mkdir", "/tmp/bin"]).unwrap();
    node.run(&["mount", "-t", "tmpfs", "none", "/tmp/bin"]).unwrap();
    node.run(&["install", "-m", "4755", "/usr/bin/setpriv", "/tmp/bin/become"]).unwrap();
    let script = "/tmp/bin/become --reuid 0 --regid 0 --clear-groups sh -c 'id -u >/tmp/id; exec sleep 4311' &\n\
                  sleep 4312 & wait\n";
    desk.node().write_file("/tmp/both", script.as_bytes()).unwrap();
    let job = desk.submit("-- sh /tmp/both");
    wait_for("root's program", || desk.file("/tmp/id") == "0\n" && desk.count("sleep 4312") == 1);
    desk.done(&format!("kill {job}"));
    assert_eq!(desk.wait(&job), 143);
    wait_for("the end of his own", || desk.count("sleep 4312") == 0);
    assert_eq!(desk.count("sleep 4311"), 1, "it is root's");
    bystander.finish(&desk);
}
