//! A node that is not a Raft server follows the log of one server, so its copy of the queue falls behind if that one
//! hangs. The tests cannot tell which one it is, and stop each in turn.

use cluster_tests::lab::{Backend, Lab, LabNode, ProgramOutput, User, resume, suspend};
use cluster_tests::support::{WAIT_TIMEOUT, wait_for};

use crate::jobs::scripts::stderr;
use crate::jobs::session::UserSession;

/// The other servers commit a submission and a cancellation, and then hang too, before the node can follow one of them.
pub(crate) fn committed_changes_take_effect_while_servers_hang(backend: Backend) {
    let (session, agents) = start_cluster(backend);
    // A round misses that state if it stops the wrong server first, or the others before their reply.
    let has_lagged = (0..3 * SERVERS).any(|round| change_jobs_while_servers_hang(&session, agents, round));
    assert!(has_lagged, "no round ended with the node behind the servers\n{}", session.logs());
}

/// Returns whether the node was behind the servers when both commands ended.
fn change_jobs_while_servers_hang(session: &UserSession, agents: [u32; SERVERS], round: usize) -> bool {
    let (witness, follower) = (&session.lab.nodes()[(round + 1) % SERVERS], session.lab.node(SERVERS + 1));
    let (array, leftover) = submit_array_with_leftover(follower, round);
    let job = (array.parse::<u64>().unwrap() + 1).to_string();
    let is_shown_at = |node| run(node, &["jobs", &job]).code == 0;

    suspend(agents[round % SERVERS]);
    let commands = [&["submit", "--", "true"][..], &["cancel", &array]]
        .map(|args| follower.start_homing_as(User::Worker, args).unwrap());
    wait_for("the other servers to commit both", || {
        is_shown_at(witness) && run(witness, &["jobs", &array]).text().contains("cancelled")
    });
    agents.into_iter().for_each(suspend);
    let [submitted, cancelled] = commands.map(|command| command.finish(WAIT_TIMEOUT).unwrap());
    let has_warned = stderr(&submitted).contains("this node cannot show it");
    let is_unconfirmed = stderr(&cancelled).contains("have handled the command");
    let waiter = has_warned.then(|| follower.start_homing_as(User::Worker, &["wait", &job]).unwrap());
    let shown = run(follower, &["jobs", &job]).code;
    if has_warned {
        assert_eq!(shown, UNDER_WAY, "{}", session.logs());
        check_answers_while_lagging(follower, &job, &array);
    }
    if cancelled.code == 0 || is_unconfirmed {
        wait_for("the leftover process to end", || !exists(follower, &leftover));
    }
    agents.into_iter().for_each(resume);

    for finished in [&submitted, &cancelled] {
        assert!([0, NO_QUORUM].contains(&finished.code), "{finished:?}\n{}", session.logs());
    }
    let is_honest = submitted.code != 0 || submitted.text() == job && (shown == 0 || has_warned);
    assert!(is_honest, "{submitted:?}\n{}", session.logs());
    session.lab.wait_for_members().unwrap();
    wait_for("the node to catch up", || is_shown_at(follower));
    assert_eq!(session.wait(&job), 0);
    if let Some(waiter) = waiter {
        let waited = waiter.finish(WAIT_TIMEOUT).unwrap();
        assert_eq!(waited.code, 0, "{waited:?}");
    }
    has_warned && is_unconfirmed
}

/// `job` is committed, but `node` lacks it. It has `array`.
fn check_answers_while_lagging(node: &LabNode, job: &str, array: &str) {
    let expect = |args: &[&str], code: i32, text: &str| {
        let finished = run(node, args);
        assert!(finished.code == code && stderr(&finished).contains(text), "{args:?}: {finished:?}");
    };
    expect(&["slurm", "squeue"], 1, "it is queued");
    expect(&["jobs"], UNDER_WAY, "it is queued");
    for (args, code) in
        [(&["cancel", job][..], UNDER_WAY), (&["slurm", "scancel", "-u", User::Worker.name()], 1)]
    {
        let as_root = node.homing(args).unwrap();
        assert!(as_root.code == code && stderr(&as_root).contains("it is queued"), "{args:?}: {as_root:?}");
    }
    expect(&["cancel", "--state", "waiting"], UNDER_WAY, "it is queued");
    expect(&["submit", "--after", job, "--", "true"], NO_QUORUM, "nothing was submitted");
    expect(
        &["slurm", "sbatch", "-d", &format!("afterok:{job}"), "--wrap", "true"],
        1,
        "nothing was submitted",
    );
    expect(&["submit", "--node", "typo", "--", "true"], NOT_FOUND, "there is no node typo");
    expect(&["wait", &format!("{array}_9")], NOT_FOUND, "has no task 9");
    expect(&["resume", array], NO_QUORUM, "may still take effect");
    let events = run(node, &["events"]).text();
    assert!(events.contains(&format!("has released job {array} (unconfirmed")), "{events}");
}

/// Submits three tasks: one has ended and left a process, one runs and one waits. Returns the job and that process's
/// directory in `/proc`.
fn submit_array_with_leftover(node: &LabNode, round: usize) -> (String, String) {
    let file = format!("/tmp/leftover{round}");
    let script = format!("test -e {file} && exec sleep infinity; sleep infinity & echo /proc/$! >{file}");
    let options = ["submit", "--cpus", "0", "--array", "0-2%1", "--node", node.name()];
    let submitted = run(node, &[&options[..], &["--", "sh", "-c", &script]].concat());
    assert_eq!(submitted.code, 0);
    let array = submitted.text();
    wait_for("the first task to end", || run(node, &["jobs", &array]).text().contains("left running"));
    (array, String::from_utf8(node.read_file(&file).unwrap()).unwrap().trim().to_owned())
}

fn exists(node: &LabNode, process: &str) -> bool {
    node.read_file(&format!("{process}/stat")).is_ok()
}

/// The node forwards a hold to the server at which the job was submitted.
pub(crate) fn a_forwarded_change_is_visible_while_servers_hang(backend: Backend) {
    let (session, agents) = start_cluster(backend);
    let follower = session.lab.node(SERVERS + 1);
    let endless = session.submit("--cpus 0 -- sleep infinity");
    for (index, agent) in agents.into_iter().enumerate() {
        let origin = &session.lab.nodes()[(index + 1) % SERVERS];
        let submitted = run(origin, &["submit", "--after", &endless, "--", "true"]);
        assert_eq!(submitted.code, 0);
        let job = submitted.text();
        wait_for("the node to learn of the job", || run(follower, &["jobs", &job]).code == 0);
        suspend(agent);
        // An election can take longer than a command waits.
        wait_for("the hold to succeed", || run(follower, &["hold", &job]).code == 0);
        let listed = run(follower, &["jobs", &job]).text();
        resume(agent);
        assert!(listed.contains("held"), "{listed}{}", session.logs());
        session.lab.wait_for_members().unwrap();
    }
    session.homing_ok(&format!("cancel {endless}"));
}

/// Starts the servers and one other node. Also returns the host PIDs of the servers' agents.
fn start_cluster(backend: Backend) -> (UserSession, [u32; SERVERS]) {
    let lab = Lab::new(backend, u8::try_from(SERVERS + 1).unwrap()).unwrap();
    lab.start_cluster_with_servers(SERVERS).unwrap();
    let agents = std::array::from_fn(|index| lab.nodes()[index].agent_pid().unwrap());
    let session = UserSession::in_lab(lab);
    session.wait_for_voter_count(SERVERS);
    (session, agents)
}

/// Runs `homing` as an ordinary user.
fn run(node: &LabNode, args: &[&str]) -> ProgramOutput {
    node.start_homing_as(User::Worker, args).unwrap().finish(WAIT_TIMEOUT).unwrap()
}

const SERVERS: usize = 3;

const NOT_FOUND: i32 = 3;

/// Exit code of a command whose outcome is unknown.
const NO_QUORUM: i32 = 5;

/// Exit code for a job that is queued, but that the node cannot show yet.
const UNDER_WAY: i32 = 7;
