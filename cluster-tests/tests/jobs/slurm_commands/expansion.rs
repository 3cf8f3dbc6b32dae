//! Short inputs that expand to much work, memory or output.

use std::path::Path;

use cluster::queue::{Home, JobOwner, JobSpec};
use cluster_tests::harness::Tests;
use cluster_tests::lab::{Backend, User};
use cluster_tests::support::on_backends;
use protocol::api::job_client::JobClient;
use protocol::api::jobs::{JobRequest, JobResponse, NewJob};

use super::SlurmUser;
use crate::jobs::session::UserSession;

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let tests =
        on_backends(tests, &[], "expansion::a_job_with_long_lists_is_refused", long_lists_are_refused);
    let tests =
        on_backends(tests, &[], "expansion::the_agent_refuses_long_lists_itself", the_agent_checks_too);
    let tests = on_backends(tests, &[], "expansion::an_oversized_argument_names_its_limit", limits_are_named);
    let tests = on_backends(tests, &[], "expansion::unstarted_tasks_share_rows", unstarted_tasks_share_rows);
    on_backends(tests, &[], "expansion::a_listing_needs_less_memory_than_its_output", listings_are_streamed)
}

/// Runs each line with 500 MB of memory, and requires it to fail with its reason.
fn check_refusals(user: &SlurmUser, cases: &[(&str, &str)]) {
    for (line, reason) in cases {
        let prelude = "ulimit -d 488000; repeat() { yes -- \"$2\" | head -n $1 | paste -sd \"$3\"; }";
        let error = user.fails(&format!("{prelude}; {line}"));
        assert!(error.contains(reason), "{line}: {error:.400}");
    }
}

fn long_lists_are_refused(backend: Backend) {
    let user = SlurmUser::new(UserSession::new(backend, 1));
    user.ok("homing submit --hold --name a --node n1,n1 true");
    let nodes = "names in a job's list of nodes; the limit is 257";
    check_refusals(
        &user,
        &[
            ("homing submit --node $(repeat 30000 n1 ,) true", nodes),
            ("homing submit --not-node $(repeat 258 n2 ,) true", nodes),
            ("echo \"command = 'a'\nnode = '$(repeat 258 n1 ,)'\" >a.toml; homing submit a.toml", nodes),
            ("sbatch -w $(repeat 258 n1 ,) --wrap true", nodes),
            ("srun -x 'n[2-9999]' true", nodes),
            ("homing submit --label $(repeat 65 a ,) true", "labels or partitions of a job; the limit is 64"),
            ("sbatch -p $(repeat 65 a ,) --wrap true", "labels or partitions of a job; the limit is 64"),
            ("homing submit --after $(repeat 65 a ,) true", "limit is 64"),
            ("sbatch -o $(repeat 2049 %a '') --wrap true", "file name; the limit is 4096"),
            (
                "{ echo '#!/bin/sh'; repeat 1001 '#SBATCH -H' '\\n'; } | sbatch",
                "line 1002: there are too many options",
            ),
        ],
    );
    assert_eq!(user.ok("squeue -h -o %i"), "1");
}

/// A client of an earlier release checks nothing.
fn the_agent_checks_too(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let socket = format!("/proc/{}/root/run/homing/agent.sock", session.node().init_pid());
    let submit = async |repeats: usize| {
        let mut agent = JobClient::connect(Path::new(&socket)).await.unwrap();
        let Ok(JobResponse::SubmissionId(submission_id)) = agent.request(&JobRequest::SubmissionId).await
        else {
            panic!("the agent should issue a submission ID")
        };
        let mut spec = JobSpec::new(vec![b"true".to_vec()], b"/".to_vec(), Home::Any);
        spec.nodes = std::iter::repeat_n("n1".to_owned(), repeats).collect();
        let owner = JobOwner { uid: 0, gid: 0, groups: Vec::new(), name: None };
        let (after, after_any) = (Vec::new(), Vec::new());
        let job = NewJob { owner, spec, uses_default_home: true, memory_limit_bytes: None, after, after_any };
        agent.request(&JobRequest::Submit { submission_id, job: Box::new(job) }).await
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    runtime.block_on(submit(257)).unwrap();
    let refusal = runtime.block_on(submit(258)).unwrap_err().to_string();
    assert!(refusal.contains("the limit is 257"), "{refusal}");
}

fn limits_are_named(backend: Backend) {
    let ids = "job and task IDs, with all ranges expanded; the limit is 200000";
    check_refusals(
        &SlurmUser::new(UserSession::new(backend, 1)),
        &[
            ("scontrol show hostnames \"n[$(repeat 70000 0 '')]\"", "bytes in a host name; the limit is 255"),
            ("sinfo -n 'n[0-10000]'", "names in a host list; the limit is 10000"),
            ("squeue -j \"$(repeat 9000 '1_[0-99999]' ,)\"", ids),
            ("sacct $(repeat 3 '-j1_[0-99999]' ' ')", ids),
            ("scancel $(repeat 9000 '1_[0-99999]' ' ')", ids),
            ("scontrol hold $(repeat 9000 '1_[0-99999]' ' ')", ids),
            ("homing cancel $(repeat 9000 '1_[0-99999]' ' ')", ids),
            (
                "homing submit --on-end $(repeat 65537 a '') true",
                "--on-end has 65537 bytes, and the limit is 65536",
            ),
            ("homing show $(repeat 65537 a '')", "has length 65537, at most 65536"),
            ("squeue -o $(repeat 257 %4096i '')", "fields; the limit is 256"),
            ("sacct -P --delimiter $(repeat 4097 a '')", "delimiter; the limit is 4096"),
        ],
    );
}

fn unstarted_tasks_share_rows(backend: Backend) {
    let user = SlurmUser::new(UserSession::new(backend, 1));
    let colleague = SlurmUser::new(user.0.for_user(User::Colleague));
    user.ok("homing submit --hold --array 0-199998:2 true; homing cancel 1_4 1");
    assert_eq!(colleague.ok("sacct -anP -o JobID | head -3"), "1_[0,2,6-199998:2]\n1_4");
    let runs: Vec<_> = (0..65).map(|run| format!("{run}000-{run}998")).collect();
    user.ok(&format!("homing submit --hold --array {} true; homing cancel 2_1001", runs.join(",")));
    let rows = colleague.ok("sacct -anP -o JobID -j 2");
    assert!(rows.starts_with("2_[0-998]\n2_1000\n2_1001\n2_[1002-1998]\n"), "{rows:.200}");
    assert_eq!(rows.lines().count(), runs.len() + 2);
}

/// Each listing prints 80 MB, and may use 64 MiB.
fn listings_are_streamed(backend: Backend) {
    let user = SlurmUser::new(UserSession::new(backend, 1));
    user.ok("homing submit --hold --array 0-1999 true");
    let ids: Vec<_> = (0..2000).map(|index| format!("1_{index}")).collect();
    let sacct = format!("sacct -n -j '1_[0-1999]' -o JobID%-20{}", ",UID%4096".repeat(10));
    let squeue = format!("squeue -hr -o %20i{}", "%.4096U".repeat(10));
    for listing in [sacct, squeue] {
        let listed = user.ok(&format!("set -o pipefail; (ulimit -d 65536; {listing}) | cut -d ' ' -f 1"));
        assert!(listed.lines().eq(&ids), "{listing}: {listed:.200}");
    }
}
