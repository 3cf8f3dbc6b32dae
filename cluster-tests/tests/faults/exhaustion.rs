//! Bodies that try to exhaust their guest's resources hit their family's limits and do not affect other families.

use std::io::Write;
use std::process::ChildStdin;
use std::time::Instant;

use cluster_tests::lab::{
    Backend, Group, Lab, Limit, Program, RunningProgram, User, tighten, turn_off_recovery,
};
use cluster_tests::support::{WAIT_TIMEOUT, migrate, repetitions, restart_agents, wait_for};

use super::fixture::{Ledger, cluster};

/// When the OOM killer kills a body, its program is lost, and no other program is affected.
pub(crate) fn an_oom_kill_at_the_guest_hits_only_the_offender(backend: Backend) {
    turn_off_recovery();
    let lab = cluster(backend, 3);
    restart_agents(&lab, 2..=2, &["--guest-memory", GUEST_MEMORY], &[]);
    // Containers cannot create cgroups, so a cgroup of this machine stands in for their memory limit.
    let memory_cgroup = Group::new(Limit::Memory(BODY_MEMORY_MAX)).unwrap();
    for _ in 0..repetitions(2, 20) {
        let other = Ledger::start(&lab);
        migrate(&lab, other.pid(), "n2");
        let mut eater = ResourceHog::start_at_guest(&lab, MEMORY_EATER);
        if backend == Backend::Containers {
            memory_cgroup.add_process(eater.body).unwrap();
        } else {
            // The warden does not know this limit, so it cannot send the family away in time.
            tighten(eater.body, Limit::Memory(BODY_MEMORY_MAX)).unwrap();
        }
        eater.send_line("go");
        let started = Instant::now();
        let pid = eater.running.pid();
        let finished = eater.running.finish(WAIT_TIMEOUT).unwrap();
        println!("the program exited with {} after {:.1?}", finished.code, started.elapsed());
        assert_eq!(finished.code, LOST, "{}", lab.node(1).logs());
        if backend == Backend::Namespaces {
            let is_report =
                |line: &str| line.contains(&format!(" {pid} ")) && line.contains(": out of memory on n2");
            wait_for("the OOM kill in the event log", || {
                lab.node(1).homing(&["events"]).unwrap().text().lines().any(is_report)
            });
        }
        other.wait_for_progress();
        other.finish_and_verify();
    }
}

/// A pinned program comes home unharmed when it outgrows `--guest-memory`.
pub(crate) fn a_guest_that_runs_out_of_memory_sends_programs_home(backend: Backend) {
    let lab = cluster(backend, 2);
    restart_agents(&lab, 2..=2, &["--guest-memory", GUEST_MEMORY], &[]);
    ResourceHog::start_at_guest(&lab, MEMORY_EATER).run_to_success();
    wait_for_returns(&lab, 1);
}

/// Waits until this many programs have come home for memory. Others may still be away.
pub(crate) fn wait_for_returns(lab: &Lab, count: usize) {
    wait_for("the program to come home for memory", || {
        let events = lab.node(1).homing(&["events"]).unwrap().text();
        events.matches("came home by itself, for more memory than").count() == count
    });
}

/// The agent's cgroup stands in for the machine, which needs cgroup v1.
pub(crate) fn an_idle_program_comes_home_when_others_fill_its_guest(backend: Backend) {
    let lab = cluster(backend, 2);
    restart_agents(&lab, 2..=2, &["--guest-memory", GUEST_MEMORY], &[]);
    let node_memory = Group::new(Limit::Memory(256 << 20)).unwrap();
    node_memory.add_process(lab.node(2).agent_pid().unwrap()).unwrap();
    let idle = ResourceHog::start_at_guest(&lab, MEMORY_EATER);
    let script = "held = b'x' * int(input()); input()";
    let mut local = lab.node(2).exec(&Program::new("python3").args(&["-c", script])).unwrap();
    node_memory.add_process(local.outer_pid()).unwrap();
    let mut input = local.stdin().unwrap();
    writeln!(input, "{}", 206 << 20).unwrap();
    wait_for_returns(&lab, 1);
    writeln!(input).unwrap();
    assert_eq!(local.finish(WAIT_TIMEOUT).unwrap().code, 0);
    idle.run_to_success();
}

/// A fork bomb stops at its family's task limit. It gets `EAGAIN` as it would at home, failed forks leave no processes
/// behind, and it can still be migrated.
pub(crate) fn a_fork_bomb_is_contained_at_the_guest(backend: Backend) {
    let lab = cluster(backend, 3);
    for _ in 0..repetitions(1, 10) {
        let other = Ledger::start(&lab);
        migrate(&lab, other.pid(), "n2");
        let mut bomb = ResourceHog::start_at_guest(&lab, FORK_BOMB);
        // Lower the limit: creating thousands of processes takes minutes and tests nothing more.
        tighten(bomb.body, Limit::Pids(TASKS_MAX)).unwrap();
        bomb.send_line("go");
        assert_forks_stop_at_the_limit(&bomb.running);
        other.wait_for_progress();
        migrate(&lab, bomb.running.pid(), "n3");
        bomb.send_line("end");
        assert_eq!(bomb.running.finish(WAIT_TIMEOUT).unwrap().code, 0);
        other.finish_and_verify();
    }
}

pub(crate) fn assert_forks_stop_at_the_limit(bomb: &RunningProgram) {
    let is_finished = |output: &[u8]| output.ends_with(b"child\n") || output.ends_with(b"left\n");
    bomb.wait_for_output(WAIT_TIMEOUT, is_finished).unwrap();
    let stdout = String::from_utf8(bomb.output_so_far()).unwrap();
    println!("{}", stdout.lines().collect::<Vec<_>>().join(", "));
    let fork_count =
        stdout.lines().find_map(|line| line.strip_suffix(" made, then EAGAIN")?.parse::<u32>().ok());
    assert!(stdout.ends_with("no other child\n"), "{stdout}");
    assert!(
        fork_count.is_some_and(|fork_count| (TASKS_MAX / 2..TASKS_MAX).contains(&fork_count)),
        "{stdout}"
    );
}

/// A Python program at `n2` that waits for a line on standard input before it starts consuming resources.
struct ResourceHog {
    running: RunningProgram,
    stdin: ChildStdin,
    body: u32,
}

impl ResourceHog {
    fn start_at_guest(lab: &Lab, script: &str) -> ResourceHog {
        let before = lab.node(2).bodies().unwrap();
        let program = Program::new("python3").args(&["-c", script]).user(User::Worker);
        let mut running = lab.node(1).exec(&program).unwrap();
        let stdin = running.stdin().unwrap();
        running.wait_for_output(WAIT_TIMEOUT, |output| output == b"ready\n").unwrap();
        migrate(lab, running.pid(), "n2");
        let bodies = lab.node(2).bodies().unwrap();
        let body = bodies.into_iter().find(|body| !before.contains(body)).unwrap();
        ResourceHog { running, stdin, body }
    }

    fn run_to_success(mut self) {
        self.send_line("go");
        let finished = self.running.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.stderr));
    }

    fn send_line(&mut self, line: &str) {
        writeln!(self.stdin, "{line}").unwrap();
    }
}

/// A script that allocates more memory than its guest allows. Its system calls keep it from outrunning a warden that
/// waits for a CPU.
const MEMORY_EATER: &str = r#"
import sys
print("ready", flush=True)
sys.stdin.readline()
eaten = []
for _ in range(320):
    eaten.append(b"x" * (1 << 20))
    sys.stdout.write(".")
    sys.stdout.flush()
assert all(block == b"x" * (1 << 20) for block in eaten)
"#;

/// A script that forks until that fails, kills its children, and checks that no other child exists.
pub(crate) const FORK_BOMB: &str = r#"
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

const LOST: i32 = 75;

/// Value of `--guest-memory`: the limit for all bodies at the guest.
const GUEST_MEMORY: &str = "192M";

/// Memory that a body may allocate after it has been moved into the cgroup.
const BODY_MEMORY_MAX: u64 = 48 << 20;

/// Limit on the processes and threads of a family, including its init.
pub(crate) const TASKS_MAX: u32 = 40;
