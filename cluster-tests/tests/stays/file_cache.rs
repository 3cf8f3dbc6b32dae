//! A guest answers file system calls from home's promises, and programs cannot tell.

use std::io::Write;
use std::time::{Duration, Instant};

use cluster_tests::lab::{Backend, Lab, Program, RunningProgram, User};
use cluster_tests::migrator::number_from_env;
use cluster_tests::support::{
    Rng, WAIT_TIMEOUT, by_tier, call_counts, cluster, migrate, repetitions, restart_agents, wait_for,
};

use crate::stays::file_streams::has_snapshots_and_grants;

const FILE_CALLS: &str = include_str!("../../programs/file_calls.py");

fn start(lab: &Lab, launcher: &[&str], args: &[&str]) -> RunningProgram {
    start_script(lab, launcher, FILE_CALLS, args)
}

/// Starts a Python script through the command `launcher`, and waits for its first line.
pub(crate) fn start_script(lab: &Lab, launcher: &[&str], script: &str, args: &[&str]) -> RunningProgram {
    start_script_as(lab, User::Worker, launcher, script, args)
}

pub(crate) fn start_script_as(
    lab: &Lab,
    user: User,
    launcher: &[&str],
    script: &str,
    args: &[&str],
) -> RunningProgram {
    let command = [launcher, &["python3", "-c", script], args].concat();
    let running = lab.node(1).exec(&Program::new(command[0]).args(&command[1..]).user(user)).unwrap();
    let has_started = running.wait_for_output(WAIT_TIMEOUT, |output| output.contains(&b'\n'));
    assert!(has_started.is_ok(), "{}", running.stderr_so_far());
    running
}

pub(crate) fn finish(lab: &Lab, running: RunningProgram) -> String {
    finish_within(lab, running, WAIT_TIMEOUT)
}

fn finish_within(lab: &Lab, mut running: RunningProgram, timeout: Duration) -> String {
    drop(running.stdin());
    let finished = running.finish(timeout).unwrap();
    let logs = || lab.nodes().iter().map(|node| node.logs()).collect::<String>();
    assert_eq!(finished.code, 0, "{}{}", String::from_utf8_lossy(&finished.stderr), logs());
    finished.text()
}

/// Runs the script through migrations and stops, and returns its output.
fn run_through_migrations(lab: &Lab, args: &[&str], migrations: usize) -> String {
    // nsenter stops when its child does, and is not continued with it, so a shell stands between them.
    let running = start(lab, &["sh", "-c", r#""$@"; exit"#, "sh"], args);
    let pid = running.child("python3", WAIT_TIMEOUT).unwrap().pid;
    let signal = |name| lab.node(1).run(&["kill", name, &pid.to_string()]).unwrap();
    for (index, to) in ["n2", "n3", "home"].into_iter().cycle().take(migrations).enumerate() {
        // A process that is stopped at home cannot leave.
        let is_stopped = index % 4 == 1 && to != "n2";
        is_stopped.then(|| signal("-STOP"));
        migrate(lab, pid, to);
        is_stopped.then(|| signal("-CONT"));
        let printed = running.output_so_far().len();
        let progress = running.wait_for_output(WAIT_TIMEOUT, |output| output.len() > printed + 50);
        assert!(progress.is_ok(), "{args:?}: {}{}", running.stderr_so_far(), lab.node(2).logs());
        if index == 0 {
            wait_for("answers from the cache", || call_counts(lab, pid).0 > 100);
        }
    }
    finish(lab, running)
}

/// Results, descriptor numbers and offsets equal those of a native run, wherever a migration or a stop falls.
fn compare_with_native_run(backend: Backend, kind: &str, migrations: usize) {
    let (lab, seed) = (cluster(backend, 3), Rng::new().below(1 << 30).to_string());
    let started = Instant::now();
    let migrated = run_through_migrations(&lab, &[kind, &seed], migrations);
    // The native run repeats all batches, which takes minutes in the long form.
    let timeout = WAIT_TIMEOUT + started.elapsed();
    let replay = start(&lab, &[], &[kind, &seed, &migrated.lines().count().to_string()]);
    let native = finish_within(&lab, replay, timeout);
    let difference = migrated.lines().zip(native.lines()).position(|(migrated, native)| migrated != native);
    assert_eq!(difference, None, "the first batch that differs, with seed {seed}");
}

pub(crate) fn random_file_calls_give_native_results_through_migrations(backend: Backend) {
    compare_with_native_run(backend, "random", by_tier(6, 15, 600));
}

pub(crate) fn file_calls_of_several_threads_give_native_results(backend: Backend) {
    compare_with_native_run(backend, "threads", by_tier(3, 9, 600));
}

pub(crate) fn captured_output_gives_native_results(backend: Backend) {
    compare_with_native_run(backend, "capture", by_tier(3, 9, 600));
}

pub(crate) fn racing_threads_never_get_each_others_descriptors(backend: Backend) {
    run_through_migrations(&cluster(backend, 3), &["race"], by_tier(6, 9, 600));
}

pub(crate) fn most_calls_of_test_runners_and_worker_threads_are_answered(backend: Backend) {
    let lab = cluster(backend, 2);
    // Check mode would forward what is answered.
    restart_agents(&lab, 1..=2, &[], &[("HOMING_FILE_CACHE", "on")]);
    for script in ["idle-capture", "worker-reads"] {
        let running = start(&lab, &[], &[script]);
        migrate(&lab, running.pid(), "n2");
        wait_for(script, || {
            let (answered, forwarded) = call_counts(&lab, running.pid());
            if has_snapshots_and_grants() { answered > 10 * forwarded + 1000 } else { forwarded > 1000 }
        });
        finish(&lab, running);
    }
}

/// A claim in the name of the node's first process stands for the user's other families.
pub(crate) fn the_caches_of_one_user_leave_room_for_another(backend: Backend) {
    let lab = cluster(backend, 2);
    let share_mib = (machine::procfs::memory_bytes() >> 24) * 2 / 3;
    let claims = "/run/homing/wardens/file-claims";
    let claim = format!("{claims}/{}-1-$(cut -d' ' -f22 /proc/1/stat)-0", User::Worker.id());
    for node in lab.nodes() {
        node.run(&["sh", "-ec", &format!("mkdir -p {claims}; truncate -s {share_mib} {claim}")]).unwrap();
        let [greedy, modest] = User::UNPRIVILEGED.map(|user| {
            let running = start_script_as(&lab, user, &[], FILE_CALLS, &["poll"]);
            migrate(&lab, running.pid(), "n2");
            running
        });
        wait_for("answers for the other user", || call_counts(&lab, modest.pid()).0 > 0);
        finish(&lab, modest);
        wait_for("forwarded calls", || call_counts(&lab, greedy.pid()).1 > 1000);
        assert_eq!(call_counts(&lab, greedy.pid()).0, 0, "with a full share at {}", node.name());
        node.run(&["sh", "-c", &format!("rm {claim}")]).unwrap();
        wait_for("answers once there is room", || call_counts(&lab, greedy.pid()).0 > 0);
        finish(&lab, greedy);
    }
}

pub(crate) fn the_caches_give_way_while_memory_is_short(backend: Backend) {
    let lab = cluster(backend, 2);
    let shell = |script| lab.node(2).run(&["sh", "-ec", script]).unwrap().text();
    shell("cat /proc/meminfo >/tmp/meminfo; mount --bind /tmp/meminfo /proc/meminfo");
    let running = start(&lab, &[], &["poll"]);
    migrate(&lab, running.pid(), "n2");
    let wait_for_answers = |are_answered| {
        let mut last = call_counts(&lab, running.pid());
        wait_for(if are_answered { "answers" } else { "the end of the answers" }, || {
            let counts = call_counts(&lab, running.pid());
            counts != last && (std::mem::replace(&mut last, counts).0 < counts.0) == are_answered
        });
    };
    let is_store_empty = || shell("cat /run/homing/wardens/pages/usage | wc -c") == "0";
    wait_for_answers(true);
    // With much less than a twentieth available, the guest would send the program home.
    shell(
        r#"awk '/^MemTotal/ { total = $2 } /^MemAvailable/ { sub($2, sprintf("%" length($2) "d", total / 20)) } 1' /tmp/meminfo >/tmp/short"#,
    );
    // Writing in place leaves no moment at which the file is incomplete.
    shell(r"cp /tmp/meminfo /tmp/enough; cat /tmp/short 1<>/tmp/meminfo");
    wait_for_answers(false);
    wait_for("an empty page store", is_store_empty);
    shell("cat /tmp/enough 1<>/tmp/meminfo");
    wait_for_answers(true);
    finish(&lab, running);
}

pub(crate) fn an_announced_change_is_never_missed(backend: Backend) {
    let rounds = number_from_env("HOMING_ROUNDS").unwrap_or(by_tier(300, 5000, 1_000_000));
    // On another guest the writer is half as fast, and its pipes and socket become direct channels.
    std::thread::scope(|scope| {
        for (writer_node, rounds) in [(None, rounds - rounds / 3), (Some("n3"), rounds / 3)] {
            scope.spawn(move || {
                race_with_announcements(&cluster(backend, 3), User::Worker, &[], writer_node, rounds)
            });
        }
    });
}

pub(crate) fn root_misses_no_announced_change() {
    race_with_announcements(
        &cluster(Backend::Namespaces, 2),
        User::Root,
        &[],
        None,
        repetitions(300, 100_000),
    );
}

/// The lab's containers lack `CAP_LEASE`, and their root can be on FUSE.
pub(crate) fn users_and_root_get_answers(backend: Backend) {
    let lab = cluster(backend, 2);
    lab.node(1).run(&["sh", "-ec", "mkdir /tmp/volume; mount -t tmpfs volume /tmp/volume"]).unwrap();
    for user in [User::Worker, User::Root] {
        let running = start_script_as(&lab, user, &["env", "TMPDIR=/tmp/volume"], FILE_CALLS, &["poll"]);
        migrate(&lab, running.pid(), "n2");
        wait_for("answers from the cache", || call_counts(&lab, running.pid()).0 > 100);
        finish(&lab, running);
    }
}

pub(crate) fn race_with_announcements(
    lab: &Lab,
    user: User,
    launcher: &[&str],
    writer_node: Option<&str>,
    rounds: usize,
) {
    let mut running = start_script_as(lab, user, launcher, FILE_CALLS, &["announce", &rounds.to_string()]);
    let writer = String::from_utf8(running.output_so_far()).unwrap().trim().parse().unwrap();
    writer_node.inspect(|node| migrate(lab, writer, node));
    migrate(lab, running.pid(), "n2");
    let mut stdin = running.stdin().unwrap();
    writeln!(stdin).unwrap();
    let limit = WAIT_TIMEOUT * u32::try_from(by_tier(1, 5, 200)).unwrap();
    let checked = running.wait_for_output(limit, |output| output.ends_with(b"no stale answer\n"));
    assert!(checked.is_ok(), "{}{}", running.stderr_so_far(), lab.node(2).logs());
    wait_for("answers from the cache", || call_counts(lab, running.pid()).0 > rounds as u64 / 2);
    drop(stdin);
    finish(lab, running);
}

/// The script checks that each descriptor refers to the file that it has opened, at the right offset.
pub(crate) fn a_descriptor_from_the_guest_survives_changes_of_its_file(backend: Backend) {
    let lab = cluster(backend, 2);
    for mode in ["on", "check"] {
        let running = start(&lab, &["env", &format!("HOMING_FILE_CACHE={mode}")], &["reopen"]);
        migrate(&lab, running.pid(), "n2");
        let lines = |output: &[u8]| output.split(|byte| *byte == b'\n').count();
        let goal = lines(&running.output_so_far()) + by_tier(8, 16, 1000);
        let progress = running
            .wait_for_output(WAIT_TIMEOUT * u32::try_from(repetitions(1, 25)).unwrap(), |output| {
                lines(output) > goal
            });
        assert!(progress.is_ok(), "{}{}", running.stderr_so_far(), lab.node(2).logs());
        // Nothing else in the script is answered that often.
        wait_for("answers from the cache", || call_counts(&lab, running.pid()).0 > 1500);
        finish(&lab, running);
    }
}

pub(crate) fn a_lowered_descriptor_limit_does_not_end_the_program(backend: Backend) {
    let lab = cluster(backend, 2);
    let mut running = start(&lab, &[], &["limit"]);
    migrate(&lab, running.pid(), "n2");
    let mut stdin = running.stdin().unwrap();
    writeln!(stdin).unwrap();
    running.wait_for_output(WAIT_TIMEOUT, |output| output.ends_with(b"known\n")).unwrap();
    let pid = running.pid().to_string();
    let limit = Program::new("prlimit").args(&["--nofile=3:", "--pid", &pid]).user(User::Worker);
    finish(&lab, lab.node(1).exec(&limit).unwrap());
    drop(stdin);
    finish(&lab, running);
}

pub(crate) fn the_file_cache_can_be_turned_off(backend: Backend) {
    let lab = cluster(backend, 3);
    restart_agents(&lab, 3..=3, &["--no-file-cache"], &[]);
    let homing = lab.node(1).homing_path().unwrap().display().to_string();
    let is_cached = |launcher: &[&str], to, reason: &str| {
        let running = start(&lab, launcher, &["poll"]);
        migrate(&lab, running.pid(), to);
        let mut counts = (0, 0);
        wait_for("many calls", || {
            counts = call_counts(&lab, running.pid());
            counts.0 + counts.1 > by_tier(500, 2000, 2000)
        });
        let why = || lab.node(1).homing(&["why", &running.pid().to_string()]).unwrap().text();
        wait_for(reason, || why().contains(reason));
        finish(&lab, running);
        counts.0 > 0
    };
    assert!(is_cached(&[&homing, "run", "--"], "n2", "answered at the guest"));
    assert!(!is_cached(
        &[&homing, "run", "--no-file-cache", "--"],
        "n2",
        "file cache: off, because it is turned off"
    ));
    assert!(!is_cached(&[], "n3", "file cache: off, because it is turned off"));
    assert!(lab.node(3).homing(&["doctor"]).unwrap().text().contains("turned off for this node"));
    let set_up = "cd /tmp; mkdir -m 711 ram shut; mount -t ramfs -o mode=777 ram ram; mkdir -m 777 shut/in";
    lab.node(1).run(&["sh", "-ec", set_up]).unwrap();
    is_cached(&["env", "TMPDIR=/tmp/ram"], "n2", "reports changes (only for the working directory)");
    is_cached(&["env", "TMPDIR=/tmp/shut/in"], "n2", "a directory on the path cannot be listed");
    // Such a program may be in a Landlock domain.
    assert!(!is_cached(
        &["setpriv", "--no-new-privs"],
        "n2",
        "file cache: off, because the program has no_new_privs"
    ));
    restart_agents(&lab, 1..=1, &["--no-file-cache"], &[]);
    assert!(!is_cached(&[], "n2", "file cache: off, because it is turned off"));

    let submit = ["submit", "--no-file-cache", "--home", "n1", "--", "printenv", "HOMING_FILE_CACHE"];
    let job = lab.node(1).homing(&submit).unwrap().text();
    assert_eq!(lab.node(1).homing(&["wait", &job]).unwrap().code, 0);
    assert_eq!(lab.node(1).homing(&["logs", &job]).unwrap().text(), "off");
}
