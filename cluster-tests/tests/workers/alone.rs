//! Processes that leave home without their sharers, and read-only files in `/dev/shm`, which make no processes sharers.

use std::io::Write;
use std::process::ChildStdin;

use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, homing};
use cluster_tests::support::{
    WAIT_TIMEOUT, cluster, home_return_reasons, migrate, migrate_alone, no_process_is_away,
    try_to_migrate_alone,
};

use crate::workers::Test;
use crate::workers::observe::{homing_output, proc_file, report, wait_until};

pub(crate) const ALL: [Test; 5] = [
    ("alone::a_worker_leaves_hops_and_returns_without_its_sharers", a_worker_leaves_hops_and_returns),
    ("alone::a_plain_move_takes_all_sharers_unless_one_is_away_alone", a_plain_move_takes_all_sharers),
    ("alone::what_cannot_leave_alone_is_refused", what_cannot_leave_alone_is_refused),
    ("alone::readers_of_a_file_are_no_sharers_and_return_for_a_writer", readers_return_for_a_writer),
    ("alone::a_semaphore_that_is_opened_late_stays_at_home", a_late_semaphore_stays_at_home),
];

/// The worker also starts a program and a child at its first guest, and that child migrates with it.
fn a_worker_leaves_hops_and_returns() {
    let lab = cluster(Backend::Namespaces, 3);
    let mut group = Group::start(&lab, &[], "shared");
    let [worker, other] = group.workers;
    let shared_mappings = || {
        let maps = proc_file(&lab, worker, "maps");
        let is_shared = |line: &&str| line.split(' ').nth(1).is_some_and(|access| access.ends_with('s'));
        maps.lines().filter(is_shared).map(str::to_owned).collect::<Vec<_>>()
    };
    let before = shared_mappings();
    assert_eq!(group.evaluate(1, "add()"), "1");

    migrate_alone(&lab, worker, "n2");
    expect_bodies(&lab, &[1, 0]);
    assert_eq!([0, 1].map(|number| group.evaluate(number, "add()")), ["2", "3"]);
    assert_eq!(group.evaluate(0, "run_program(), constant[0], (child := start_child())()"), "(0, 0, 4)");
    expect_bodies(&lab, &[2, 0]);

    migrate(&lab, worker, "n3");
    assert_eq!(group.evaluate(1, "add()"), "5");
    assert_eq!(group.evaluate(0, "add(), child()"), "(6, 7)");
    expect_bodies(&lab, &[0, 2]);
    assert!(!is_traced(&lab, other) && !is_traced(&lab, group.running.pid()));

    assert_eq!(group.evaluate(1, "add()"), "8");
    migrate(&lab, worker, "home");
    assert_eq!(group.evaluate(0, "add(), child()"), "(9, 10)");
    assert_eq!(group.evaluate(1, "add()"), "11");
    assert_eq!(shared_mappings(), before);
    group.finish();
    assert_eq!(home_return_reasons(&lab), Vec::<String>::new());
}

fn a_plain_move_takes_all_sharers() {
    let lab = cluster(Backend::Namespaces, 3);
    let mut group = Group::start(&lab, &[], "shared");
    let [first, second] = group.workers;
    let text = homing_output(&lab, &["why", &first.to_string()]);
    assert!(text.contains("shared memory: ") && text.contains("`homing move` takes 3 processes"), "{text}");
    std::thread::scope(|scope| {
        scope.spawn(|| migrate_alone(&lab, first, "n2"));
        migrate_alone(&lab, second, "n2");
    });
    migrate(&lab, second, "home");
    assert!(move_output(&lab, &[], second, "n3").ends_with("  alone"));
    assert_eq!([0, 1].map(|number| group.evaluate(number, "add()")), ["1", "2"]);
    expect_bodies(&lab, &[1, 1]);
    assert!(!is_traced(&lab, group.running.pid()));

    for worker in group.workers {
        migrate(&lab, worker, "home");
    }
    assert!(move_output(&lab, &[], first, "n2").ends_with("  3 processes together"));
    assert_eq!([0, 1].map(|number| group.evaluate(number, "add()")), ["3", "4"]);
    expect_bodies(&lab, &[3, 0]);
    let output = move_output(&lab, &["--alone"], first, "home");
    assert!(output.contains("3 processes together") && output.contains("--alone had no effect"), "{output}");
    group.finish();
}

fn what_cannot_leave_alone_is_refused() {
    let lab = cluster(Backend::Namespaces, 2);
    let expect_refusal = |pid, reason: &str| {
        let refusal = try_to_migrate_alone(&lab, pid, "n2").unwrap_err();
        let words = refusal.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(words.contains(reason) && words.contains("move it together with its sharers"), "{refusal}");
    };
    let homing = homing().unwrap();
    let confined =
        Group::start(&lab, &[&homing.to_string_lossy(), "run", "--confine", "compute", "--"], "shared");
    expect_refusal(confined.workers[0], "it is confined");
    confined.finish();

    let mut group = Group::start(&lab, &[], "shared");
    assert_eq!(group.evaluate(0, "map_code()"), "True");
    expect_refusal(group.workers[0], "some of its code is in shared memory");
    assert_eq!(group.evaluate(1, "use_shared_signal_stack()"), "0");
    expect_refusal(group.workers[1], "alternate signal stack is in shared memory");
    // The failed move has left nothing behind that would make this one go alone.
    migrate(&lab, group.workers[0], "n2");
    assert_eq!(group.evaluate(1, "add()"), "1");
    expect_bodies(&lab, &[3]);
    migrate(&lab, group.workers[0], "home");
    group.finish();
}

/// One worker maps the file before it leaves, and the other afterwards.
fn readers_return_for_a_writer() {
    let lab = cluster(Backend::Namespaces, 3);
    let mut group = Group::start(&lab, &[], "private");
    group.evaluate(0, "(file := open('/dev/shm/table', 'wb')).write(ballast), file.close()");
    let checksum = group.evaluate(0, "zlib.crc32(ballast)");
    assert_eq!([0, 1].map(|number| group.evaluate(number, "map_table()")), [checksum.as_str(); 2]);
    migrate(&lab, group.workers[0], "n2");
    group.evaluate(1, "tables.pop().close()");
    migrate_alone(&lab, group.workers[1], "n3");
    assert_eq!([group.evaluate(0, "checksum()"), group.evaluate(1, "map_table()")], [checksum.as_str(); 2]);
    expect_bodies(&lab, &[1, 1]);

    let writer = Program::new("sh").args(&["-c", "printf new 1<>/dev/shm/table"]);
    assert_eq!(lab.node(1).exec(&writer).unwrap().finish(WAIT_TIMEOUT).unwrap().code, 0);
    assert_eq!([0, 1].map(|number| group.evaluate(number, "tables[-1][:3]")), ["b'new'"; 2]);
    wait_until(&lab, "the readers to come home", || no_process_is_away(&lab));
    group.finish();
    assert_eq!(home_return_reasons(&lab), ["a mapped file that others write"; 2]);
}

fn a_late_semaphore_stays_at_home() {
    let lab = cluster(Backend::Namespaces, 3);
    let mut group = Group::start(&lab, &[], "private");
    migrate_alone(&lab, group.workers[0], "n2");
    assert_eq!(group.evaluate(1, "libc.sem_post(late := open_semaphore())"), "0");
    assert_eq!(
        group.evaluate(0, "[libc.sem_trywait(late := open_semaphore()), libc.sem_trywait(late)]"),
        "[0, -1]"
    );
    expect_bodies(&lab, &[1, 0]);
    migrate(&lab, group.workers[0], "n3");
    assert_eq!(group.evaluate(0, "libc.sem_post(late)"), "0");
    assert_eq!(group.evaluate(1, "libc.sem_trywait(late)"), "0");
    expect_bodies(&lab, &[0, 1]);

    let map_large = "len(large := mmap.mmap(os.open('/dev/shm/large', os.O_RDWR), 0))";
    group.evaluate(1, "(file := open('/dev/shm/large', 'wb')).truncate(1 << 20), file.close()");
    assert_eq!([1, 0].map(|number| group.evaluate(number, map_large)), ["1048576"; 2]);
    wait_until(&lab, "the advice to move the sharers together", || {
        let why = lab.node(1).homing(&["why", &group.workers[0].to_string()]).unwrap().text();
        why.contains("fix: then move it together with its sharers")
    });
    group.finish();
    assert_eq!(home_return_reasons(&lab), ["mmap of more than 64 pages of shared memory that others use"]);
}

/// Runs `homing move`, and returns its standard error and output.
#[track_caller]
fn move_output(lab: &Lab, flags: &[&str], pid: u32, to: &str) -> String {
    let moved = lab.node(1).homing(&[&["move"], flags, &[&pid.to_string(), to]].concat()).unwrap();
    let output = String::from_utf8_lossy(&moved.stderr).into_owned() + &moved.text();
    assert_eq!(moved.code, 0, "{output}");
    output
}

/// The processes of `sharers.py`.
struct Group {
    running: RunningProgram,
    stdin: ChildStdin,
    workers: [u32; 2],
    answer_count: usize,
}

impl Group {
    /// Starts the program with this argument, through the command `launcher`.
    fn start(lab: &Lab, launcher: &[&str], argument: &str) -> Group {
        let command =
            [launcher, &["python3", "-c", include_str!("../../programs/sharers.py"), argument]].concat();
        let mut running = lab.node(1).exec(&Program::new(command[0]).args(&command[1..])).unwrap();
        let stdin = running.stdin().unwrap();
        let mut group = Group { running, stdin, workers: [0; 2], answer_count: 0 };
        group.workers = [0, 1].map(|number| group.evaluate(number, "os.getpid()").parse().unwrap());
        group
    }

    /// Returns the value of a Python expression in the worker with this number.
    #[track_caller]
    fn evaluate(&mut self, number: usize, expression: &str) -> String {
        writeln!(self.stdin, "{number} {expression}").unwrap();
        let index = self.answer_count;
        self.answer_count += 1;
        let has_answer = |output: &[u8]| output.iter().filter(|byte| **byte == b'\n').nth(index).is_some();
        let answered = self.running.wait_for_output(WAIT_TIMEOUT, has_answer);
        assert!(answered.is_ok(), "no answer to {expression}: {}", self.running.stderr_so_far());
        String::from_utf8(self.running.output()).unwrap().lines().nth(index).unwrap().to_owned()
    }

    #[track_caller]
    fn finish(self) {
        drop(self.stdin);
        let finished = self.running.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!(finished.code, 0, "{}", String::from_utf8_lossy(&finished.stderr));
    }
}

/// Waits until the guests, starting with `n2`, have these numbers of bodies.
#[track_caller]
fn expect_bodies(lab: &Lab, counts: &[usize]) {
    let found = || lab.nodes()[1..].iter().map(|node| node.bodies().unwrap().len()).collect::<Vec<_>>();
    wait_until(lab, &format!("the guests to have {counts:?} bodies"), || found() == counts);
}

fn is_traced(lab: &Lab, pid: u32) -> bool {
    let status = proc_file(lab, pid, "status");
    assert!(!status.is_empty(), "process {pid} has exited\n{}", report(lab));
    !status.contains("TracerPid:\t0\n")
}
