//! Bodies that try to exhaust their guest's resources hit their family's limits and do not affect other families.

use std::io::Write;
use std::process::ChildStdin;
use std::time::Instant;

use cluster_tests::lab::{Ground, Group, Lab, Limit, Program, Running, User, tighten};
use cluster_tests::support::{PATIENCE, migrate, restart, times, wait_for};

use super::case::{Ledger, cluster};

/// When the OOM killer kills a body, its program exits as it would after an OOM kill at home, and no other program is
/// affected.
pub(crate) fn memory(ground: Ground) {
    let lab = cluster(ground, 3);
    restart(&lab, 2..=2, &["--guest-memory", GUEST_MEMORY], &[]);
    // Containers cannot create cgroups, so a cgroup of this machine stands in for their memory limit.
    let machine = Group::new(Limit::Memory(BODY_MEMORY_MAX)).unwrap();
    for _ in 0..times(2, 20) {
        let other = Ledger::start(&lab);
        migrate(&lab, other.pid(), "n2");
        let mut eater = Greedy::at_guest(&lab, MEMORY_EATER);
        if ground == Ground::Containers {
            machine.take(eater.body).unwrap();
        }
        eater.say("go");
        let asked = Instant::now();
        let pid = eater.running.pid();
        let finished = eater.running.finish(PATIENCE).unwrap();
        println!("the program exited with {} after {:.1?}", finished.code, asked.elapsed());
        assert_eq!(finished.code, KILLED, "{}", lab.node(1).logs());
        if ground == Ground::Namespaces {
            let reason = format!("{pid}: out of memory on n2");
            wait_for("the OOM kill in the event log", || lab.node(1).homing(&["events"]).unwrap().text().contains(&reason));
        }
        other.wait_for_more();
        other.ends_well();
    }
}

/// A fork bomb stops at its family's task limit. It gets `EAGAIN` as it would at home, failed forks leave no processes
/// behind, and it can still be migrated.
pub(crate) fn processes(ground: Ground) {
    let lab = cluster(ground, 3);
    for _ in 0..times(1, 10) {
        let other = Ledger::start(&lab);
        migrate(&lab, other.pid(), "n2");
        let mut bomb = Greedy::at_guest(&lab, FORK_BOMB);
        // Lower the limit: creating thousands of processes takes minutes and tests nothing more.
        tighten(bomb.body, Limit::Pids(TASKS)).unwrap();
        bomb.say("go");
        let is_over = |output: &[u8]| output.ends_with(b"child\n") || output.ends_with(b"left\n");
        bomb.running.wait_for_output(PATIENCE, is_over).unwrap();
        let said = String::from_utf8(bomb.running.output_so_far()).unwrap();
        println!("{}", said.lines().collect::<Vec<_>>().join(", "));
        let made = said.lines().find_map(|line| line.strip_suffix(" made, then EAGAIN")?.parse::<u32>().ok());
        assert!(said.ends_with("no other child\n"), "{said}");
        assert!(made.is_some_and(|made| (TASKS / 2..TASKS).contains(&made)), "{said}");
        other.wait_for_more();
        migrate(&lab, bomb.running.pid(), "n3");
        bomb.say("end");
        assert_eq!(bomb.running.finish(PATIENCE).unwrap().code, 0);
        other.ends_well();
    }
}

/// A Python program at `n2` that waits for a line on standard input before it starts consuming resources.
struct Greedy {
    running: Running,
    stdin: ChildStdin,
    body: u32,
}

impl Greedy {
    fn at_guest(lab: &Lab, script: &str) -> Greedy {
        let before = lab.node(2).bodies().unwrap();
        let program = Program::new("python3").args(&["-c", script]).user(User::Worker);
        let mut running = lab.node(1).exec(&program).unwrap();
        let stdin = running.stdin().unwrap();
        running.wait_for_output(PATIENCE, |output| output == b"ready\n").unwrap();
        migrate(lab, running.pid(), "n2");
        let bodies = lab.node(2).bodies().unwrap();
        let body = bodies.into_iter().find(|body| !before.contains(body)).unwrap();
        Greedy { running, stdin, body }
    }

    fn say(&mut self, word: &str) {
        writeln!(self.stdin, "{word}").unwrap();
    }
}

/// A script that allocates memory until it is killed.
const MEMORY_EATER: &str = r#"
import sys
print("ready", flush=True)
sys.stdin.readline()
eaten = []
while True:
    eaten.append(b"x" * (1 << 20))
"#;

/// A script that forks until that fails, kills its children, and checks that no other child exists.
const FORK_BOMB: &str = r#"
import errno, os, signal, sys
print("ready", flush=True)
sys.stdin.readline()
made = []
try:
    while True:
        child = os.fork()
        if child == 0:
            signal.pause()
        made.append(child)
except OSError as error:
    print(len(made), "made, then", errno.errorcode[error.errno], flush=True)
for child in made:
    os.kill(child, signal.SIGKILL)
for child in made:
    os.waitpid(child, 0)
try:
    print(os.wait(), "was left", flush=True)
except ChildProcessError:
    print("no other child", flush=True)
sys.stdin.readline()
"#;

/// Exit status that a shell reports for SIGKILL: 128 + 9.
const KILLED: i32 = 137;

/// Value of `--guest-memory`: the limit for all bodies at the guest.
const GUEST_MEMORY: &str = "192M";

/// Memory that a body may allocate after it has been moved into the cgroup.
const BODY_MEMORY_MAX: u64 = 48 << 20;

/// Limit on the processes and threads of a family, including its init.
const TASKS: u32 = 40;
