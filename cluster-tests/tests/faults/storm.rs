//! Many programs migrate constantly while agents are killed and restarted. No program is lost or differs from a native
//! run.

use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, User, kill};
use cluster_tests::migrator::has_moved;
use cluster_tests::support::{
    Rng, WAIT_TIMEOUT, cluster, location_and_state, no_process_is_away, repetitions, try_to_migrate, wait_for,
};

/// A slow machine gets more time to reach the minimum number of moves
/// and kills.
pub(crate) fn programs_survive_a_storm_of_moves_and_agent_kills(backend: Backend) {
    let lab = cluster(backend, 3);
    let mut programs: Vec<RunningProgram> = (0..PROGRAMS).map(|number| start(&lab, number)).collect();
    let mut rng = Rng::new();
    let duration = Duration::from_secs(repetitions(60, 600) as u64);
    let storm = Storm {
        lab: &lab,
        programs: &programs,
        started: Instant::now(),
        duration,
        counts: Counts::default(),
    };
    thread::scope(|scope| {
        for _ in 0..MOVERS {
            let (storm, rng) = (&storm, rng.split());
            scope.spawn(move || storm.migrate_randomly(rng));
        }
        storm.kill_agents(rng);
    });
    let Counts { moved, refused, killed } = storm.counts;
    let [moved, refused, killed] = [moved, refused, killed].map(AtomicU64::into_inner);
    println!("{moved} migrations succeeded, {refused} failed, {killed} agents killed");
    assert!(
        moved >= MOVES_MIN && killed >= KILLS_MIN,
        "too few migrations or kills in {:?}",
        storm.started.elapsed()
    );
    lab.wait_for_members().unwrap();
    for (number, program) in programs.iter_mut().enumerate() {
        assert!(!program.has_exited().unwrap(), "program {number} exited unexpectedly");
    }
    // Afterwards every program must still be able to come home.
    for program in &programs {
        let is_home = || {
            location_and_state(&lab, program.pid()).is_none_or(|(at, state)| at == "n1" && state == "home")
        };
        wait_for("the program to come home", || {
            is_home() || try_to_migrate(&lab, program.pid(), "home").is_ok()
        });
    }
    lab.node(1).write_file(STOP_FILE, b"").unwrap();
    let lines: usize =
        programs.into_iter().enumerate().map(|(number, program)| finish_and_verify(number, program)).sum();
    println!("{lines} output lines match a native run");
    wait_for("all wardens and bodies to exit", || {
        no_process_is_away(&lab) && lab.nodes().iter().all(|node| node.home_wardens().is_empty())
    });
}

struct Storm<'a> {
    lab: &'a Lab,
    programs: &'a [RunningProgram],
    started: Instant,
    duration: Duration,
    counts: Counts,
}

#[derive(Default)]
struct Counts {
    moved: AtomicU64,
    refused: AtomicU64,
    killed: AtomicU64,
}

impl Storm<'_> {
    fn is_over(&self) -> bool {
        let Counts { moved, killed, .. } = &self.counts;
        let has_enough_events =
            moved.load(Ordering::Relaxed) >= MOVES_MIN && killed.load(Ordering::Relaxed) >= KILLS_MIN;
        let duration = if has_enough_events { self.duration } else { self.duration + OVERTIME_MAX };
        self.started.elapsed() > duration
    }

    fn migrate_randomly(&self, mut rng: Rng) {
        while !self.is_over() {
            let program = &self.programs[rng.below(self.programs.len())];
            let to = ["n2", "n3", "home"][rng.below(3)];
            let moved = self.lab.node(1).homing(&["move", &program.pid().to_string(), to]).unwrap();
            if has_moved(&moved) {
                self.counts.moved.fetch_add(1, Ordering::Relaxed);
            } else {
                // The program is already there or still migrating, or an agent is down.
                self.counts.refused.fetch_add(1, Ordering::Relaxed);
                thread::sleep(PAUSE);
            }
        }
    }

    fn kill_agents(&self, mut rng: Rng) {
        while !self.is_over() {
            thread::sleep(Duration::from_millis(500 + u64::try_from(rng.below(2500)).unwrap()));
            let node = self.lab.node(1 + rng.below(3));
            kill(node.agent_pid().unwrap());
            self.counts.killed.fetch_add(1, Ordering::Relaxed);
            wait_for("the agent to exit", || node.agent_pid().is_none());
            thread::sleep(Duration::from_millis(u64::try_from(rng.below(500)).unwrap()));
            node.start_agent().unwrap();
        }
    }
}

/// Starts a program in one of three languages that computes a checksum, prints it and sleeps until the stop file
/// appears.
fn start(lab: &Lab, number: usize) -> RunningProgram {
    let (interpreter, flag, text) = SCRIPTS[number % SCRIPTS.len()];
    let program = Program::new(interpreter).args(&[flag, text, STOP_FILE]).user(User::Worker);
    let program = lab.node(1).exec(&program).unwrap();
    program.wait_for_output(WAIT_TIMEOUT, |output| !output.is_empty()).unwrap();
    program
}

/// Waits for a program to exit, checks its output, and returns the number of lines.
fn finish_and_verify(number: usize, program: RunningProgram) -> usize {
    let finished = program.finish(WAIT_TIMEOUT).unwrap();
    let (text, errors) = (finished.text(), String::from_utf8_lossy(&finished.stderr).into_owned());
    assert_eq!(finished.code, 0, "program {number}: {errors}");
    let lines: Vec<&str> = text.lines().collect();
    let (last, lines) = lines.split_last().unwrap();
    assert_eq!(*last, format!("end {}", lines.len()), "program {number}: {errors}");
    let mut sum = 1_u64;
    for (line, count) in lines.iter().zip(1..) {
        sum = (sum * FACTOR + count) % MODULUS;
        assert_eq!(*line, format!("{count} {sum}"), "program {number}");
    }
    lines.len()
}

/// Interpreter, flag and script of each program. All compute the same sequence.
const SCRIPTS: [(&str, &str, &str); 3] =
    [("python3", "-c", PYTHON), ("perl", "-e", PERL), ("bash", "-c", BASH)];

const PYTHON: &str = r#"
import os, sys, threading, time
count, total = 0, 1
lines = []
def reckon():
    global count, total
    count += 1
    total = (total * 31 + count) % 1000003
    lines.append(f"{count} {total}")
while not os.path.exists(sys.argv[1]):
    thread = threading.Thread(target=reckon)
    thread.start()
    thread.join()
    print(lines.pop(), flush=True)
    time.sleep(0.2)
print("end", count)
"#;

const PERL: &str = r#"
$| = 1;
my ($stop, $count, $sum) = ($ARGV[0], 0, 1);
until (-e $stop) {
    $count++;
    $sum = ($sum * 31 + $count) % 1000003;
    print "$count $sum\n";
    select(undef, undef, undef, 0.2);
}
print "end $count\n";
"#;

/// The Bash version, which forks for each line and executes `sleep` for each pause.
const BASH: &str = r#"
count=0 sum=1
until [ -e "$0" ]; do
    count=$((count + 1))
    sum=$(echo $(( (sum * 31 + count) % 1000003 )))
    echo "$count $sum"
    sleep 2
done
echo "end $count"
"#;

const FACTOR: u64 = 31;
const MODULUS: u64 = 1_000_003;
const PROGRAMS: usize = 64;
const MOVERS: usize = 3;

/// Pause after a refused migration.
const PAUSE: Duration = Duration::from_millis(50);

const OVERTIME_MAX: Duration = Duration::from_secs(110);

/// Minimum numbers of migrations and agent kills for a meaningful run.
const MOVES_MIN: u64 = 50;
const KILLS_MIN: u64 = 5;

/// File at home whose creation stops all programs.
const STOP_FILE: &str = "/tmp/stop";
