//! A pool whose workers run at home and at two guests ends with status 75 when one of them is lost.

use std::collections::BTreeSet;
use std::fs;

use cluster_tests::lab::{Lab, RunningProgram, User, kill, turn_off_recovery};
use cluster_tests::support::{WAIT_TIMEOUT, migrate_alone, wait_for};
use serde_json::Value;

use crate::workers::observe::{homing_output, is_alive, job, note, report, wait_until};
use crate::workers::programs::DIRECTORY;
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

/// No agent runs at home when the lease expires. The bystanders map a file that the pool maps too.
pub(crate) fn a_pool_ends_when_a_guest_is_lost() {
    turn_off_recovery();
    let lab = cluster(3, &["--no-balance", "--lease", "5"]);
    let (pool, running) = SpreadPool::run(&lab, "guest", "Pool");
    pool.wait_for_flows();
    let bystanders = [(User::Colleague, "colleague"), (User::Worker, "other-run")].map(|(user, name)| {
        let running = pool.shell.start_as(user, &format!("homing run -- python3 pool.py {name}"));
        pool.shell.pid(name);
        running
    });
    kill_home_agent(&lab);
    lab.power_off(2).unwrap();
    pool.assert_lost(running);
    for bystander in bystanders {
        assert_eq!(pool.shell.finish(bystander), "untouched");
    }
    lab.node(1).start_agent().unwrap();
    pool.wait_for_reason("lost with n2");
    wait_until(&lab, "the other guest to be empty", || lab.node(3).guest_wardens().is_empty());
}

pub(crate) fn a_pool_ends_when_a_warden_is_killed() {
    turn_off_recovery();
    let lab = cluster(3, NO_BALANCING);

    // An executor would report the exit of a worker as its own error, whether it runs at home or is away.
    for (name, is_parent_away) in [("guest-warden", false), ("parent-away", true)] {
        let (pool, running) = SpreadPool::run(&lab, name, "Executor");
        if is_parent_away {
            migrate_alone(&lab, pool.parent, "n3");
        }
        lab.node(2).guest_wardens().into_iter().for_each(kill);
        pool.assert_lost(running);
        pool.wait_for_reason("lost with n2");
        pool.shell.wait_for_empty_guests();
    }

    // Two wardens lose a worker at once, but the terminal gets one line, even if it stops background writers.
    let shell = Shell::new(&lab, "terminal");
    shell.write("pool.py", POOL);
    let mut terminal = lab.node(1).terminal(User::Worker).unwrap();
    terminal.run(&format!("stty tostop; cd {}/terminal", User::Worker.home())).unwrap();
    terminal.type_line(&format!("{DIRECTORY}/homing run -- /usr/bin/python3 pool.py Tasks; echo status $?"));
    let pool = SpreadPool::spread(shell);
    pool.wait_for_pipe_rates();
    migrate_alone(&lab, pool.workers[2], "n2");
    lab.node(2).guest_wardens().into_iter().for_each(kill);
    let shown = terminal.wait_text("status 75\n").unwrap();
    assert!(shown.matches("homing: ").count() == 1 && shown.contains(" python3: lost with n2 "), "{shown}");
    pool.wait_for_exit();
    pool.shell.wait_for_empty_guests();

    // The pool replaces the worker at once, and the script ignores the pool's status.
    let shell = Shell::new(&lab, "home-warden");
    shell.write("pool.py", POOL);
    let id = shell.submit("-- sh -c 'python3 pool.py Pool; exit 0'");
    let pool = SpreadPool::spread(shell);
    kill(home_warden_of(&lab, pool.workers[0]));
    assert_eq!(pool.shell.wait(&id), JOB_LOST, "{}", report(&lab));
    assert_eq!(job(&lab, &id)["state"], "lost");
    assert!(note(&lab, &id).contains("its home warden was killed"), "{}", report(&lab));
    pool.wait_for_exit();
    pool.shell.wait_for_empty_guests();

    let (pool, running) = SpreadPool::run(&lab, "no-agent", "Pool");
    kill_home_agent(&lab);
    kill(home_warden_of(&lab, pool.workers[0]));
    wait_for("the pool to replace its worker", || pool.started_workers().len() > pool.workers.len());
    lab.node(1).start_agent().unwrap();
    pool.assert_lost(running);
    pool.wait_for_reason("its home warden was killed");
    wait_until(&lab, "the other guest to be empty", || lab.node(3).guest_wardens().is_empty());
}

pub(crate) fn a_killed_worker_is_not_a_loss() {
    let lab = cluster(3, NO_BALANCING);
    let (pool, running) = SpreadPool::run(&lab, "killed", "Executor");
    pool.shell.run(&format!("sh -c 'kill -9 {}'", pool.workers[0]));
    let finished = running.finish(WAIT_TIMEOUT).unwrap();
    let errors = String::from_utf8_lossy(&finished.stderr);
    assert!(finished.code == 1 && errors.contains("BrokenProcessPool"), "{}: {errors}", finished.code);
    pool.shell.wait_for_empty_guests();
    assert!(!homing_output(&lab, &["events"]).contains("shares memory"), "{}", report(&lab));
}

/// A pool whose first worker runs at `n2`, the second at `n3` and the third at home.
struct SpreadPool<'a> {
    shell: Shell<'a>,
    parent: u32,
    workers: [u32; 3],
}

impl<'a> SpreadPool<'a> {
    fn run(lab: &'a Lab, name: &str, kind: &str) -> (SpreadPool<'a>, RunningProgram) {
        let shell = Shell::new(lab, name);
        shell.write("pool.py", POOL);
        let running = shell.start(&format!("homing run -- python3 pool.py {kind}"));
        (SpreadPool::spread(shell), running)
    }

    fn spread(shell: Shell<'a>) -> SpreadPool<'a> {
        let workers = ["0", "1", "2"].map(|name| shell.pid(name));
        migrate_alone(shell.lab, workers[0], "n2");
        migrate_alone(shell.lab, workers[1], "n3");
        SpreadPool { parent: shell.pid("parent"), shell, workers }
    }

    /// Waits until each worker that is away has one active flow to the parent.
    fn wait_for_flows(&self) {
        let expected = [(self.workers[0], "n2"), (self.workers[1], "n3")];
        wait_until(self.shell.lab, "the flows of shared memory", || {
            let listed: Value = serde_json::from_str(&self.shell.run("homing flows --json")).unwrap();
            let flows: Vec<_> =
                listed["flows"].as_array().unwrap().iter().filter(|flow| flow["by"] == "shm").collect();
            let traffic = listed["traffic"].as_array().unwrap();
            let is_active = |rate: &Value| rate.as_f64().is_some_and(|rate| rate > 0.0);
            flows.len() == expected.len()
                && flows.iter().all(|flow| flow["to"]["pid"] == self.parent && flow["path"] == "through_home")
                && flows.iter().all(|flow| is_active(&flow["messages_per_s"]))
                && expected.iter().all(|&(pid, at)| {
                    flows.iter().any(|flow| flow["from"]["pid"] == pid && flow["from"]["at"] == at)
                        && traffic
                            .iter()
                            .any(|pair| pair["from"] == at && is_active(&pair["shm_accesses_per_s"]))
                })
        });
    }

    /// Waits until the only pipes that cross nodes carry tasks and results between the parent and the workers that are away.
    fn wait_for_pipe_rates(&self) {
        let [parent, first, second] = [self.parent, self.workers[0], self.workers[1]].map(u64::from);
        let expected = BTreeSet::from([(parent, first), (parent, second), (first, parent), (second, parent)]);
        wait_until(self.shell.lab, "the rates of the pool's pipes", || {
            let listed: Value = serde_json::from_str(&self.shell.run("homing flows --json")).unwrap();
            let flows = listed["flows"].as_array().unwrap().iter();
            let pipes: Vec<_> =
                flows.filter(|flow| flow["by"] == "pipe" && flow["crosses_nodes"] == true).collect();
            let pid = |end: &Value| end["pid"].as_u64().unwrap();
            let pairs: BTreeSet<_> =
                pipes.iter().map(|flow| (pid(&flow["from"]), pid(&flow["to"]))).collect();
            pairs == expected
                && pipes.iter().all(|flow| flow["bytes_per_s"].as_f64().is_some_and(|rate| rate > 0.0))
        });
    }

    /// Asserts that the parent exits with status 75, the reason and no error of its own, and that nothing of the pool is left.
    #[track_caller]
    fn assert_lost(&self, running: RunningProgram) {
        let logs = || self.shell.lab.node(1).logs();
        let finished = running.finish(WAIT_TIMEOUT).unwrap_or_else(|error| panic!("{error}\n{}", logs()));
        let errors = String::from_utf8_lossy(&finished.stderr);
        let has_only_reason = errors.starts_with("homing: ") && errors.lines().count() == 1;
        assert!(finished.code == JOB_LOST && has_only_reason, "{}: {errors}\n{}", finished.code, logs());
        self.wait_for_exit();
    }

    #[track_caller]
    fn wait_for_exit(&self) {
        wait_until(self.shell.lab, "all workers to exit", || {
            self.started_workers().into_iter().all(|pid| !is_alive(self.shell.lab, pid))
        });
    }

    /// Returns all workers so far, including replacements.
    fn started_workers(&self) -> Vec<u32> {
        self.shell.read("workers").lines().map(|pid| pid.parse().unwrap()).collect()
    }

    /// Waits until the parent and both other workers have an event with their user, their command and the reason.
    #[track_caller]
    fn wait_for_reason(&self, loss: &str) {
        let user = self.shell.run("id -un");
        for pid in [self.parent, self.workers[1], self.workers[2]] {
            let event = format!(
                "{user:8}  {pid} python3: ended with status 75 because it shares memory with process {}, which is \
                 gone: {loss}",
                self.workers[0]
            );
            wait_until(self.shell.lab, &event, || self.shell.run("homing events").contains(&event));
        }
    }
}

pub(crate) fn kill_home_agent(lab: &Lab) {
    lab.node(1).kill_agent();
}

pub(crate) fn home_warden_of(lab: &Lab, pid: u32) -> u32 {
    let is_for_process = |warden: &u32| {
        let arguments = fs::read_to_string(format!("/proc/{warden}/cmdline")).unwrap_or_default();
        arguments.contains(&format!("--pid\0{pid}\0"))
    };
    lab.node(1).home_wardens().into_iter().find(is_for_process).unwrap()
}

const JOB_LOST: i32 = 75;

/// `pool.py Pool` and `pool.py Executor` run three endless tasks that count under a lock, and `pool.py Tasks`
/// runs many short ones. With another argument, it only maps the file that they map, until the file `stop` appears.
const POOL: &str = r#"
import concurrent.futures, mmap, multiprocessing, os, pathlib, sys, time

def announce(name):
    pathlib.Path(f"{name}.pid").write_text(f"{os.getpid()}\n")

def register():
    with open("workers", "a") as workers:
        print(os.getpid(), file=workers)

def count(number):
    announce(number)
    while True:
        with counter.get_lock():
            counter.value += 1
        time.sleep(0.2)

def announce_and_wait(number):
    announce(number)
    barrier.wait()

os.umask(0)
path = pathlib.Path("/dev/shm", pathlib.Path.cwd().name)
if not path.exists():
    path.write_bytes(bytes(4096))
with path.open("r+b") as file:
    memory = mmap.mmap(file.fileno(), 0)
context = multiprocessing.get_context("fork")
if sys.argv[1] == "Tasks":
    announce("parent")
    barrier = context.Barrier(3)
    pool = context.Pool(3, register)
    pool.map(announce_and_wait, range(3), 1)
    while True:
        pool.map(time.sleep, [0.1] * 30, 1)
elif sys.argv[1] in ("Pool", "Executor"):
    announce("parent")
    counter = context.Value("i")
    if sys.argv[1] == "Pool":
        context.Pool(3, register).map(count, range(3), 1)
    else:
        list(concurrent.futures.ProcessPoolExecutor(3, context, register).map(count, range(3)))
else:
    announce(sys.argv[1])
    while not os.path.exists("stop"):
        time.sleep(0.1)
    print("untouched")
"#;
