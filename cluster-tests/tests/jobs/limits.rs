//! A job's limits and root's limits also apply to the processes and jobs that it starts or triggers.

use cluster_tests::lab::{Backend, User};
use cluster_tests::support::wait_for;

use crate::jobs::session::UserSession;

pub(crate) fn hooks_leftovers_and_requeues_obey_the_limits(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let root = session.for_user(User::Root);
    let hook_of = |job: &str| {
        assert_eq!(session.wait(job), 0);
        format!("end-of-{job}")
    };
    session.write("large.pl", "$x = 1; $x x= 8e7; sleep 300");
    let large = hook_of(&session.submit("--cpus 0 --mem-limit 40M --on-end 'perl large.pl' true"));
    let short = hook_of(&session.submit("--cpus 0 --time 3s --on-end 'sleep 300' true"));
    let earlier = session.submit("--cpus 0 --hold --on-end 'sleep 300' true");
    let endless = session.submit("--cpus 0 sleep 300");

    root.homing_ok("queue set --max-time 3s");
    session.homing_ok(&format!("resume {earlier}"));
    let earlier = hook_of(&earlier);
    let leaving = session.submit("--cpus 0 --on-end 'setsid sleep 4802 &' -- sh -c 'setsid sleep 4801 &'");
    assert_eq!(session.wait(&hook_of(&leaving)), 0);
    for hook in [&short, &earlier] {
        assert_eq!((session.wait(hook), session.job_json(hook)["time_limit_ms"].as_u64()), (124, Some(3000)));
    }
    assert_eq!(session.wait(&large), 137);
    wait_for("the leftover processes to end", || {
        session.node().run(&["pgrep", "-xf", "sleep 480[12]"]).is_err()
    });

    session.wait_for_state(&endless, "running");
    assert!(session.homing_fails(6, &format!("requeue {endless}")).contains("longest time limit"));
    root.homing_ok(&format!("requeue {endless}"));
}
