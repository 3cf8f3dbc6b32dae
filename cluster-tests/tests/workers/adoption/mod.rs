//! Families that load balancing has migrated adopt the short tasks of their runs.

mod fixture;
mod generated;

use std::thread;

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Backend, User, kill, resume, suspend, turn_off_recovery};
use cluster_tests::support::{is_full, repetitions, wait_for};

use protocol::control::AdoptionOutcome::{FamilyClosed, Inconclusive, Refused};
use protocol::control::{FromWarden, ToWarden};

use self::fixture::{Dispatcher, WarmFamily, start_lab};
use crate::workers::never_slower::stays_because;
use crate::workers::observe::{homing_output, proc_file, wait_until};
use crate::workers::shell::{ONE_CORE, Shell, succeeded};

pub(super) fn add_tests(tests: Tests) -> Tests {
    let all: [super::Test; 5] = [
        (
            "by_load::adopted_tasks_that_sleep_or_do_not_pay_free_their_guest",
            adopted_tasks_that_sleep_or_do_not_pay_free_their_guest,
        ),
        ("by_load::a_reused_pid_does_not_stand_for_a_family", a_reused_pid_does_not_stand_for_a_family),
        (SERIES, a_series_of_tasks_is_adopted),
        ("by_load::only_kin_is_adopted_and_keeps_its_state", only_kin_is_adopted_and_keeps_its_state),
        ("by_load::no_failure_repeats_or_hides_an_adopted_task", no_failure_repeats_or_hides_an_adopted_task),
    ];
    let tests = all.into_iter().fold(tests, |tests, (name, run)| {
        tests.on_if_installed(&["gcc"], Backend::Namespaces, name, move |_| run())
    });
    if !is_full() {
        return tests;
    }
    let name = "by_load::generated_programs_are_unchanged_by_adoption";
    tests.repeat_in_check_mode(SERIES).on_if_installed(&["gcc"], Backend::Namespaces, name, |_| {
        generated::generated_programs_are_unchanged_by_adoption();
    })
}

/// Each task checks a file that its shell has just rewritten. The agents make all decisions.
fn a_series_of_tasks_is_adopted() {
    let lab = start_lab(2);
    let shell = Shell::new(&lab, "series");
    shell.write(
        "lane",
        "n=0; until [ -e stop ]; do n=$((n+1)); echo =$n >$1.data; short_task $1 $n || exit; done; echo $n",
    );
    let run = shell.start("homing run -- sh -c 'seq 4 | xargs -P4 -n1 sh lane'");
    let log = || ["1", "2", "3", "4"].map(|lane| shell.read(&format!("{lane}.log"))).concat();
    let wait_for_adoptions = || {
        let before = log().matches("adopted").count();
        wait_until(&lab, "four adoptions", || log().matches("adopted").count() >= before + 4);
    };
    wait_for_adoptions();
    let status = proc_file(&lab, run.pid(), "status");
    assert!(status.contains("TracerPid:\t0\n") && status.contains("Seccomp:\t0\n"), "{status}");
    if is_full() {
        for node in lab.nodes() {
            node.kill_agent();
            node.spawn_agent(ONE_CORE, &[]).unwrap();
            wait_for_adoptions();
        }
        shell.run(&format!("homing pin {}", run.pid()));
        shell.wait_for_empty_guests();
        shell.run(&format!("homing unpin {}", run.pid()));
        wait_for_adoptions();
    }
    succeeded(&lab.node(1).homing(&["drain", "n2"]).unwrap());
    shell.wait_for_empty_guests();
    let started: usize = shell.finish(run).lines().map(|count| count.parse::<usize>().unwrap()).sum();
    assert_eq!(log().lines().count(), started);
    assert!(homing_output(&lab, &["events"]).contains("its family at n2 has adopted"));
}

/// The tasks of a series change their behaviour when they are adopted, which their program's record cannot predict.
fn adopted_tasks_that_sleep_or_do_not_pay_free_their_guest() {
    let lab = start_lab(2);
    let shell = Shell::new(&lab, "changing");
    shell.run("mkfifo call");
    shell.write("lane", "until [ -e stop ]; do short_task $1 changing || exit; done");
    let run = shell.start("homing run -- sh -c 'seq 4 | xargs -P4 -n1 sh lane'");
    let pid = shell.pid("adopted");
    wait_until(&lab, "the guest's core to count as free", || shell.run("homing nproc") == "2");
    let _writer = shell.start("sleep 1000 >call");
    wait_until(&lab, "the task to be kept at home", || stays_because(&shell, pid, "cost its home"));
    shell.finish(run);
}

fn only_kin_is_adopted_and_keeps_its_state() {
    let lab = start_lab(2);
    let tasks = Dispatcher::new(&lab, "kin");
    let _run = tasks.shell.start("homing run -- sh lines");
    let [family] = tasks.found_families();
    let other_run = tasks.start("homing run --", "other-run", "");
    // Root starts these with the run's mark. The last has no other difference, and is adopted at the end.
    tasks.execute("prlimit --locks --noheadings --output SOFT >run.mark");
    let (mark, id) = (tasks.wait_for_line("run", "mark"), User::Worker.id());
    let as_user = format!("setpriv --reuid {id} --regid {id}");
    succeeded(&lab.node(1).run(&["sh", "-ec", MAKE_OTHER_ROOT]).unwrap());
    let marked = [
        ("user", String::new()),
        ("groups", format!("{as_user} --groups 5")),
        ("mounts", format!("unshare --mount {as_user} --clear-groups")),
        ("root", format!("chroot /tmp/other-root env -C $PWD {as_user} --clear-groups")),
        ("late", format!("{as_user} --clear-groups")),
    ];
    let [user, groups, mounts, root, late] = marked.map(|(name, wrapper)| {
        let task =
            tasks.shell.start_as(User::Root, &format!("{wrapper} prlimit --locks={mark}: short_task {name}"));
        tasks.wait_for_line(name, "pid");
        task
    });
    tasks.without_agent(|| {
        assert_eq!(
            [other_run, user.pid(), groups.pid(), mounts.pid(), root.pid()].map(|pid| family.adopt(pid)),
            [Err(Refused); 5]
        );

        for (number, (wrapper, mode)) in STRANGERS.into_iter().enumerate() {
            let name = format!("stranger{number}");
            assert_eq!(family.adopt(tasks.start(wrapper, &name, mode)), Err(Refused), "{wrapper} {mode}");
            assert_eq!(tasks.finish(&name), "0 home");
        }

        // The freeze finds these in `execve`, in the dynamic linker or in `main`. Their next program stays at home.
        for name in (0..repetitions(8, 300)).map(|number| format!("exec{number}")) {
            let pid = tasks.start("", &name, "exec");
            assert_eq!(family.adopt(pid), Ok(()), "{}", lab.node(1).logs());
            wait_for("the next program", || !family.is_traced(pid));
            assert_eq!(family.adopt(pid), Err(Inconclusive), "a PID joins a family only once");
            assert_eq!(tasks.finish(&name), "0 home");
        }

        // The file belongs to root, so the warden polls it.
        tasks.write("polled", "data", "1");
        assert_eq!(family.adopt(tasks.start("", "polled", "reading")), Ok(()));
        assert!(family.has_open("polled.data"));
        assert_eq!(tasks.finish("polled"), "0 adopted");
        wait_for("the warden to release the file", || !family.has_open("polled.data"));

        let pids = ["plain", "interrupted", "stopped", "fifth"].map(|name| tasks.start("", name, ""));
        assert_eq!(pids.map(|pid| family.adopt(pid)), [Ok(()), Ok(()), Ok(()), Err(Inconclusive)]);
        tasks.execute(&format!("kill -STOP {}; kill -INT {}", pids[2], pids[1]));
        assert_eq!(tasks.outcome("interrupted"), "42");
        assert_eq!(["plain", &family.founder].map(|name| tasks.finish(name)), ["0 adopted", "0 founder"]);
        tasks.execute(&format!("kill -CONT {}", pids[2]));
        assert_eq!(tasks.finish("stopped"), "0 adopted");
        assert_eq!(family.adopt(pids[3]), Ok(()), "the empty family lingers");
        assert_eq!(family.adopt(late.pid()), Ok(()));

        // A change of one task's mapped file brings the whole family home.
        tasks.execute("echo 1 >reader.data");
        assert_eq!(family.adopt(tasks.start("", "reader", "mapped")), Ok(()));
        tasks.write("reader", "go", "");
        tasks.wait_for_line("reader", "log");
        tasks.execute("echo 2 1<>reader.data");
        assert_eq!([tasks.outcome("reader"), tasks.finish("fifth")], ["0 adopted", "0 home"]);
    });

    let tasks = Dispatcher::new(&lab, "moved");
    let _run = tasks.shell.start("homing run -- sh lines");
    let moved = tasks.start("", "moved", "");
    tasks.shell.migrate(moved, "n2");
    tasks.shell.run(&format!("homing unpin {moved}"));
    assert_eq!(WarmFamily::find(&lab, moved, "moved").adopt(tasks.start("", "task", "")), Err(FamilyClosed));
}

fn a_reused_pid_does_not_stand_for_a_family() {
    let lab = start_lab(2);
    let tasks = Dispatcher::new(&lab, "reuse");
    let _run = tasks.shell.start("homing run -- sh lines");
    let [family] = tasks.found_families();
    let (task, founder) = (tasks.start("", "task", ""), tasks.wait_for_line(&family.founder, "pid"));
    tasks.without_agent(|| {
        assert_eq!(family.adopt(task), Ok(()));
        assert_eq!(tasks.finish(&family.founder), "0 founder");
    });
    tasks.shell.write("reuse", TAKE_PID_AND_CONFINE);
    let _stranger = tasks.shell.start_as(User::Root, &format!("sh reuse {founder}"));
    wait_until(&lab, "root's confined process", || homing_output(&lab, &["ps"]).contains("confined to"));
    let why = tasks.shell.why(task);
    assert!(why["confined"].is_null(), "{why}");
    assert!(tasks.finish("task").starts_with("0 "));
}

fn no_failure_repeats_or_hides_an_adopted_task() {
    turn_off_recovery();
    let lab = start_lab(2);
    let tasks = Dispatcher::new(&lab, "failures");
    let _run = tasks.shell.start("homing run -- sh lines");
    let [silent, orphaned, lost] = tasks.found_families();
    let lost_pids = ["lost", "also-lost"].map(|name| tasks.start("", name, ""));
    tasks.without_agent(|| {
        tasks.execute("echo 1 >leased.data");
        let (leased, unanswered) = (tasks.start("", "leased", "reading"), tasks.start("", "unanswered", ""));
        assert_eq!(silent.adopt(leased), Ok(()));
        // The guest builds the body only after home has given up.
        suspend(silent.guest_warden);
        thread::scope(|scope| {
            let adoption = scope.spawn(|| silent.adopt(unanswered));
            wait_for("the freeze", || silent.is_traced(unanswered) || adoption.is_finished());
            // Rewriting the file of a task that has ended meanwhile must not bring the family home.
            tasks.execute(&format!("kill -KILL {leased}"));
            assert_eq!(tasks.outcome("leased"), "137");
            tasks.write("leased", "data", "2");
            assert_eq!(adoption.join().unwrap(), Err(FamilyClosed));
        });
        tasks.write("unanswered", "go", "");
        resume(silent.guest_warden);
        assert_eq!(silent.adopt(tasks.start("", "next", "")), Err(FamilyClosed));
        assert_eq!([&silent.founder, "unanswered"].map(|name| tasks.finish(name)), ["0 founder", "0 home"]);

        let [deputy, frozen] = ["deputy", "frozen"].map(|name| tasks.start("", name, ""));
        assert_eq!(orphaned.adopt(deputy), Ok(()));
        suspend(orphaned.guest_warden);
        thread::scope(|scope| {
            let adoption = scope.spawn(|| orphaned.adopt(frozen));
            wait_for("the freeze", || orphaned.is_traced(frozen) || adoption.is_finished());
            kill(orphaned.home_warden);
        });
        resume(orphaned.guest_warden);
        assert_eq!([tasks.outcome("deputy"), tasks.finish("frozen")], ["137", "0 home"]);

        assert_eq!(lost_pids.map(|pid| lost.adopt(pid)), [Ok(()); 2]);
        assert_eq!(tasks.finish(&lost.founder), "0 founder");
    });
    kill(lost.guest_warden);
    assert_eq!(tasks.outcome("lost"), "75");
    wait_until(&lab, "an event for each lost task", || {
        let events = homing_output(&lab, &["events"]);
        lost_pids.iter().all(|pid| events.contains(&format!("{pid} short_task: lost with n2")))
    });
    tasks.shell.wait_for_empty_guests();

    for has_task in [false, true].into_iter().take(if is_full() { 2 } else { 1 }) {
        let tasks = Dispatcher::new(&lab, &format!("job-{has_task}"));
        let job = tasks.shell.submit("-- sh lines");
        let [first, second] = tasks.found_families();
        let task = tasks.start("", "task", "");
        tasks.without_agent(|| {
            for family in [&first, &second] {
                family.request(&ToWarden::Linger(true));
                assert_eq!(tasks.finish(&family.founder), "0 founder");
                // The reply shows that the warden has handled the exit.
                family.request(&ToWarden::Status);
            }
            assert!(!has_task || second.adopt(task).is_ok());
            kill(first.guest_warden);
            kill(second.home_warden);
        });
        wait_for("the empty family to end", || {
            !matches!(first.request(&ToWarden::Status), FromWarden::Status(_))
        });
        tasks.execute(&format!("kill {task}; exit 0"));
        assert_eq!(tasks.shell.wait(&job), if has_task { 75 } else { 0 });
    }
}

const SERIES: &str = "by_load::a_series_of_tasks_is_adopted";

/// Starts a confined program with the PID `$1`.
const TAKE_PID_AND_CONFINE: &str = r#"while :; do
    echo $(($1 - 1)) >/proc/sys/kernel/ns_last_pid
    sh -c '[ $$ = "$0" ] && exec homing run --confine compute -- sleep 1000' "$1"
done"#;

const MAKE_OTHER_ROOT: &str = "mkdir /tmp/other-root; cd /tmp/other-root
for top in bin lib lib64 usr home proc tmp; do mkdir $top; mount --rbind /$top $top; done";

/// The wrappers and modes of tasks that the family must refuse.
const STRANGERS: [(&str, &str); 9] = [
    ("nice -n 5", ""),
    ("setpriv --no-new-privs", ""),
    ("unshare --user", ""),
    ("env HOMING_FILE_CACHE=off", ""),
    ("prlimit --cpu=100", ""),
    ("", "shared"),
    ("", "thread"),
    ("", "hidden"),
    ("", "sibling"),
];
