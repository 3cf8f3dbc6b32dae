//! A job runs `homing restore`.

use super::commands::stop;
use super::{assert_unsaved_and_resume, attempt};
use crate::workers::observe::{job, wait_until};
use crate::workers::shell::{NO_BALANCING, Shell, cluster, succeeded};

pub(super) fn ends_with_it() {
    let lab = cluster(1, NO_BALANCING);
    let shell = Shell::new(&lab, "restoring");
    // The child leaves the program's process group. It shows that it runs again by answering the file `ask`.
    shell.write("child", "echo $$ >child.pid; while :; do rm ask 2>/dev/null; sleep 0.05; done");
    let original = shell.start("sh -c 'setsid sh child >/dev/null 2>&1 & idle program 1; echo ended'");
    let [child, _] = ["child", "program"].map(|name| shell.pid(name));
    stop(&shell, original, "saved");
    let restore_in_job = |script: &str| {
        shell.write("ask", "");
        let id = shell.submit(&format!("-- sh -c '{script}'"));
        wait_until(&lab, "the child to continue", || attempt(&shell, "test -e ask").code != 0);
        id
    };
    let wait_for_end = |id: &str, status| {
        assert_eq!(shell.wait(id), status);
        wait_until(&lab, "the child's end", || attempt(&shell, &format!("kill -0 {child}")).code != 0);
    };

    let id = restore_in_job("homing restore saved");
    assert_unsaved_and_resume(&shell, &id, "`homing restore`, which cannot be saved");
    shell.run(&format!("homing update {id} --time 1s"));
    wait_for_end(&id, 124);

    // Here the command has returned, and has left the child behind.
    let id = restore_in_job("homing restore saved; echo $$ >returned.pid; sleep 1000");
    shell.stop();
    shell.pid("returned");
    assert_eq!(
        (shell.run(&format!("homing logs {id}")), &job(&lab, &id)["state"]),
        ("ended".into(), &"running".into())
    );
    shell.run(&format!("kill -0 {child}"));
    succeeded(&lab.node(1).homing(&["cancel", &id]).unwrap());
    wait_for_end(&id, 143);

    each_signal_arrives_once(&Shell::new(&lab, "signalled"));
}

fn each_signal_arrives_once(shell: &Shell<'_>) {
    shell.write("receiver.py", RECEIVER);
    let original = shell.start("python3 receiver.py");
    let program = shell.pid("program");
    stop(shell, original, "saved");
    let id = shell.submit("-- sh -c 'echo $$ >command.pid; exec homing restore saved'");
    let command = shell.pid("command");
    wait_until(shell.lab, "the command to pass signals on", || {
        attempt(shell, &format!("grep -q poll /proc/{command}/wchan")).code == 0
            && attempt(shell, &format!("grep -q sigtimedwait /proc/{program}/wchan")).code == 0
    });
    // The command then passes on what it has received only after the program has taken its own copy.
    shell.run(&format!("kill -STOP {command}"));
    shell.run(&format!("homing kill -s USR1 {id}"));
    wait_until(shell.lab, "the first signal", || shell.run(&format!("homing logs {id}")) == "SIGUSR1 False");
    // The job's SIGCONT continues the command too. A copy can merge with the pending signal, so there are several.
    for count in 1..=10 {
        shell.run(&format!("homing kill -s CONT {id}"));
        wait_until(shell.lab, "SIGCONT", || shell.run(&format!("homing logs {id}")).lines().count() > count);
    }
    shell.run(&format!("kill -WINCH {command}"));
    assert_eq!(shell.wait(&id), 0);
    assert_eq!(
        shell.run(&format!("homing logs {id}")),
        format!("SIGUSR1 False\n{}SIGWINCH True", "SIGCONT False\n".repeat(10))
    );
}

const RECEIVER: &str = "import os, signal
wanted = [signal.SIGUSR1, signal.SIGCONT, signal.SIGWINCH]
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
with open('program.pid', 'w') as file: print(os.getpid(), file=file)
while True:
    received = signal.sigwaitinfo(wanted)
    is_passed_on = received.si_pid == int(open('command.pid').read())
    print(signal.Signals(received.si_signo).name, is_passed_on, flush=True)
    if received.si_signo == signal.SIGWINCH: break
";
