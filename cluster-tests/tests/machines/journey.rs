//! Migrates programs between two kinds of machine.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use cluster_tests::check::Difference;
use cluster_tests::lab::{self, Ground, Lab, LabNode, Program, Running, User};
use cluster_tests::programs::LinesProgram;
use cluster_tests::support::{migrate, times, wait_for};
use tempfile::TempDir;

/// Migrates each program from `home` to `guest`, then to a node with the host's kernel, and back home.
pub(crate) fn between(home: Ground, guest: Ground, programs: &[LinesProgram]) {
    let lab = Lab::mixed(&[home, guest, Ground::Namespaces]).unwrap();
    lab.start_cluster().unwrap();
    travel(&lab, programs);
}

/// Migrates programs in a cluster in which first the home, then the guest runs another version of homing.
pub(crate) fn with_another_version(program: &Path) {
    let shared = lab::programs().unwrap().join("lab-another-version");
    fs::copy(program, &shared).unwrap();
    for number in [1, 2] {
        let lab = Lab::new(Ground::Namespaces, 3).unwrap();
        lab.node(number).play_version(shared.clone());
        lab.start_cluster().unwrap();
        travel(&lab, &[LinesProgram::Clock, LinesProgram::Threads, LinesProgram::Pipes]);
        // One version executes these system calls at home, the other at the guest.
        let script = "import os, resource; print(flush=True); input(); \
                      os.sched_getaffinity(0), os.sched_getscheduler(0), os.times(), resource.getrusage(-1)";
        let mut asking = lab.node(1).exec(&Program::new("python3").args(&["-c", script])).unwrap();
        asking.wait_for_output(PATIENCE, |output| !output.is_empty()).unwrap();
        migrate(&lab, asking.pid(), "n2");
        asking.feed(b"\n".to_vec(), Duration::ZERO);
        assert_eq!(asking.finish(PATIENCE).unwrap().code, 0);
    }
}

fn travel(lab: &Lab, programs: &[LinesProgram]) {
    let directory = TempDir::new().unwrap();
    for &program in programs {
        let began = Instant::now();
        let traveller = Traveller::start(lab, program, directory.path());
        for _ in 0..times(1, 20) {
            for to in ["n2", "n3", "home"] {
                traveller.moves(to);
            }
        }
        let lines = traveller.ends_well();
        println!("{}: {lines} lines, {:.1?}", program.file(), began.elapsed());
    }
}

struct Traveller<'a> {
    lab: &'a Lab,
    program: LinesProgram,
    file: std::path::PathBuf,
    running: Running,
}

impl Traveller<'_> {
    fn start<'a>(lab: &'a Lab, program: LinesProgram, directory: &std::path::Path) -> Traveller<'a> {
        let (home, file) = (lab.node(1), program.build(directory).unwrap());
        let at_home = format!("/tmp/{}", program.file());
        home.install(&file, &at_home).unwrap();
        home.run(&["rm", "-f", ENOUGH]).unwrap();
        // The machines have different CPUs.
        let run = Program::new(home.program().unwrap()).args(&["run", "--cpu-baseline", "x86-64-v2", "--"]);
        let run = program.interpreter().into_iter().fold(run, |run, interpreter| run.args(&[interpreter]));
        let run = run.args(&[&at_home, LINES_MAX, ENOUGH]).user(User::Worker);
        let traveller = Traveller { lab, program, file, running: home.exec(&run).unwrap() };
        traveller.writes_more("before the first migration");
        traveller
    }

    #[track_caller]
    fn moves(&self, to: &str) {
        let pid = self.running.pid();
        let moved = self.lab.node(1).homing(&["move", &pid.to_string(), to]).unwrap();
        let said = String::from_utf8_lossy(&moved.errors).into_owned();
        if moved.code != 0 {
            self.fail(&format!("failed to migrate to {to}: exit code {}, {said}", moved.code));
        }
        // The old body exits only after its warden has learned of the move.
        wait_for(&format!("{} to have a body only at {to}", self.program.file()), || {
            self.lab.nodes()[1..].iter().all(|node| has_body(node, pid) == (node.name() == to))
        });
        println!("{} is at {to}: {}", self.program.file(), moved.text());
        self.writes_more(to);
    }

    /// Waits until the program has written more lines.
    fn writes_more(&self, place: &str) {
        let lines = |output: &[u8]| output.iter().filter(|&&byte| byte == b'\n').count();
        let enough = lines(&self.running.output_so_far()) + LINES_PER_STAY;
        if self.running.wait_for_output(PATIENCE, |output| lines(output) >= enough).is_err() {
            let written = lines(&self.running.output_so_far());
            self.fail(&format!("stalled ({place}): wrote {written} lines, expected {enough}"));
        }
    }

    /// Stops the program, asserts that its output matches a native run, and returns the number of lines.
    fn ends_well(self) -> usize {
        self.lab.node(1).write_file(ENOUGH, b"").unwrap();
        let finished = self.running.finish(PATIENCE).unwrap();
        let errors = String::from_utf8_lossy(&finished.errors);
        assert_eq!(finished.code, 0, "{}: {errors}", self.program.file());
        // Do not count the final `end` line.
        let lines = finished.output.iter().filter(|&&byte| byte == b'\n').count().saturating_sub(1);
        let native = self.program.native(&self.file, lines).unwrap();
        if let Some(difference) = Difference::between(&native, &finished.output) {
            panic!("the output of {} differs from the native run: {difference}", self.program.file());
        }
        lines
    }

    fn fail(&self, what: &str) -> ! {
        self.lab.nodes().iter().for_each(|node| println!("{}", node.logs()));
        let output = self.running.output_so_far();
        let last = String::from_utf8_lossy(&output[output.len().saturating_sub(200)..]).into_owned();
        panic!("{} {what}; its last output: {last}", self.program.file());
    }
}

/// Returns whether a process in a nested PID namespace of the node has this PID there.
fn has_body(node: &LabNode, pid: u32) -> bool {
    let number = format!("^NSpid:.*[[:space:]][0-9]+[[:space:]]{pid}$");
    let looks = format!("grep -qsE '{number}' /proc/[0-9]*/status");
    node.run(&["sh", "-c", &looks]).is_ok()
}

/// File whose creation stops the program.
const ENOUGH: &str = "/tmp/enough";

/// Number of lines after which the program exits even without the stop file.
const LINES_MAX: &str = "10000000";

const LINES_PER_STAY: usize = 2;

/// Generous timeout: emulated machines are slow and share the host's CPUs.
const PATIENCE: Duration = Duration::from_secs(120);
