//! Checks what the user of a run sees of a loss and of the wait for a silent guest, and `--fail-fast`.

use std::time::{Duration, Instant};

use cluster_tests::lab::{RunningProgram, User, is_suspended, kill, resume, suspend, turn_off_recovery};
use cluster_tests::support::{WAIT_TIMEOUT, restart_agents};
use machine::mark::RunMark;

use crate::workers::Test;
use crate::workers::lost_sharers::{home_warden_of, kill_home_agent};
use crate::workers::observe::{homing_output, is_alive, note, wait_until};
use crate::workers::programs::DIRECTORY;
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

pub(crate) const ALL: [Test; 7] = [
    ("an_exit_waits_for_its_shared_memory", an_exit_waits_for_its_shared_memory),
    ("shared_memory_lost_after_a_kill_fails_the_run", shared_memory_lost_after_a_kill_fails_the_run),
    ("an_exit_is_not_the_last_while_a_program_starts", an_exit_is_not_the_last_while_a_program_starts),
    ("a_failed_last_step_at_home_is_a_loss", a_failed_last_step_at_home_is_a_loss),
    ("a_loss_is_written_to_the_stderr_of_the_run", a_loss_is_written_to_the_stderr_of_the_run),
    ("fail_fast_ends_the_whole_run_and_no_other", fail_fast_ends_the_whole_run_and_no_other),
    (
        "the_wait_for_a_silent_guest_is_shown_and_can_be_interrupted",
        the_wait_for_a_silent_guest_is_shown_and_can_be_interrupted,
    ),
];

fn a_loss_is_written_to_the_stderr_of_the_run() {
    turn_off_recovery();
    let lab = cluster(2, NO_BALANCING);
    // While the worker runs, the shell's own stderr is redirected too.
    let run = "homing run -- sh -c 'echo before >&2; { idle worker; } 2>data; echo after >&2' 2>errors";
    let runs = [("marked", ""), ("unmarked", "prlimit --locks=100")].map(|(name, limit)| {
        let shell = Shell::new(&lab, name);
        let running = shell.start(&format!("{limit} {run}"));
        shell.migrate(shell.pid("worker"), "n2");
        (shell, running)
    });
    lab.node(2).guest_wardens().into_iter().for_each(kill);
    for (shell, running) in runs {
        assert_eq!(running.finish(WAIT_TIMEOUT).unwrap().code, 0);
        let errors = shell.read("errors");
        let start = format!("before\nhoming: {} idle: lost with n2 ", shell.pid("worker"));
        assert!(errors.starts_with(&start) && errors.ends_with("`homing events`\nafter\n"), "{errors}");
        assert_eq!((errors.lines().count(), shell.read("data").as_str()), (3, ""));
    }
}

fn a_failed_last_step_at_home_is_a_loss() {
    let lab = cluster(2, NO_BALANCING);
    for (step, target, reason) in
        [("restore", "home", "be restored at home"), ("deputize", "n2", "be turned into a deputy")]
    {
        restart_agents(&lab, 1..=1, &[], &[("HOMING_FAIL", &format!("{step}:fail"))]);
        let shell = Shell::new(&lab, step);
        let running = shell.start("homing run --fail-fast -- sh -c 'idle run | cat'");
        let id = shell.submit("-- sh -c 'idle job | cat'");
        for pid in ["run", "job"].map(|name| shell.pid(name)) {
            if target == "home" {
                shell.migrate(pid, "n2");
            }
            homing_output(&lab, &["move", &pid.to_string(), target]);
        }
        let finished = running.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!((finished.code, shell.wait(&id)), (75, 75));
        for text in [String::from_utf8(finished.stderr).unwrap(), note(&lab, &id)] {
            assert!(text.contains(&format!("could not {reason}")), "{text}");
        }
    }
}

fn an_exit_waits_for_its_shared_memory() {
    let lab = cluster(2, NO_BALANCING);
    let start = |name: &str, failure: &str| {
        restart_agents(&lab, 2..=2, &[], &[("HOMING_FAIL", &format!("guest.read shared:{failure}"))]);
        let shell = Shell::new(&lab, name);
        shell.write("producer.py", PRODUCER);
        let running = shell.start(&format!("homing run -- python3 producer.py {name}-run"));
        let id = shell.submit(&format!("-- python3 producer.py {name}-job"));
        for kind in ["run", "job"] {
            shell.migrate(shell.pid(&format!("{name}-{kind}")), "n2");
        }
        shell.stop();
        (shell, running, id)
    };

    let (shell, running, id) = start("lost", "kill");
    let finished = running.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!((finished.code, shell.wait(&id)), (75, 75));
    for text in [String::from_utf8(finished.stderr).unwrap(), note(&lab, &id)] {
        assert!(text.contains("shared memory could not be copied home"), "{text}");
    }

    let (shell, running, id) = start("delayed", "stop");
    wait_until(&lab, "a request to time out", || {
        lab.node(1).logs().matches("timed out waiting for the guest warden").count() >= 2
    });
    lab.node(2).guest_wardens().into_iter().for_each(resume);
    assert_eq!((running.finish(WAIT_TIMEOUT).unwrap().code, shell.wait(&id)), (0, 0));
    assert_eq!(shell.run("cat /dev/shm/delayed-run /dev/shm/delayed-job"), "newnew");
}

/// A process that is killed at home cannot wait for its memory. The wardens of both producers then end the same run.
fn shared_memory_lost_after_a_kill_fails_the_run() {
    let lab = cluster(2, NO_BALANCING);
    restart_agents(&lab, 2..=2, &[], &[("HOMING_FAIL", "guest.read shared:kill")]);
    let shell = Shell::new(&lab, "killed");
    shell.write("producer.py", PRODUCER);
    let running = shell.start(
        "homing run --fail-fast -- sh -c 'python3 producer.py one & python3 producer.py two & idle rest'",
    );
    let [one, two, _] = ["one", "two", "rest"].map(|name| shell.pid(name));
    [one, two].into_iter().for_each(|pid| shell.migrate(pid, "n2"));
    shell.run(&format!("sh -c 'kill -9 {one} {two}'"));
    let finished = running.finish(WAIT_TIMEOUT).unwrap();
    let stderr = String::from_utf8(finished.stderr).unwrap();
    assert_eq!(finished.code, 75, "{stderr}");
    assert!(stderr.contains("shared memory could not be copied home"), "{stderr}");
}

/// The parent exits while its child is no deputy, because the child's new program is on its way to the guest.
fn an_exit_is_not_the_last_while_a_program_starts() {
    assert!((0..10).any(|_| exits_while_a_program_starts()), "the launcher always exits later");
}

/// Returns whether the exit came at that point.
fn exits_while_a_program_starts() -> bool {
    let lab = cluster(2, NO_BALANCING);
    restart_agents(&lab, 1..=1, &[], &[("HOMING_FAIL", "home.send program:stop")]);
    let shell = Shell::new(&lab, "daemon");
    shell.write("launcher.py", DAEMON_LAUNCHER);
    let running = shell.start("homing run -- python3 launcher.py");
    let launcher = shell.pid("launcher");
    shell.migrate(launcher, "n2");
    let warden = lab.node(1).home_wardens()[0];
    shell.write("go", "");
    wait_until(&lab, "the warden to stop", || is_suspended(warden));
    // The launcher sometimes still needs a page or a reply from the stopped warden. It then exits later, and the
    // result must be the same.
    let stopped_at = Instant::now();
    wait_until(&lab, "the launcher to exit", || {
        lab.node(2).bodies().unwrap().len() == 1 || stopped_at.elapsed() > Duration::from_secs(3)
    });
    let has_exited = lab.node(2).bodies().unwrap().len() == 1;
    resume(warden);
    shell.pid("daemon");
    shell.run("sh -c 'printf new 1<>/dev/shm/daemon'");
    assert_eq!(shell.finish(running), "new");
    has_exited
}

/// Maps shared memory, and exits soon after starting a daemon that maps it too.
const DAEMON_LAUNCHER: &str = r#"
import mmap, os, pathlib, sys, time
name = "daemon" if sys.argv[1:] else "launcher"
path = pathlib.Path("/dev/shm/daemon")
if name == "launcher":
    path.write_text("old")
memory = mmap.mmap(os.open(path, os.O_RDWR), 0)
pathlib.Path(f"{name}.pid").write_text(f"{os.getpid()}\n")
while not os.path.exists("stop" if name == "daemon" else "go"):
    time.sleep(0.1)
if name == "daemon":
    print(memory[:].decode())
elif os.fork() == 0:
    os.execv(sys.executable, [sys.executable, sys.argv[0], "daemon"])
else:
    time.sleep(1)
    os._exit(0)
"#;

/// Like `idle`, and writes to `/dev/shm/NAME` through a mapping before it exits.
const PRODUCER: &str = r#"
import mmap, os, pathlib, sys, time
path = pathlib.Path("/dev/shm", sys.argv[1])
path.write_text("old")
memory = mmap.mmap(os.open(path, os.O_RDWR), 0)
pathlib.Path(f"{sys.argv[1]}.pid").write_text(f"{os.getpid()}\n")
while not os.path.exists("stop"):
    time.sleep(0.1)
memory[:] = b"new"
"#;

fn fail_fast_ends_the_whole_run_and_no_other() {
    turn_off_recovery();
    let lab = cluster(3, NO_BALANCING);
    restart_agents(&lab, 1..=1, &["--fail-fast"], &[]);
    let others = Shell::new(&lab, "others");
    let bystander = others.start("homing run -- sh -c 'idle killed; idle returned; echo untouched'");
    // Neither the user's own kill nor a return home is a loss.
    others.migrate(others.pid("killed"), "n3");
    others.run(&format!("sh -c 'kill -9 {}'", others.pid("killed")));
    ["n3", "home"].into_iter().for_each(|node| others.migrate(others.pid("returned"), node));
    let opted_out = others.start("homing run --no-fail-fast -- sh -c 'idle lost; echo $?'");
    others.migrate(others.pid("lost"), "n2");
    let confined = start_confined_with_mark_of(&others, &bystander);

    for (name, reason) in [("guest-warden", "lost with n2"), ("home-warden", "its home warden was killed")] {
        let shell = Shell::new(&lab, name);
        let script =
            "idle lost & idle away & (setsid idle daemon &); homing run -- idle nested; echo went on";
        let running = shell.start(&format!("homing run -- sh -c '{script}'"));
        let pids = ["lost", "away", "daemon", "nested"].map(|name| shell.pid(name));
        shell.migrate(pids[0], "n2");
        shell.migrate(pids[1], "n3");
        if name == "guest-warden" {
            lab.node(2).guest_wardens().into_iter().for_each(kill);
        } else {
            kill_home_agent(&lab);
            kill(home_warden_of(&lab, pids[0]));
            lab.node(1).start_agent().unwrap();
        }
        let finished = running.finish(WAIT_TIMEOUT).unwrap();
        let errors = String::from_utf8_lossy(&finished.stderr);
        assert_eq!((finished.code, finished.text().as_str()), (75, ""), "{errors}");
        assert!(errors.matches("homing: ").count() == 1 && errors.contains(reason), "{errors}");
        wait_until(&lab, "the whole run to exit", || pids.iter().all(|pid| !is_alive(&lab, *pid)));
        wait_until(&lab, "the other guest to be empty", || lab.node(3).guest_wardens().is_empty());
    }
    assert_eq!(confined.finish(WAIT_TIMEOUT).unwrap().code, 75);
    assert_eq!([opted_out, bystander].map(|running| others.finish(running)), ["75", "untouched"]);
}

/// Starts a confined program that takes the mark of another run while it is at `n2`.
fn start_confined_with_mark_of(shell: &Shell<'_>, other: &RunningProgram) -> RunningProgram {
    let (call, resource, mark) =
        (libc::SYS_setrlimit, libc::RLIMIT_LOCKS, RunMark::read(other.outer_pid()).unwrap());
    let script = format!(
        r#"$| = 1; print "ready "; <STDIN>; print syscall {call}, {resource}, $limit = pack "Qq", {mark}, -1; sleep"#
    );
    let mut running = shell.start(&format!("homing run --confine compute -- perl -e '{script}'"));
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready ").unwrap();
    shell.migrate(running.pid(), "n2");
    drop(running.stdin());
    running.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready 0").unwrap();
    running
}

fn the_wait_for_a_silent_guest_is_shown_and_can_be_interrupted() {
    turn_off_recovery();
    let lab = cluster(2, NO_BALANCING);
    let shell = Shell::new(&lab, "silent");
    shell.write("handler.py", HANDLER);
    let [mut interrupted, mut patient] = ["interrupted", "patient"].map(|name| {
        let mut terminal = lab.node(1).terminal(User::Worker).unwrap();
        terminal.run(&format!("cd {}/silent", User::Worker.home())).unwrap();
        terminal.type_line(&format!("{DIRECTORY}/homing run -- /usr/bin/python3 handler.py {name}"));
        terminal
    });
    let (piped, id) = (shell.start("homing run -- idle piped"), shell.submit("-- idle job"));
    for name in ["interrupted", "patient", "piped", "job"] {
        shell.migrate(shell.pid(name), "n2");
    }
    // A SIGINT that has been handled does not end a later wait.
    patient.press("\x03");
    patient.wait_text("handled").unwrap();
    let wardens = lab.node(2).guest_wardens();
    wardens.iter().copied().for_each(suspend);

    let shows_wait = |text: &str| text.contains("n2 silent for ") && text.contains(" s, giving up in ");
    wait_until(&lab, "the wait in ps", || shows_wait(&homing_output(&lab, &["ps"])));
    wait_until(&lab, "the wait in jobs", || shows_wait(&note(&lab, &id)));
    let mut dashboard = lab.node(2).terminal(User::Root).unwrap();
    dashboard.resize(24, 100).unwrap();
    dashboard.type_line(&format!("TERM=xterm {} top", lab.node(2).homing_path().unwrap().display()));
    dashboard.wait_text("giving").unwrap();
    dashboard.hang_up().unwrap();
    let why = shell.run(&format!("homing why {}", shell.pid("piped")));
    assert!(why.contains("cannot move there (home)") && !why.contains("can move"), "{why}");
    for terminal in [&mut interrupted, &mut patient] {
        assert!(shows_wait(&terminal.wait_text("Ctrl-C ends the program").unwrap()));
    }
    interrupted.press("\x03");
    let shown = interrupted.wait_prompt().unwrap();
    assert!(shown.contains("it got SIGINT while n2 had been silent"), "{shown}");
    assert!(interrupted.run("echo status $?").unwrap().contains("status 130"));

    wardens.into_iter().for_each(resume);
    patient.wait_text("n2 answers again").unwrap();
    wait_until(&lab, "the end of the wait", || !shows_wait(&homing_output(&lab, &["ps"])));
    shell.stop();
    patient.wait_text("finished").unwrap();
    let finished = piped.finish(WAIT_TIMEOUT).unwrap();
    assert_eq!((finished.code, finished.stderr, shell.wait(&id)), (0, Vec::new(), 0));
}

/// Like `idle`, with a handler for SIGINT.
const HANDLER: &str = r#"
import os, pathlib, signal, sys, time
signal.signal(signal.SIGINT, lambda *_: print("handled"))
pathlib.Path(f"{sys.argv[1]}.pid").write_text(f"{os.getpid()}\n")
while not os.path.exists("stop"):
    time.sleep(0.2)
print("finished")
"#;
