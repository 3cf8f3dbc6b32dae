//! A job is its whole process tree: signals, migrations and termination reach every descendant.

use cluster_tests::lab::{Backend, Lab, kill, turn_off_recovery};
use cluster_tests::support::restart_agents;

use crate::workers::lost_sharers::{home_warden_of, kill_home_agent};
use crate::workers::observe::{guest_of, is_alive, is_listed, job, note, report, wait_until};
use crate::workers::programs;
use crate::workers::shell::{NO_BALANCING, Shell, cluster};

pub(crate) fn kill_move_and_cancel_reach_all_processes_of_a_job() {
    let lab = cluster(2, NO_BALANCING);
    kill_reaches_all(&lab, "TERM", Sigterm::Obeyed, 143);
    kill_reaches_all(&lab, "KILL", Sigterm::Ignored, 137);
    move_migrates_all(&lab);
    leftovers_keep_running_until_cancelled(&lab);
}

/// The agents are restarted between SIGTERM and SIGKILL. Both jobs run concurrently, so that the test waits for the
/// grace period only once.
pub(crate) fn cancel_and_time_limit_kill_a_whole_job_across_an_agent_restart() {
    let lab = cluster(2, NO_BALANCING);
    let limited = Tree::submit(&lab, "limited", "--time-limit 10s", "exec idle leader", Sigterm::Ignored);
    let cancelled = Tree::submit(&lab, "cancelled", "", "exec idle leader", Sigterm::Ignored);
    limited.wait_for_sigterm();
    cancelled.shell.run(&format!("homing cancel {}", cancelled.job));
    cancelled.wait_for_sigterm();
    restart_agents(&lab, 1..=2, &[], &[]);

    for (tree, status) in [(&limited, 124), (&cancelled, 143)] {
        assert_eq!(tree.shell.wait(&tree.job), status, "{}", report(&lab));
        assert_eq!(
            tree.alive(),
            [0_u32; 0],
            "the status should be reported only after the last process has exited"
        );
    }
    limited.shell.wait_for_empty_guests();
}

/// As soon as it starts, the second attempt checks for surviving processes of the first.
pub(crate) fn no_process_of_an_attempt_survives_into_the_retry() {
    let lab = cluster(2, NO_BALANCING);
    let shell = Shell::new(&lab, "retry");
    shell.write("attempt", ATTEMPT);
    let tree = Tree::start(shell, "--retries 1 -- sh attempt", Sigterm::Ignored);
    tree.shell.write("fail", "");
    assert_eq!(tree.shell.wait(&tree.job), 0, "{}", report(&lab));
    assert_eq!(tree.shell.read("survivors"), format!("0 of {}\n", tree.pids.len()));
    tree.shell.wait_for_empty_guests();
}

pub(crate) fn a_job_is_lost_when_one_of_its_workers_is_lost() {
    turn_off_recovery();
    let lab = cluster(2, NO_BALANCING);
    let shell = Shell::new(&lab, "lost");
    // One script exits with status 0 as soon as its worker is gone; the other would go on with incomplete data.
    for (worker, script) in [
        ("first", "trap : TERM; idle first; exit 0"),
        ("second", "idle second | wc -l >count; echo published >result; idle rest"),
    ] {
        let id = shell.submit(&format!("-- sh -c '{script}'"));
        shell.migrate(shell.pid(worker), "n2");
        lab.node(2).guest_wardens().into_iter().for_each(kill);
        assert_eq!(shell.wait(&id), 75, "{}", report(&lab));
        assert_eq!(job(&lab, &id)["state"], "lost");
        assert!(note(&lab, &id).contains("lost with n2"), "{}", report(&lab));
    }
    assert_eq!([shell.read("count"), shell.read("result")], ["", ""]);
    // Neither the warden nor an agent can report this loss before the pipeline has ended.
    let id = shell.submit("-- sh -c 'idle third | cat'");
    shell.migrate(shell.pid("third"), "n2");
    kill_home_agent(&lab);
    kill(home_warden_of(&lab, shell.pid("third")));
    lab.node(1).start_agent().unwrap();
    assert_eq!(shell.wait(&id), 75, "{}", report(&lab));
    assert!(note(&lab, &id).contains("its home warden was killed"), "{}", report(&lab));
}

pub(crate) fn a_loss_is_reported_although_the_run_directory_is_full() {
    turn_off_recovery();
    let lab = cluster(2, NO_BALANCING);
    let shell = Shell::new(&lab, "full");
    let as_root = |script| lab.node(1).run(&["sh", "-c", script]).unwrap();
    as_root("mount -t tmpfs -o size=1m,mode=700 small /run/homing/wardens");
    let id = shell.submit("-- sh -c 'idle worker; exit 0'");
    shell.migrate(shell.pid("worker"), "n2");
    as_root("! cat /dev/zero >/run/homing/wardens/filler");
    lab.node(2).bodies().unwrap().into_iter().for_each(kill);
    assert_eq!(shell.wait(&id), 75, "{}", report(&lab));
    assert!(note(&lab, &id).contains("too full to record why"), "{}", report(&lab));
}

pub(crate) fn an_agent_restarts_although_the_run_directory_is_full(backend: Backend) {
    let lab = Lab::new(backend, 2).unwrap();
    lab.start_balancing(NO_BALANCING).unwrap();
    programs::install(lab.node(1));
    let shell = Shell::new(&lab, "full");
    let id = shell.submit("-- idle worker");
    shell.migrate(shell.pid("worker"), "n2");
    let fill = "mount -o remount,size=8m /run/homing && ! cat /dev/zero >/run/homing/filler";
    lab.node(1).run(&["sh", "-c", fill]).unwrap();
    restart_agents(&lab, 1..=1, &[], &[]);
    wait_until(&lab, "the worker to be listed", || guest_of(&lab, shell.pid("worker")).is_some());
    shell.migrate(shell.pid("worker"), "home");
    shell.stop();
    assert_eq!(shell.wait(&id), 0, "{}", report(&lab));
}

fn kill_reaches_all(lab: &Lab, signal: &str, sigterm: Sigterm, status: i32) {
    let tree = Tree::submit(lab, signal, "", "exec idle leader", sigterm);
    tree.shell.run(&format!("homing kill -s {signal} {}", tree.job));
    assert_eq!(tree.shell.wait(&tree.job), status);
    tree.wait_for_exit();
}

fn move_migrates_all(lab: &Lab) {
    let tree = Tree::submit(lab, "move", "", "exec idle leader", Sigterm::Obeyed);
    let count = tree.pids.len() + 1;
    wait_until(lab, "the job to list all its processes", || job(lab, &tree.job)["processes"] == count);
    // A worker that is already at the target must be pinned there like the others.
    tree.shell.migrate(tree.pids[0], "n2");
    tree.shell.run(&format!("homing unpin {}", tree.pids[0]));
    tree.shell.run(&format!("homing move -j {} n2", tree.job));
    assert!(tree.pids.iter().all(|&pid| tree.shell.why(pid)["pinned"] == true), "{}", report(lab));
    assert_eq!(lab.node(2).bodies().unwrap().len(), count, "{}", report(lab));
    wait_until(lab, "the job to list n2 as its only node", || {
        job(lab, &tree.job)["nodes"] == serde_json::json!(["n2"])
    });
    tree.shell.run(&format!("homing move -j {} home", tree.job));
    wait_until(lab, "all workers to come home", || tree.pids.iter().all(|&pid| guest_of(lab, pid).is_none()));
    assert_eq!(tree.alive(), tree.pids);
    tree.shell.stop();
    assert_eq!(tree.shell.wait(&tree.job), 0);
    tree.wait_for_exit();
}

fn leftovers_keep_running_until_cancelled(lab: &Lab) {
    let tree = Tree::submit(lab, "leftovers", "", "exit 0", Sigterm::Obeyed);
    assert_eq!(tree.shell.wait(&tree.job), 0);
    let expected = format!("{} processes left running", tree.pids.len());
    wait_until(lab, &expected, || note(lab, &tree.job).contains(&expected));
    assert!(is_listed(lab, &tree.job), "{}", report(lab));
    assert_eq!(tree.alive(), tree.pids);
    tree.shell.run(&format!("homing cancel {}", tree.job));
    tree.wait_for_exit();
    wait_until(lab, "the job to be removed from the list", || !is_listed(lab, &tree.job));
}

/// Whether a tree also has processes that ignore SIGTERM.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sigterm {
    Obeyed,
    Ignored,
}

/// A job whose descendants have left its process group, its session or their parents. Some of them run at `n2`.
struct Tree<'a> {
    shell: Shell<'a>,
    job: String,
    /// The descendants, without the job's first process.
    pids: Vec<u32>,
}

impl<'a> Tree<'a> {
    /// Submits a job whose shell starts the descendants and then runs `last`.
    fn submit(lab: &'a Lab, name: &str, flags: &str, last: &str, sigterm: Sigterm) -> Tree<'a> {
        Tree::start(Shell::new(lab, name), &format!("{flags} -- sh -c '. ./tree; {last}'"), sigterm)
    }

    /// Submits a job that sources the file `tree`.
    fn start(shell: Shell<'a>, arguments: &str, sigterm: Sigterm) -> Tree<'a> {
        let (mut script, mut names) =
            (TREE.to_owned(), vec!["session", "timeout", "timed", "orphan", "away"]);
        if sigterm == Sigterm::Ignored {
            script.push_str(IGNORING_SIGTERM);
            names.extend(["stubborn", "stubborn-away"]);
        }
        shell.write("tree", &script);
        let job = shell.submit(&format!("--cpus 0 {arguments}"));
        let pids = names.iter().map(|name| shell.pid(name)).collect();
        for name in names.iter().filter(|name| name.ends_with("away")) {
            shell.migrate(shell.pid(name), "n2");
        }
        Tree { shell, job, pids }
    }

    fn alive(&self) -> Vec<u32> {
        self.pids.iter().copied().filter(|&pid| is_alive(self.shell.lab, pid)).collect()
    }

    #[track_caller]
    fn wait_for_sigterm(&self) {
        let pid = self.shell.pid("session");
        wait_until(self.shell.lab, "SIGTERM to reach the process in another session", || {
            !is_alive(self.shell.lab, pid)
        });
    }

    #[track_caller]
    fn wait_for_exit(&self) {
        wait_until(self.shell.lab, "all descendants to exit", || self.alive().is_empty());
        self.shell.wait_for_empty_guests();
    }
}

/// A script that starts the descendants. timeout(1) creates its own process group.
const TREE: &str = "
setsid idle session &
timeout 1000 idle timed &
echo $! >timeout.pid
(setsid idle orphan &)
(setsid idle away &)
";

const IGNORING_SIGTERM: &str = "
(trap '' TERM; setsid idle stubborn & setsid idle stubborn-away &)
";

const ATTEMPT: &str = r#"
if [ "$HOMING_ATTEMPT" = 0 ]; then
    . ./tree
    until [ -e fail ]; do sleep 0.1; done
    exit 1
fi
alive=0 all=0
for pid in $(cat ./*.pid); do
    all=$((all + 1))
    if grep -qs '^State:.[^Z]' "/proc/$pid/status"; then alive=$((alive + 1)); fi
done
echo "$alive of $all" >survivors
"#;
