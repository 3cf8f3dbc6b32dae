//! Which descendants of a run are managed, and how `ps` shows them.

use cluster_tests::lab::{Lab, User, kill};
use cluster_tests::support::WAIT_TIMEOUT;

use crate::workers::observe::{
    homing_output, is_alive, lineage, proc_file, process, wait_until, wait_until_some,
};
use crate::workers::programs;
use crate::workers::shell::{NO_BALANCING, Shell, cluster, succeeded};

pub(crate) fn descendants_of_a_run_are_managed() {
    let lab = cluster(2, NO_BALANCING);
    daemons_are_found(&lab);
    a_run_marker_copied_by_another_user_is_ignored(&lab);
    the_alone_flag_manages_only_one_process(&lab);
    an_orphan_is_confined(&lab, "confined", "setsid");
    an_orphan_is_confined(&lab, "confined-nested", "homing run --");
    ps_shows_tree_job_and_migration_blocker(&lab);
}

/// One daemon starts while the agent runs, the other while no agent runs. The run's first process has exited by then.
fn daemons_are_found(lab: &Lab) {
    let (shell, home) = (Shell::new(lab, "daemons"), lab.node(1));
    let idle = format!("{}/idle", programs::DIRECTORY);
    shell.write(
        "daemon",
        &format!("{idle} first &\n(until [ -e go ]; do sleep 0.1; done; {idle} second &) &\n"),
    );
    shell.run("homing run -- sh -c 'setsid env -i /bin/sh daemon >/dev/null 2>&1 &'");
    let first = shell.pid("first");
    wait_until_managed(lab, first);

    kill(home.agent_pid().unwrap());
    wait_until(lab, "the agent to exit", || home.agent_pid().is_none());
    shell.write("go", "");
    let second = shell.pid("second");
    home.start_agent().unwrap();
    lab.wait_for_members().unwrap();
    for pid in [first, second] {
        wait_until_managed(lab, pid);
        let status = proc_file(lab, pid, "status");
        assert!(status.contains("\nTracerPid:\t0\n") && status.contains("\nSeccomp:\t0\n"), "{status}");
    }
    shell.stop();
    wait_until(lab, "the daemons to exit", || !is_alive(lab, first) && !is_alive(lab, second));
}

fn a_run_marker_copied_by_another_user_is_ignored(lab: &Lab) {
    let shell = Shell::new(lab, "mark");
    let run = shell.start("homing run -- idle owner");
    let mark = run_marker(lab, shell.pid("owner"));
    assert!(mark >= 1 << 62, "unexpected run marker {mark}");
    let other_user = "setpriv --reuid 64000 --regid 64000 --clear-groups";
    let copy = format!("{other_user} bash -c 'ulimit -S -x {mark} || exit; idle stranger & wait'");
    let copy = shell.start_as(User::Root, &copy);
    let stranger = shell.pid("stranger");
    assert_eq!(run_marker(lab, stranger), mark);
    assert_unmanaged(&shell, stranger);
    shell.finish(run);
    shell.finish(copy);
}

fn the_alone_flag_manages_only_one_process(lab: &Lab) {
    let shell = Shell::new(lab, "alone");
    let run = shell.start("homing run --alone -- sh -c 'idle child & wait'");
    let child = shell.pid("child");
    wait_until_managed(lab, run.pid());
    assert_unmanaged(&shell, child);
    shell.finish(run);
}

/// The orphan is started with `launcher`, which may make it a separate run.
fn an_orphan_is_confined(lab: &Lab, name: &str, launcher: &str) {
    let shell = Shell::new(lab, name);
    shell.write("orphan", OPENS_ON_SIGNAL);
    let mut run = shell.start(&format!("homing run --confine compute -- sh -c '{launcher} perl orphan &'"));
    let orphan = shell.pid("orphan");
    wait_until(lab, "the parent to exit", || run.has_exited().unwrap());
    wait_until_managed(lab, orphan);
    let why = shell.why(orphan);
    assert!(why["confined"].as_str().is_some_and(|profile| profile.contains("compute")), "{why}");
    shell.migrate(orphan, "n2");
    shell.run(&format!("kill -USR1 {orphan}"));
    assert_eq!(succeeded(&run.finish(WAIT_TIMEOUT).unwrap()), format!("errno {}", libc::EACCES));
}

fn ps_shows_tree_job_and_migration_blocker(lab: &Lab) {
    let shell = Shell::new(lab, "tree");
    shell.write("outer", "echo $$ >outer.pid\nmapped held &\nsh inner &\nwait\n");
    shell.write("inner", "echo $$ >inner.pid\nidle leaf &\nwait\n");
    let job = shell.submit("--array 7-7 -- sh outer");
    let task = format!("{job}_7");
    let [outer, inner, leaf, held] = ["outer", "inner", "leaf", "held"].map(|name| shell.pid(name));

    for (pid, parent) in [(inner, outer), (leaf, inner), (held, outer)] {
        let entry =
            wait_until_some(lab, "the descendant's parent and job to be listed", || lineage(lab, pid));
        assert!(entry["parent"] == parent && entry["job"] == task.as_str(), "{entry}");
    }
    let blocker = wait_until_some(lab, "the reason why the process cannot migrate", || {
        lineage(lab, held)?["hold"].as_str().map(str::to_owned)
    });
    assert!(blocker.contains("shared with a file"), "{blocker}");
    assert!(lineage(lab, leaf).unwrap()["hold"].is_null());
    assert_eq!(lineage(lab, held).unwrap()["hold_code"], "shared_file");
    let why: serde_json::Value =
        serde_json::from_str(&homing_output(lab, &["why", &held.to_string(), "--json"])).unwrap();
    assert_eq!(why["stay_code"].is_null(), why["stays_home"].is_null(), "{why}");

    let table = homing_output(lab, &["ps"]);
    let has_cell = |row: &str, cell: &str| row.split_whitespace().any(|word| word == cell);
    let row = |pid: u32| {
        let start = format!("{pid} ");
        table.lines().find(|row| row.trim_start().starts_with(&start)).unwrap_or_default()
    };
    assert!(has_cell(table.lines().next().unwrap(), "JOB"), "{table}");
    assert!([outer, inner, leaf, held].into_iter().all(|pid| has_cell(row(pid), &task)), "{table}");
    let commands = [(outer, "sh outer"), (inner, "sh inner"), (leaf, "/usr/bin/perl")];
    let [first, second, third] = commands.map(|(pid, command)| row(pid).find(command));
    assert!(
        first.is_some() && first < second && second < third,
        "commands should be indented by depth:\n{table}"
    );
    assert!(row(held).contains("cannot migrate: ") && !row(leaf).contains("cannot migrate"), "{table}");
    shell.stop();
    assert_eq!(shell.wait(&job), 0);
}

#[track_caller]
fn wait_until_managed(lab: &Lab, pid: u32) {
    wait_until(lab, &format!("process {pid} to be listed by ps"), || process(lab, pid).is_some());
}

/// Asserts that a process is not managed. Once the agent has found a descendant that started later, it has also
/// inspected this one.
#[track_caller]
fn assert_unmanaged(shell: &Shell<'_>, pid: u32) {
    let later = shell.start("homing run -- sh -c 'idle later & wait'");
    wait_until_managed(shell.lab, shell.pid("later"));
    assert!(is_alive(shell.lab, pid));
    assert_eq!(process(shell.lab, pid), None);
    shell.finish(later);
}

/// Returns a process's run marker, which is its soft `RLIMIT_LOCKS`.
fn run_marker(lab: &Lab, pid: u32) -> u64 {
    let limits = proc_file(lab, pid, "limits");
    let values = limits.lines().find_map(|line| line.strip_prefix("Max file locks")).unwrap();
    values.split_whitespace().next().unwrap().parse().unwrap()
}

const OPENS_ON_SIGNAL: &str = r#"
$SIG{USR1} = sub { print open(my $file, '<', '/etc/hostname') ? 'opened' : 'errno ' . ($! + 0); exit };
open my $file, '>', 'orphan.pid' or die "orphan.pid: $!";
print $file "$$\n";
close $file;
sleep 1 while 1;
"#;
