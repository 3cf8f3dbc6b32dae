//! Migrates programs between two kinds of machine.

use std::path::Path;
use std::time::{Duration, Instant};

use cluster_tests::check::Difference;
use cluster_tests::lab::{Backend, Lab, LabNode, Program, RunningProgram, User};
use cluster_tests::programs::LinesProgram;
use cluster_tests::support::wait_for;
use cluster_tests::upgrade::{Installation, assert_refused_for_version};
use inner_loops::text::count_lines;
use tempfile::TempDir;

use crate::machines::node::{assert_leaves_nothing_behind, check_first_node};

/// Migrates each program from `home` to `guest`, then to a node with the host's kernel, and back home, `rounds` times.
pub(crate) fn migrate_between([home, guest]: [Backend; 2], programs: &[LinesProgram], rounds: usize) {
    let lab = Lab::mixed(&[home, guest, Backend::Namespaces]).unwrap();
    if let Backend::Machines(machine) = home {
        check_first_node(lab.node(1), machine);
    }
    lab.start_cluster().unwrap();
    run_round_trips(&lab, programs, rounds);
    assert_leaves_nothing_behind(lab);
}

/// In a cluster in which first the home, then one guest runs another version of homing, a migration between the versions
/// is refused and does not harm the program.
pub(crate) fn with_another_version(release: &Path) {
    for (other_node, refused, allowed) in [(1, &["n2", "n3"][..], &[][..]), (2, &["n2"], &["n3", "home"])] {
        let (lab, directory) = (Lab::new(Backend::Namespaces, 3).unwrap(), TempDir::new().unwrap());
        let _installation = Installation::new(&lab, other_node, release);
        lab.start_cluster().unwrap();
        for program in [LinesProgram::Clock, LinesProgram::Threads] {
            let migrated = MigratedProgram::start(&lab, program, directory.path());
            let assert_refused = || {
                refused
                    .iter()
                    .for_each(|to| assert_refused_for_version(lab.node(1), migrated.running.pid(), to));
                assert!(lab.node(2).guest_wardens().is_empty());
                migrated.wait_for_progress("after a refusal");
            };
            assert_refused();
            for to in allowed {
                migrated.migrate_to(to);
                assert_refused();
            }
            migrated.finish_and_verify();
        }
    }
}

fn run_round_trips(lab: &Lab, programs: &[LinesProgram], rounds: usize) {
    let directory = TempDir::new().unwrap();
    for &program in programs {
        let started = Instant::now();
        let migrated = MigratedProgram::start(lab, program, directory.path());
        for _ in 0..rounds {
            for to in ["n2", "n3", "home"] {
                migrated.migrate_to(to);
            }
        }
        let lines = migrated.finish_and_verify();
        println!("{}: {lines} lines, {:.1?}", program.file(), started.elapsed());
    }
}

struct MigratedProgram<'a> {
    lab: &'a Lab,
    program: LinesProgram,
    file: std::path::PathBuf,
    running: RunningProgram,
}

impl MigratedProgram<'_> {
    fn start<'a>(lab: &'a Lab, program: LinesProgram, directory: &std::path::Path) -> MigratedProgram<'a> {
        let (home, file) = (lab.node(1), program.build(directory).unwrap());
        let installed_path = format!("/tmp/{}", program.file());
        home.install(&file, &installed_path).unwrap();
        home.run(&["rm", "-f", STOP_FILE]).unwrap();
        // The machines have different CPUs, which are too slow for a warden to share them equally with the program.
        let run = Program::new(home.homing_path().unwrap());
        let run = run.args(&["run", "--cpu-baseline", "x86-64-v2", "--", "nice", "-n", "15"]);
        let run = program.interpreter().into_iter().fold(run, |run, interpreter| run.args(&[interpreter]));
        let run = run.args(&[&installed_path, LINES_MAX, STOP_FILE]).user(User::Worker);
        let migrated = MigratedProgram { lab, program, file, running: home.exec(&run).unwrap() };
        migrated.wait_for_progress("before the first migration");
        migrated
    }

    #[track_caller]
    fn migrate_to(&self, to: &str) {
        let (pid, lines_before) = (self.running.pid(), self.lines_so_far());
        let is_alone = self.program == LinesProgram::Locks && to != "home";
        let verb: &[&str] = if is_alone { &["move", "--alone"] } else { &["move"] };
        let request = || self.lab.node(1).homing(&[verb, &[&pid.to_string(), to]].concat()).unwrap();
        let mut moved = request();
        for _ in 1..MOVE_REQUESTS_MAX {
            let error = String::from_utf8_lossy(&moved.stderr).into_owned();
            if !WARDEN_START_TIMEOUTS.iter().any(|text| error.contains(text)) {
                break;
            }
            println!("requesting the move again: {error}");
            moved = request();
        }
        println!("the move to {to} began after line {lines_before}, ended after {}", self.lines_so_far());
        let stderr = String::from_utf8_lossy(&moved.stderr).into_owned();
        if moved.code != 0 {
            self.fail(&format!("failed to migrate to {to}: exit code {}, {stderr}", moved.code));
        }
        // The old body exits only after its warden has learned of the move.
        wait_for(&format!("{} to have a body only at {to}", self.program.file()), || {
            self.lab.nodes()[1..].iter().all(|node| has_body(node, pid) == (node.name() == to))
        });
        println!("{} is at {to}: {}", self.program.file(), moved.text());
        self.wait_for_progress(to);
        if is_alone {
            let is_away = self.lab.nodes()[1..].iter().any(|node| has_body(node, pid));
            assert!(is_away, "the locks should work away from home");
        }
    }

    fn lines_so_far(&self) -> usize {
        count_lines(&self.running.output_so_far())
    }

    /// Waits until the program has written more lines.
    fn wait_for_progress(&self, location: &str) {
        let before = self.lines_so_far();
        for line in before + 1..=before + LINES_PER_STAY {
            if self.running.wait_for_output(TIMEOUT, |output| count_lines(output) >= line).is_err() {
                self.fail(&format!("stalled ({location}) before line {line}"));
            }
        }
    }

    /// Stops the program, asserts that its output matches a native run, and returns the number of lines.
    fn finish_and_verify(self) -> usize {
        self.lab.node(1).write_file(STOP_FILE, b"").unwrap();
        let finished = self.running.finish(TIMEOUT).unwrap();
        let errors = String::from_utf8_lossy(&finished.stderr);
        if finished.code != 0 {
            print_logs(self.lab);
            panic!("{} exited with code {}; its stderr: {errors}", self.program.file(), finished.code);
        }
        // Do not count the final `end` line.
        let lines = count_lines(&finished.output).saturating_sub(1);
        let native = self.program.native_output(&self.file, lines).unwrap();
        if let Some(difference) = Difference::between(&native, &finished.output) {
            print_logs(self.lab);
            let file = self.program.file();
            panic!("the output of {file} differs from the native run: {difference}; its stderr: {errors}");
        }
        lines
    }

    fn fail(&self, problem: &str) -> ! {
        print_logs(self.lab);
        let output = self.running.output_so_far();
        let last = String::from_utf8_lossy(&output[output.len().saturating_sub(200)..]).into_owned();
        panic!("{} {problem}; its last output: {last}", self.program.file());
    }
}

fn print_logs(lab: &Lab) {
    lab.nodes().iter().for_each(|node| println!("{}", node.logs()));
}

/// Returns whether a process in a nested PID namespace of the node has this PID there.
fn has_body(node: &LabNode, pid: u32) -> bool {
    let pattern = format!("^NSpid:.*[[:space:]][0-9]+[[:space:]]{pid}$");
    let search = format!("grep -qsE '{pattern}' /proc/[0-9]*/status");
    node.run(&["sh", "-c", &search]).is_ok()
}

/// The errors for a warden that has not started in time, which an emulated CPU on a slow host can cause. They precede
/// any change to the program, and a user would repeat the request.
const WARDEN_START_TIMEOUTS: [&str; 3] =
    ["did not reply within 5 s", "did not answer within 5 s", "the warden did not reply in time"];

const MOVE_REQUESTS_MAX: usize = 4;

/// File whose creation stops the program.
const STOP_FILE: &str = "/tmp/enough";

/// Number of lines after which the program exits even without the stop file.
const LINES_MAX: &str = "10000000";

const LINES_PER_STAY: usize = 2;

/// Generous timeout: emulated machines are slow and share the host's CPUs.
const TIMEOUT: Duration = Duration::from_secs(120);
