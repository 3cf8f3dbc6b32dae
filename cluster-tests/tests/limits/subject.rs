//! Runs the test program `limits.c` as an ordinary user at `n1`.

use std::io::Write;
use std::process::ChildStdin;

use cluster_tests::lab::{Lab, LabNode, Program, RunningProgram, User, is_suspended};
use cluster_tests::programs::HostileProgram;
use cluster_tests::support::{WAIT_TIMEOUT, migrate, wait_for};

pub(crate) struct LimitsProgram {
    pub(crate) running: RunningProgram,
    input: ChildStdin,
    lines: usize,
}

impl LimitsProgram {
    pub(crate) fn start(lab: &Lab, arguments: &str) -> LimitsProgram {
        LimitsProgram::start_after(lab, ":", arguments)
    }

    /// Runs a shell command, starts the program in the same shell, and waits until it is ready.
    pub(crate) fn start_after(lab: &Lab, command: &str, arguments: &str) -> LimitsProgram {
        let home = lab.node(1);
        if home.run(&["test", "-e", PATH]).is_err() {
            let directory = tempfile::tempdir().unwrap();
            home.install(&HostileProgram::Limits.build(directory.path()).unwrap(), PATH).unwrap();
        }
        let script = format!("{command} && exec {PATH} {arguments}");
        let mut running = home.exec(&Program::new("bash").args(&["-c", &script]).user(User::Worker)).unwrap();
        let mut subject = LimitsProgram { input: running.stdin().unwrap(), running, lines: 0 };
        assert_eq!(subject.next_line(), "ready");
        subject
    }

    pub(crate) fn pid(&self) -> u32 {
        self.running.pid()
    }

    pub(crate) fn send_command(&mut self, command: &str) -> String {
        writeln!(self.input, "{command}").unwrap();
        self.next_line()
    }

    /// Migrates the program and has it run its self-check there.
    pub(crate) fn migrate_and_check(&mut self, lab: &Lab, to: &str) {
        migrate(lab, self.pid(), to);
        assert_eq!(self.send_command("check"), "ok", "self-check failed at {to}");
    }

    fn next_line(&mut self) -> String {
        let index = self.lines;
        self.lines += 1;
        let has_line = |output: &[u8]| output.split(|byte| *byte == b'\n').count() > index + 1;
        self.running.wait_for_output(WAIT_TIMEOUT, has_line).unwrap();
        String::from_utf8_lossy(&self.running.output_so_far()).lines().nth(index).unwrap().to_owned()
    }
}

/// Asserts that `move` and its dry run are refused, and that they and `why` all give this reason.
pub(crate) fn assert_refused(lab: &Lab, pid: u32, reason: &str) {
    let (home, pid) = (lab.node(1), pid.to_string());
    for command in [&["move", "--dry-run", &pid, "n2"][..], &["move", &pid, "n2"]] {
        let refused = home.homing(command).unwrap();
        let errors = String::from_utf8_lossy(&refused.stderr);
        assert!(
            refused.code == REFUSED && errors.contains(reason),
            "{command:?}: {}, {errors}",
            refused.code
        );
    }
    let why = home.homing(&["why", &pid]).unwrap().text();
    assert!(why.contains(reason), "{why}");
}

/// Waits until `HOMING_FAIL` has suspended a home warden.
pub(crate) fn suspended_warden(home: &LabNode) -> u32 {
    let find = || home.home_wardens().into_iter().find(|warden| is_suspended(*warden));
    wait_for("the home warden to pause before freezing the family", || find().is_some());
    find().unwrap()
}

const PATH: &str = "/tmp/limits";

/// Exit code of `homing move` when the migration is refused.
const REFUSED: i32 = 6;
