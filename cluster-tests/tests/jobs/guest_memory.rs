//! Tasks whose `--mem` is reserved at a guest, on three nodes of 3 GiB that share no files.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Backend, Group, Lab, Limit, Program, User};
use cluster_tests::support::{WAIT_TIMEOUT, is_full, wait_for};

use super::session::UserSession;

pub(super) fn add_tests(tests: Tests) -> Tests {
    let table: [super::Test; 7] = [
        ("another_users_reader_does_not_pause_a_task", another_users_reader_does_not_pause_a_task),
        (
            "tasks_that_exceed_their_reservations_return_one_by_one",
            tasks_that_exceed_their_reservations_return_one_by_one,
        ),
        (
            "only_the_task_that_exceeds_its_reservation_is_killed",
            only_the_task_that_exceeds_its_reservation_is_killed,
        ),
        ("a_paused_task_does_not_block_its_shared_memory", a_paused_task_does_not_block_its_shared_memory),
        ("an_array_uses_the_memory_of_all_nodes", an_array_uses_the_memory_of_all_nodes),
        (
            "a_task_returns_only_when_its_home_has_the_memory",
            a_task_returns_only_when_its_home_has_the_memory,
        ),
        ("reserved_memory_follows_moves_and_shutdowns", reserved_memory_follows_moves_and_shutdowns),
    ];
    table.into_iter().fold(tests, |tests, (name, run)| {
        tests.on_if_installed(&["perl", "python3"], Backend::Namespaces, name, run)
    })
}

fn an_array_uses_the_memory_of_all_nodes(backend: Backend) {
    let SmallNodes { session, .. } = &SmallNodes::start(backend);
    let mib = if is_full() { 1800 } else { 40 };
    let hold = format!(
        r#"$| = 1; $x = "x"; $x x= {mib} << 20; print length($x) >> 20, "\n"; select undef, undef, undef, 0.2 until -e "end$ENV{{HOMING_TASK}}""#
    );
    session.write("task.sh", &format!("#!/bin/sh\necho task $HOMING_TASK\nperl -e '{hold}'\necho $?\n"));
    let job = session.submit("--array 1-6 --mem 2G task.sh");
    for round in [[1, 2, 3], [4, 5, 6]] {
        for index in round {
            wait_for_output(session, &format!("{job}_{index}"), &format!("task {index}\n{mib}"));
        }
        // The node of a task with several processes is sampled once a second, so its output can come first.
        wait_for("one task at each node", || {
            let nodes = round.map(|index| session.job_json(&format!("{job}_{index}"))["at"].clone());
            ["n1", "n2", "n3"].iter().all(|node| nodes.iter().any(|at| at == node))
        });
        assert_eq!(session.job_json(&job)["running"], 3);
        // The tasks that wait must run the submitted text, also at a guest.
        session.run_as(User::Root, &format!("rm -f {}/task.sh", session.user.home()));
        round.iter().for_each(|index| session.write(&format!("end{index}"), ""));
    }
    assert_eq!(session.wait(&job), 0);
    (1..=6).for_each(|index| {
        wait_for_output(session, &format!("{job}_{index}"), &format!("task {index}\n{mib}\n0"))
    });
    // A program finds no trace of the gate.
    let describe = "sh -c 'env | grep -v -e HOMING_JOB -e /homing-task- | sort; ls /proc/self/fd; grep -E \"^Sig(Blk|Ign)\" /proc/self/status; umask'";
    fill_node(session, "n1");
    let outputs = ["", "--mem 2G"].map(|flag| {
        let job = session.submit(&format!("{flag} -- {describe}"));
        (session.wait(&job), session.homing_ok(&format!("logs {job}")))
    });
    assert_eq!(outputs[0], outputs[1]);
    let missing = session.submit("--mem 2G -- ./missing");
    assert_eq!(session.wait(&missing), 127);
    wait_for_note(session, &missing, "no such program");
}

fn a_task_returns_only_when_its_home_has_the_memory(backend: Backend) {
    let SmallNodes { session, .. } = &SmallNodes::start(backend);
    let blocker = fill_node(session, "n1");
    let script =
        r#"$| = 1; print "before\n"; $id = shmget(0, 4096, 0600) // die; shmctl($id, 0, 0); print "after\n""#;
    let paused =
        session.submit(&format!("--mem 2G --time-limit {}s -- perl -e '{script}'", TIME_LIMIT.as_secs()));
    wait_for_note(session, &paused, "must wait for");
    let paused_at = Instant::now();
    // With a setuid bit, the new program stays at home. The node's own file system ignores that bit.
    session.node().run(&["mount", "--mkdir", "-t", "tmpfs", "none", "/tmp/bin"]).unwrap();
    session.node().run(&["install", "-m", "4755", "/usr/bin/sleep", SETUID_SLEEP]).unwrap();
    let stopped = session.submit(&format!("--mem 2G -- sh -c '{SETUID_SLEEP} 3; echo $?'"));
    wait_for_note(session, &stopped, "must wait for");
    assert!(session.homing_ok("events").contains("must come home for shmget"));
    let refusal = session.homing_fails(6, &format!("move -j {paused} home"));
    assert!(refusal.contains("--mem cannot be reserved there"), "{refusal}");
    let why = session.homing_ok(&format!("why {}", session.job_json(&paused)["pid"]));
    assert!(why.contains("cannot move there (home)"), "{why}");
    stop_agent(session, 1, "KILL");
    session.node().spawn_agent(FLAGS, &[]).unwrap();
    session.lab.wait_for_members().unwrap();
    wait_for("the time limit to pass", || paused_at.elapsed() > TIME_LIMIT);
    assert_eq!([&paused, &stopped].map(|job| session.homing_ok(&format!("logs {job}"))), ["before", ""]);
    session.for_user(User::Colleague).homing_ok(&format!("cancel {blocker}"));
    assert_eq!([&paused, &stopped].map(|job| session.wait(job)), [0, 0]);
    assert_eq!(
        [&paused, &stopped].map(|job| session.homing_ok(&format!("logs {job}"))),
        ["before\nafter", "0"]
    );
}

fn reserved_memory_follows_moves_and_shutdowns(backend: Backend) {
    let SmallNodes { session, .. } = &SmallNodes::start(backend);
    let blocker = fill_node(session, "n1");
    session.run_as(session.user, "mkfifo input");
    // The task waits while its mark cannot be created, as in a full run directory.
    session.node().run(&["touch", MARKS_DIR]).unwrap();
    let job = session.submit("--mem 2G -- sh -c 'echo started; cat input; echo $?'");
    wait_for("the gate to start", || session.count_processes("homing job-gate") == 1);
    assert_eq!(session.job_json(&job)["code"], serde_json::Value::Null);
    session.node().run(&["rm", MARKS_DIR]).unwrap();
    wait_for_output(session, &job, "started");
    let wait_until_at =
        |node: &str| wait_for(&format!("the task to be at {node}"), || session.job_json(&job)["at"] == node);
    for node in ["n3", "n2"] {
        session.homing_ok(&format!("move -j {job} {node}"));
        wait_for_note(session, &job, &format!("its memory is reserved at {node}"));
        wait_until_at(node);
    }
    stop_agent(session, 2, "PWR");
    wait_for_note(session, &job, "its memory is reserved at n3");
    wait_until_at("n3");
    // No node has 2 GiB free now, but home has what the task uses.
    stop_agent(session, 3, "PWR");
    wait_until_at("n1");
    wait_for_note(session, &job, "must wait for");
    let status = format!("/proc/{}/status", session.job_json(&job)["pid"]);
    assert!(session.node().run(&["cat", &status]).unwrap().text().contains("T (stopped)"));
    session.for_user(User::Colleague).homing_ok(&format!("cancel {blocker}"));
    session.run_as(session.user, "echo data >input");
    assert_eq!(session.wait(&job), 0);
    wait_for_output(session, &job, "started\ndata\n0");
}

fn a_paused_task_does_not_block_its_shared_memory(backend: Backend) {
    let SmallNodes { session, .. } = &SmallNodes::start(backend);
    session.run_as(session.user, "mkfifo read end");
    let reader = session.submit("--mem 2G -- cat read /dev/shm/object");
    session.wait_for_state(&reader, "running");
    let script = r#"import mmap, os; os.umask(0o77); file = open("/dev/shm/object", "w+b"); file.truncate(4); memory = mmap.mmap(file.fileno(), 4)
memory[:] = b"data"; print("written", flush=True); open("end").read()"#;
    let writer = session.submit(&format!("--mem 2G -- python3 -c '{script}'"));
    wait_for_output(session, &writer, "written");
    session.run_as(session.user, "true >read");
    wait_for_output(session, &reader, "data");
    session.run_as(session.user, "true >end");
    assert_eq!([&reader, &writer].map(|job| session.wait(job)), [0, 0]);
}

fn another_users_reader_does_not_pause_a_task(backend: Backend) {
    let SmallNodes { session, .. } = &SmallNodes::start(backend);
    let blocker = fill_node(session, "n1");
    session.run_as(session.user, "mkfifo step");
    session.write("task.py", WRITE_SHARED_MEMORY);
    let job = session.submit("--mem 2G -- python3 task.py");
    let read = |name: &str| {
        let head = Program::new("head").args(&["-c1", &format!("/dev/shm/{name}")]).user(User::Colleague);
        let output = session.node().exec(&head).unwrap().finish(WAIT_TIMEOUT).unwrap();
        (output.code, output.text())
    };
    for (output, content) in [("a", "a"), ("a\nb", "b")] {
        wait_for_output(session, &job, output);
        assert_eq!(read("public"), (0, content.into()));
        // The task had taken this file along before it allowed others to read it.
        assert_eq!(read("published"), (1, String::new()));
        // This one is too large to be used at home.
        assert_eq!(read("large"), (1, String::new()));
        session.run_as(session.user, "echo >step");
    }
    wait_for_output(session, &job, "a\nb\nc");
    assert!(!session.homing_ok("events").contains("waits for"));
    // The memory that has stayed at home follows neither a move between guests nor a return.
    let other = if session.job_json(&job)["at"] == "n2" { "n3" } else { "n2" };
    session.homing_ok(&format!("move -j {job} {other}"));
    session.run_as(session.user, "echo >step");
    wait_for_output(session, &job, "a\nb\nc\nd");
    session.for_user(User::Colleague).homing_ok(&format!("cancel {blocker}"));
    wait_for("the task to move home", || session.homing(&format!("move -j {job} home")).code == 0);
    assert_eq!(["public", "published", "large"].map(read), ["d"; 3].map(|text| (0, text.into())));
    session.run_as(session.user, "echo >step");
    assert_eq!(session.wait(&job), 0);
}

const WRITE_SHARED_MEMORY: &str = r#"
import mmap, os
os.umask(0)
def create(name, mode, size=4096):
    file = os.open("/dev/shm/" + name, os.O_RDWR | os.O_CREAT, mode)
    os.ftruncate(file, size)
    return mmap.mmap(file, size)
files, steps = [create("public", 0o644), create("published", 0o600), create("large", 0o644, 1 << 20)], os.open("step", os.O_RDWR)
os.chmod("/dev/shm/published", 0o644)
for letter in "abcd":
    for memory in files: memory[0] = ord(letter)
    print(letter, flush=True)
    os.read(steps, 1)
"#;

/// Home gets room for both reservations, but only for what one of the tasks uses.
fn tasks_that_exceed_their_reservations_return_one_by_one(backend: Backend) {
    let SmallNodes { session, .. } = &SmallNodes::start(backend);
    let colleague = session.for_user(User::Colleague);
    let blockers = ["2700M", "350M"].map(|size| {
        let job = colleague.submit(&format!("--mem {size} --node n1 -- sleep 1000"));
        session.wait_for_state(&job, "running");
        job
    });
    let script =
        r#"$| = 1; $x = "x"; $x x= 190 << 20; shmctl(shmget(0, 4096, 0600), 0, 0); print "home"; sleep 1000"#;
    let jobs = [(); 2].map(|()| session.submit(&format!("--mem 30M -- perl -e '{script}'")));
    for job in &jobs {
        wait_for_note(session, job, "must wait for");
        wait_for("the task to be measured", || {
            let refusal = session.homing_fails(6, &format!("move --dry-run -j {job} home"));
            let needed_mib = refusal.split_once("it needs ").unwrap().1.split_once(' ').unwrap().0;
            needed_mib.parse::<u32>().unwrap() >= 190
        });
    }
    colleague.homing_ok(&format!("cancel {}", blockers[1]));
    let is_home = |job: &String| session.homing_ok(&format!("logs {job}")) == "home";
    wait_for("a task to come home", || jobs.iter().any(is_home));
    let (first, second) = if is_home(&jobs[0]) { (&jobs[0], &jobs[1]) } else { (&jobs[1], &jobs[0]) };
    let refusal = session.homing_fails(6, &format!("move -j {second} home"));
    assert!(refusal.contains("--mem cannot be reserved there"), "{refusal}");
    session.homing_ok(&format!("cancel {first}"));
    wait_for_output(session, second, "home");
}

fn only_the_task_that_exceeds_its_reservation_is_killed(backend: Backend) {
    let SmallNodes { session, .. } =
        &SmallNodes::with_flags(backend, &[FLAGS, &["--guest-memory", "200M"]].concat());
    session.wait_for_state(&session.submit("--mem 2800M -- sleep 1000"), "running");
    session.wait_for_state(&session.submit("--mem 250M -- sleep 1000"), "running");
    let colleague = session.for_user(User::Colleague);
    let hold = r#"$| = 1; $x = "x"; $x x= 100 << 20; print "full"; sleep 1 until -e "end""#;
    let honest = colleague.submit(&format!("--mem 140M --not-node n3 -- perl -e '{hold}'"));
    wait_for_output(&colleague, &honest, "full");
    let score = format!("/proc/{}/oom_score_adj", session.lab.node(2).bodies().unwrap()[0]);
    wait_for("the task to be protected from the OOM killer", || {
        std::fs::read_to_string(&score).unwrap() == "0\n"
    });
    let grow = r#"push @all, "x" x (4 << 20) and select undef, undef, undef, 0.1 while 1"#;
    let greedy = session.submit(&format!("--mem 40M --not-node n3 -- perl -e '{grow}'"));
    assert_eq!(session.wait(&greedy), 137);
    colleague.write("end", "");
    assert_eq!(colleague.wait(&honest), 0);
}

/// A cluster whose nodes take their size from cgroups, which are removed after it.
struct SmallNodes {
    session: UserSession,
    _groups: Vec<Group>,
}

impl SmallNodes {
    fn start(backend: Backend) -> SmallNodes {
        SmallNodes::with_flags(backend, FLAGS)
    }

    fn with_flags(backend: Backend, flags: &[&str]) -> SmallNodes {
        let groups: Vec<Group> = (0..3).map(|_| Group::new(Limit::Memory(NODE_BYTES)).unwrap()).collect();
        let lab = Lab::new(backend, 3).unwrap();
        lab.nodes().iter().zip(&groups).for_each(|(node, group)| group.add_process(node.init_pid()).unwrap());
        lab.start_cluster_with_flags(flags).unwrap();
        lab.nodes()
            .iter()
            .zip(&groups)
            .for_each(|(node, group)| group.add_process(node.agent_pid().unwrap()).unwrap());
        let session = UserSession { lab: Arc::new(lab), user: User::Worker };
        wait_for("the nodes to report their size", || {
            session.homing_ok("nodes --json").matches(&NODE_BYTES.to_string()).count() == 3
        });
        SmallNodes { session, _groups: groups }
    }
}

/// Reserves most of a node's memory with another user's job, and returns that.
fn fill_node(session: &UserSession, node: &str) -> String {
    let job = session.for_user(User::Colleague).submit(&format!("--mem 2G --node {node} -- sleep 1000"));
    session.wait_for_state(&job, "running");
    job
}

fn stop_agent(session: &UserSession, node: usize, signal: &str) {
    let node = session.lab.node(node);
    let kill = format!("kill -s {signal} {}", node.agent_pid().unwrap());
    assert!(std::process::Command::new("bash").args(["-c", &kill]).status().unwrap().success());
    wait_for("the agent to exit", || node.agent_pid().is_none());
}

#[track_caller]
fn wait_for_output(session: &UserSession, task: &str, text: &str) {
    wait_for(&format!("{task} to print {text:?}"), || session.homing(&format!("logs {task}")).text() == text);
}

#[track_caller]
fn wait_for_note(session: &UserSession, task: &str, text: &str) {
    wait_for(&format!("the note {text:?} of {task}"), || {
        session.job_json(task)["note"].as_str().unwrap().contains(text)
    });
}

const NODE_BYTES: u64 = 3 << 30;

/// With so many cores, nothing migrates because of load.
const FLAGS: &[&str] = &["--part", "--cpus", "64", "--speed", "1"];

const TIME_LIMIT: Duration = Duration::from_secs(15);

const MARKS_DIR: &str = "/run/homing/wardens/away";

const SETUID_SLEEP: &str = "/tmp/bin/sleep";
