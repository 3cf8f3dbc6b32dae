//! Job control: keys, signals and exits, as seen by the user at the terminal and by the parent process.

use std::fs;
use std::time::Instant;

use cluster_tests::lab::{Work, homing};
use cluster_tests::support::{WAIT_TIMEOUT, is_full, wait_for};

use crate::control::session::Session;

/// A command that computes and makes no system calls.
const SPIN: &str = "perl -e '1 while 1'";

/// A command that blocks in a single system call.
const SLEEP: &str = "sleep 1000";

/// A command that is almost always blocked in a system call, and prints a line when it is continued in the foreground.
const WAIT: &str = r#"perl -MPOSIX -e '$SIG{CONT} = sub { print "goes on\n" if tcgetpgrp(0) == getpgrp }; $| = 1; print "up\n"; sleep 1 while 1'"#;

/// A command whose signal handler changes the signal mask and then restores the handler's own mask, as curses handlers
/// do.
const MASKING_HANDLER: &str = r#"perl -MPOSIX -e 'sub main::got { my $old = POSIX::SigSet->new; sigprocmask(SIG_BLOCK, POSIX::SigSet->new(SIGALRM), $old); print "got it\n"; sigprocmask(SIG_SETMASK, $old) } sigaction(SIGUSR1, POSIX::SigAction->new("main::got")); $| = 1; print "up\n"; sleep 1 while 1'"#;

pub(crate) fn keys_and_signals_terminate_a_job(session: &mut Session<'_>) {
    session.run("ulimit -c 0; trap -p");
    for (line, program, work) in [(SPIN, "perl", Work::Computes), (SLEEP, "sleep", Work::Waits)] {
        for (name, key) in [("Ctrl-C", "\x03"), ("Ctrl-\\", "\x1c")] {
            session.start(line, program, "", work);
            session.press_and_wait(&format!("{name} to {program}"), key);
            session.run("echo $?");
        }
        for signal in ["TERM", "KILL", "HUP", "SEGV"] {
            let job = session.start_in_background(line, program, work);
            let started = Instant::now();
            session.run(&format!("kill -{signal} %1; wait %1; echo $?"));
            session.record_time(&format!("kill -{signal} to {program}"), started);
            assert!(job.has_exited());
        }
    }
    let exit_in_handler = r#"perl -e '$SIG{USR1} = sub { exit 3 }; $| = 1; print "up\n"; 1 while 1'"#;
    let job = session.start(exit_in_handler, "perl", "up\n", Work::Computes);
    session.signal(job, "USR1");
    session.press_and_wait("exit in a signal handler", "");
    session.run("echo $?");
}

pub(crate) fn a_job_stops_and_continues(session: &mut Session<'_>) {
    for (line, first_output, work) in [(SPIN, "", Work::Computes), (WAIT, "up\n", Work::Waits)] {
        let name = if work == Work::Computes { "a computing job" } else { "a blocked job" };
        let job = session.start(line, "perl", first_output, work);
        session.press_and_wait(&format!("Ctrl-Z to {name}"), "\x1a");
        session.run("echo $?; jobs");
        if work == Work::Computes {
            session.wait_for_cpu_activity("the job to stop", job, false);
        }
        session.resume_in_foreground(job, work);
        session.press_and_wait(&format!("Ctrl-Z again to {name}"), "\x1a");
        session.run("bg >/dev/null; until jobs -r | grep -q .; do :; done; jobs");
        session.run("kill -STOP %1; until jobs -s | grep -q .; do :; done; jobs");
        session.run("kill -CONT %1; until jobs -r | grep -q .; do :; done; jobs");
        session.run("kill %1; wait %1; echo $?");
    }
}

/// The kernel restores the signal mask when a handler returns, and home must learn of that.
pub(crate) fn a_signal_is_unblocked_after_its_handler_returns(session: &mut Session<'_>) {
    let job = session.start(MASKING_HANDLER, "perl", "up\n", Work::Waits);
    for _ in 0..3 {
        session.signal(job, "USR1");
        session.wait_text("got it\n");
    }
    session.press_and_wait("Ctrl-C", "\x03");
}

/// A job that is stopped at a guest migrates and stays stopped. At home it may be refused.
pub(crate) fn a_stopped_job_stays_stopped(session: &mut Session<'_>) {
    for (line, first_output, work) in [(SPIN, "", Work::Computes), (WAIT, "up\n", Work::Waits)] {
        let job = session.start(line, "perl", first_output, work);
        for to in ["home", "n2", "home"] {
            session.press_and_wait("Ctrl-Z", "\x1a");
            session.try_move(job, to);
            session.run("jobs");
            session.wait_for_cpu_activity("the job to stop", job, false);
            session.resume_in_foreground(job, work);
        }
        session.press_and_wait("Ctrl-C", "\x03");
        session.run("echo $?");
    }
}

/// A parent at home sees its child stop, continue and exit, wherever the child runs.
pub(crate) fn a_parent_sees_state_changes_of_its_child(session: &mut Session<'_>) {
    session.lab.node(1).write_file("/tmp/parent", PARENT_SCRIPT.as_bytes()).unwrap();
    for last in
        [("USR1", "exits with 5."), ("TERM", "ends by 15."), ("KILL", "ends by 9."), ("SEGV", "ends by 11.")]
    {
        session.terminal.type_line("python3 /tmp/parent");
        let parent = session.job("python3");
        session.wait_text("up\n");
        let child = parent.child("python3", WAIT_TIMEOUT).unwrap();
        session.send_away(child, Work::Computes);
        let steps = [
            ("STOP", "stops by 19."),
            ("CONT", "goes on."),
            ("TSTP", "stops by 20."),
            ("CONT", "goes on."),
            last,
        ];
        for (signal, expected) in steps {
            let started = Instant::now();
            session.signal(child, signal);
            session.wait_text(expected);
            session.record_time(&format!("SIGCHLD after {signal}"), started);
        }
        session.press_and_wait("exit of the parent", "");
    }
}

pub(crate) fn timeout_terminates_a_job(session: &mut Session<'_>) {
    let homing = homing().unwrap();
    let jobs = [(SPIN, "perl", Work::Computes), (SLEEP, "sleep", Work::Waits)];
    for (line, program, work) in jobs.into_iter().take(if is_full() { 2 } else { 1 }) {
        session.terminal.type_line(&format!("timeout 1000 {} run -- {line}", homing.display()));
        let timeout = session.job("timeout");
        let job = timeout.child(program, WAIT_TIMEOUT).unwrap();
        session.send_away(job, work);
        wait_for("`timeout` to wait for its child", || {
            fs::read_to_string(format!("/proc/{}/stat", timeout.outer_pid)).unwrap().contains(") S ")
        });
        // This is the signal of its timer. A short timer could expire before the job has migrated.
        session.signal(timeout, "ALRM");
        session.press_and_wait("expiry of the timeout", "");
        session.run("echo $?");
        assert!(job.has_exited());
    }
}

pub(crate) fn a_job_keeps_its_controlling_terminal(session: &mut Session<'_>) {
    session.lab.node(1).write_file("/tmp/watch", WINDOW_SIZE_SCRIPT.as_bytes()).unwrap();
    session.start("perl /tmp/watch", "perl", "up\n", Work::Computes);
    for (rows, columns) in [(50, 160), (24, 80)] {
        let started = Instant::now();
        session.terminal.resize(rows, columns).unwrap();
        session.wait_text(&format!("size {rows} {columns}."));
        session.record_time("SIGWINCH", started);
    }
    session.press_and_wait("Ctrl-C", "\x03");

    session.start("cat", "cat", "", Work::Waits);
    for line in ["one", "two"] {
        session.terminal.type_line(line);
        session.wait_text(&format!("{line}\n"));
        session.wait_text(&format!("{line}\n"));
    }
    session.press_and_wait("Ctrl-D", "\x04");
    session.run("echo $?");

    // A background job that reads the terminal is stopped, and gets its input once it is in the foreground.
    session.terminal.run("{ sleep 1000; exec head -n 1; } &").unwrap();
    let job = session.job("bash");
    let sleep = job.child("sleep", WAIT_TIMEOUT).unwrap();
    session.send_away(job, Work::Waits);
    // The shell prints no message for this signal.
    session.signal(sleep, "PIPE");
    session.run("until jobs -s | grep -q .; do :; done; jobs");
    session.terminal.type_line("fg");
    session.wait_text("head -n 1; }\n");
    session.terminal.type_line("a line");
    session.wait_text("a line\n");
    session.press_and_wait("output of head", "");
    session.run("echo $?");
}

pub(crate) fn a_hangup_terminates_jobs(session: &mut Session<'_>) {
    let note = "perl -e '$SIG{HUP} = sub { open my $file, q(>), q(/tmp/note); print $file qq(hung up\\n); exit }; 1 while 1'";
    let handler = session.start_in_background(note, "perl", Work::Computes);
    session.wait_for_cpu_activity("the loop after the handler's installation", handler, true);
    let jobs = [handler, session.start_in_background(SLEEP, "sleep", Work::Waits)];
    let home = session.lab.node(1);
    home.write_file("/tmp/note", b"").unwrap();
    let started = Instant::now();
    session.hang_up();
    for job in jobs {
        wait_for("the job to exit", || job.has_exited());
    }
    session.record_time("SIGHUP", started);
    let note = home.read_file("/tmp/note").unwrap();
    session.record_output("file written by the SIGHUP handler", &String::from_utf8_lossy(&note));
}

/// A script that reports every state change of its child, which computes and makes no system calls.
const PARENT_SCRIPT: &str = r#"
import os, signal, time
ended = False
def changed(*_):
    global ended
    while not ended:
        pid, status = os.waitpid(-1, os.WNOHANG | os.WUNTRACED | os.WCONTINUED)
        if pid == 0:
            return
        ended = os.WIFEXITED(status) or os.WIFSIGNALED(status)
        word = ("goes on" if os.WIFCONTINUED(status)
                else f"stops by {os.WSTOPSIG(status)}" if os.WIFSTOPPED(status)
                else f"ends by {os.WTERMSIG(status)}" if os.WIFSIGNALED(status)
                else f"exits with {os.WEXITSTATUS(status)}")
        # A handler may come within a handler, which `print` does not allow.
        os.write(1, f"it {word}.\n".encode())
signal.signal(signal.SIGCHLD, changed)
if os.fork() == 0:
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.signal(signal.SIGUSR1, lambda *_: os._exit(5))
    print("up", flush=True)
    while True:
        pass
while not ended:
    time.sleep(0.02)
"#;

/// A script that prints its terminal's size whenever it changes; 0x5413 is TIOCGWINSZ.
const WINDOW_SIZE_SCRIPT: &str = r#"
$SIG{WINCH} = sub {
    my $size = "\0" x 8;
    ioctl STDIN, 0x5413, $size or die $!;
    print "size @{[unpack 'SS', $size]}.\n";
};
$| = 1;
print "up\n";
1 while 1;
"#;
