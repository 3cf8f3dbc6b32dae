//! Sharing a cluster between users: fair share, caps and GPUs.

use cluster_tests::lab::{Backend, User};
use cluster_tests::support::{restart_agents, wait_for};
use serde_json::Value;

use crate::jobs::admin::homing_at;
use crate::jobs::session::UserSession;

/// The node prefetches tasks while they are short. Once they block, those must neither start nor stay claimed.
pub(crate) fn prefetched_tasks_wait_again_when_tasks_become_long(backend: Backend) {
    let session = UserSession::new(backend, 1);
    restart_agents(&session.lab, 1..=1, &["--part", "--cpus", "2"], &[]);
    wait_for("the node to offer two cores", || json(&session, "nodes")["nodes"][0]["cpus"] == 2);
    let script = "echo $HOMING_TASK.$HOMING_ATTEMPT >>starts
        [ $HOMING_TASK -lt 40 ] || until [ -e go ]; do sleep 0.01; done";
    session.write("task", script);
    let idle = session.homing_ok("metrics");
    for state in ["waiting", "running"] {
        assert!(idle.contains(&format!("homing_tasks_{state}{{user=\"root\"}} 0")), "{idle}");
    }
    let job = session.submit("--array 0-59 -- sh task");
    let starts = || session.read_file("starts").lines().map(str::to_owned).collect::<Vec<_>>();
    // Only the metrics count the tasks that are still claimed.
    let two_claims = format!("homing_tasks_running{{user=\"{}\"}} 2", session.user.name());
    wait_for("two tasks to block and the others to wait", || {
        starts().len() >= 42 && session.homing_ok("metrics").lines().any(|line| line == two_claims)
    });
    assert_eq!(json(&session, "queue show")["users"][0]["running"], 2);
    assert_eq!(counts(&session, &job), (2, 18));
    assert_eq!(starts().len(), 42, "no task should start without a free core");
    session.write("go", "");
    assert_eq!(session.wait(&job), 0, "{}", session.logs());
    let (mut started, mut expected) =
        (starts(), (0..60).map(|index| format!("{index}.0")).collect::<Vec<_>>());
    started.sort();
    expected.sort();
    assert_eq!(started, expected, "each task should start once, as its first attempt");
}

pub(crate) fn a_second_user_is_next_and_caps_apply(backend: Backend) {
    let first = UserSession::new(backend, 1);
    restart_agents(&first.lab, 1..=1, &["--part", "--cpus", "2"], &[]);
    let (second, root) = (first.for_user(User::Colleague), first.for_user(User::Root));
    wait_for("the node to offer two cores", || json(&first, "nodes")["nodes"][0]["cpus"] == 2);
    let many = first.submit("--priority 100 --array 0-199 -- sleep 4250");
    wait_for("the first user to fill the node", || counts(&first, &many) == (2, 198));
    let one = second.submit("-- sleep 4251");
    let holder = format!("{} has 2 cores", first.user.name());
    assert!(note(&second, &one).contains(&holder), "{}", note(&second, &one));
    first.homing_ok(&format!("cancel {many}_0"));
    second.wait_for_state(&one, "running");
    assert_eq!(counts(&first, &many), (1, 198), "the second user should get the first free core");

    assert!(first.homing_fails(4, "queue cap --cpus none").contains("only root"));
    root.homing_ok("queue cap --cpus 1");
    root.homing_ok(&format!("queue cap --user {} --cpus 3", second.user.name()));
    assert_eq!(json(&first, "queue show")["default_caps"]["cpus"], 1);
    assert!(first.homing_fails(6, "submit --cpus 2 -- true").contains("cap of 1 core"));
    second.homing_ok(&format!("cancel {one}"));
    assert_eq!(second.wait(&one), 143);
    let coreless = second.submit("--cpus 0 --array 0-9 -- sleep 4252");
    wait_for("the second user to reach their cap", || counts(&second, &coreless) == (3, 7));
    assert!(note(&second, &coreless).contains("cap of 3 cores"), "{}", note(&second, &coreless));
    assert_eq!(counts(&first, &many), (1, 198), "the free core should stay unused");
    root.homing_ok(&format!("cancel {many} {coreless}"));
    assert_eq!((first.wait(&many), second.wait(&coreless)), (143, 143));

    root.homing_ok("queue set --mem-is-limit yes --default-mem 64M");
    let limited = first.submit("-- true");
    assert_eq!(first.job_json(&limited)["memory_limit_bytes"], 64 << 20);
    assert_eq!(first.wait(&limited), 0);
}

pub(crate) fn each_task_has_its_own_gpus_across_agent_restarts(backend: Backend) {
    let session = UserSession::new(backend, 2);
    let restart = || restart_agents(&session.lab, 1..=1, &["--resource", "gpu=[a,b,c,d]"], &[]);
    restart();
    wait_for("n1 to declare its GPUs", || json(&session, "queue show")["devices"][0]["total"] == 4);
    assert!(session.homing_fails(6, "submit --gpus 5 -- true").contains("4 GPUs, it needs 5"));
    let without =
        session.submit("--env CUDA_VISIBLE_DEVICES=a -- sh -c 'echo [${CUDA_VISIBLE_DEVICES-all}]'");
    assert_eq!((session.wait(&without), session.homing_ok(&format!("logs {without}"))), (0, "[]".into()));

    wait_for("n2 to learn of the GPUs", || {
        homing_at(session.lab.node(2), session.user, "queue show").1.contains("gpu")
    });
    let (_, text) =
        homing_at(session.lab.node(2), session.user, "submit --wait --gpus 1 --workdir /missing -- true");
    assert!(text.contains("--home any (n2: 0 GPUs") && text.contains("at its home, n1"), "{text}");
    session.write("task", GPU_TASK);
    let job = session.submit("--cpus 0 --gpus 2 --array 0-2 --env CUDA_VISIBLE_DEVICES=9 -- sh task");
    let gpus_of = |index: u32| {
        let read = || session.read_file(&format!("gpus{index}"));
        wait_for(&format!("task {index} to start"), || read().ends_with('\n'));
        read()
    };
    let before = [gpus_of(0), gpus_of(1)];
    let mut sorted = before.clone();
    sorted.sort();
    assert_eq!(sorted, ["a,b a,b\n", "c,d c,d\n"]);

    restart();
    assert!(note(&session, &job).contains("n1 has 0 GPUs free"), "{}", note(&session, &job));
    assert_eq!(counts(&session, &job), (2, 1));
    let task = format!("{job}_0");
    session.wait_for_state(&task, "running");
    wait_for("the task to be managed", || {
        let pid = session.job_json(&task)["pid"].clone();
        json(&session, "ps")["processes"].as_array().unwrap().iter().any(|process| process["pid"] == pid)
    });
    let refused = session.homing(&format!("move -j {task} n2"));
    let reason = String::from_utf8_lossy(&refused.stderr);
    assert!(refused.code != 0 && reason.contains("devices"), "{reason}");

    let why = session.homing(&format!("why {}", session.job_json(&task)["pid"])).text();
    assert!(why.contains("its job holds 2 GPUs"), "{why}");
    assert!(session.homing_ok("nodes").contains("4 of 4 in use"));
    wait_for("the metrics", || {
        session.homing_ok("metrics").contains("homing_node_gpus_in_use{node=\"n1\"} 4")
    });

    session.write("go1", "");
    assert_eq!(gpus_of(2), before[1]);
    session.write("go0", "");
    session.write("go2", "");
    assert_eq!(session.wait(&job), 0, "no two processes should hold the same GPUs: {}", session.logs());
    let run_ms = json(&session, "jobs --all")["jobs"].as_array().unwrap().last().unwrap()["usage"]["run_ms"]
        .as_u64()
        .unwrap();
    let total = &json(&session, "report")["total"];
    assert!(
        (2 * run_ms..=2 * total["run_ms"].as_u64().unwrap()).contains(&total["gpu_ms"].as_u64().unwrap()),
        "{total}"
    );
}

/// Locks its GPUs, and leaves a process running that has inherited the lock. It fails if they are locked already.
const GPU_TASK: &str = r#"
exec 9>"lock.$CUDA_VISIBLE_DEVICES"
flock -n 9 || is_shared=1
sleep 4253 &
echo "$CUDA_VISIBLE_DEVICES $ROCR_VISIBLE_DEVICES" >"gpus$HOMING_TASK"
until [ -e "go$HOMING_TASK" ]; do sleep 0.02; done
exit "${is_shared:-0}"
"#;

fn json(session: &UserSession, verb: &str) -> Value {
    serde_json::from_str(&session.homing_ok(&format!("{verb} --json"))).unwrap()
}

/// Returns the row of a whole job, even if it is an array.
fn row(session: &UserSession, job: &str) -> Value {
    json(session, "jobs")["jobs"].as_array().unwrap().iter().find(|row| row["id"] == job).unwrap().clone()
}

fn note(session: &UserSession, job: &str) -> String {
    row(session, job)["note"].as_str().unwrap().to_owned()
}

/// Returns the numbers of running and of waiting tasks.
fn counts(session: &UserSession, job: &str) -> (u64, u64) {
    let row = row(session, job);
    (row["running"].as_u64().unwrap(), row["waiting"].as_u64().unwrap())
}
