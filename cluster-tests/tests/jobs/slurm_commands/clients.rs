//! Unchanged clients of Slurm, which run the workflows in `programs/slurm_clients/` on three nodes.
//!
//! Load balancing is off, because it would leave such short jobs at home. The jobs migrate themselves instead.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use cluster_tests::harness::Tests;
use cluster_tests::lab::{Backend, Lab, ProgramOutput, User};
use cluster_tests::support::{is_full, wait_for};

use super::SlurmUser;
use crate::jobs::scripts::stderr;
use crate::jobs::session::UserSession;

mod nextflow;

pub(crate) fn add_tests(tests: Tests) -> Tests {
    let add = |tests: Tests, needs: &str, name: &str, run: fn(Backend)| {
        tests.on_if_installed(&[needs], Backend::Namespaces, &format!("slurm_clients::{name}"), run)
    };
    let tests =
        add(tests, "bash", "nextflows_commands_follow_its_rules", nextflow::commands_follow_its_rules);
    let tests = add(tests, &python("submitit"), "submitit_requeues_at_the_time_limit", submitit);
    if !is_full() {
        return tests;
    }
    let tests = add(tests, &python("dask"), "dask_jobqueue_reports_a_killed_worker", dask_jobqueue);
    let tests = add(tests, &python("snakemake"), "snakemake_reports_a_failed_rule", snakemake);
    let tests = add(tests, BATCHTOOLS, "batchtools_reports_a_failed_job", batchtools);
    add(tests, &python("lightning"), "lightning_trains_with_ddp", lightning)
}

fn submitit(backend: Backend) {
    let user = start_cluster(backend, &["with_submitit.py"]);
    let expected = "executor: slurm\n\
                    squares: [('n1', 1), ('n2', 4), ('n3', 9)]\n\
                    failed with: ValueError: bad sample\n\
                    attempts of job 1 ran as: ['1', '1']\n\
                    timed out: True\n\
                    states: 1=COMPLETED 2_0=COMPLETED 2_1=COMPLETED 2_2=COMPLETED 6=FAILED";
    assert_eq!(run_client(&user, 0, &format!("{} with_submitit.py", python("submitit"))).text(), expected);
}

fn dask_jobqueue(backend: Backend) {
    let user = start_cluster(backend, &["with_dask.py"]);
    let expected = "workers at: n1 n2 n3\n\
                    sum of squares: 8555\n\
                    killed the worker at n2: True\n\
                    the others continue: 10000";
    assert_eq!(run_client(&user, 0, &format!("{} with_dask.py", python("dask"))).text(), expected);
    assert_eq!(user.ok("sacct -nXP -S 2020-01-01 -s FAILED -o JobName,ExitCode"), "dask-worker|3:0");
}

fn snakemake(backend: Backend) {
    let user = start_cluster(backend, &["Snakefile"]);
    let flags = "--executor slurm --jobs 4 --keep-going --slurm-logdir logs \
                 --seconds-between-status-checks 1 --slurm-init-seconds-before-status-checks 1";
    let log = stderr(&run_client(&user, 1, &format!("{} -m snakemake {flags}", python("snakemake"))));
    assert_eq!(user.0.read_file("total"), "n1 1\nn2 4\nn3 9\n", "{log}");
    let jobs = user.ok("sacct -nXP -S 2020-01-01 -o Comment,State | sort");
    let expected = "rule_broken|FAILED\n\
                    rule_part_wildcards_1|COMPLETED\n\
                    rule_part_wildcards_2|COMPLETED\n\
                    rule_part_wildcards_3|COMPLETED\n\
                    rule_total|COMPLETED";
    assert_eq!(jobs, expected, "{log}");
    let failed = user.ok("sacct -nXP -S 2020-01-01 -s FAILED -o JobID");
    assert!(log.contains(&format!("SLURM-job '{failed}' failed, SLURM status is: 'FAILED'")), "{log}");
    assert!(log.contains("Error in rule broken") && !log.contains("Unable to retrieve"), "{log}");
}

fn batchtools(backend: Backend) {
    let user = start_cluster(backend, &["with_batchtools.R"]);
    let expected = "IDs: 1_1 1_2 1_3 5 6\n\
                    all succeeded: FALSE\n\
                    squares: n1 1 n2 4 n3 9\n\
                    failed: 4 bad sample\n\
                    killed: TRUE\n\
                    future: 1024 in job 7";
    assert_eq!(run_client(&user, 0, "Rscript with_batchtools.R").text(), expected);
    assert_eq!(user.ok("squeue -h -t all -j 6 -o %T"), "CANCELLED");
}

fn lightning(backend: Backend) {
    let user = start_cluster(backend, &["with_lightning.py"]);
    user.ok("mkdir logs");
    let step = format!("srun {} with_lightning.py", python("lightning"));
    run_client(&user, 0, &format!("sbatch -W -N 1 --ntasks-per-node 2 -o logs/ddp.log --wrap '{step}'"));
    for rank in 0..2 {
        let expected = format!("SLURMEnvironment: rank {rank} of 2, weight -1.5\n");
        assert_eq!(user.0.read_file(&format!("rank-{rank}")), expected);
    }
}

/// Starts three nodes, and copies these files of `programs/slurm_clients/` to the user's home directory.
fn start_cluster(backend: Backend, files: &[&str]) -> SlurmUser {
    let lab = Lab::new(backend, 3).unwrap();
    // dask and Lightning connect to the home by its name.
    let hosts = format!("127.0.0.1 localhost\n{} n1\n", lab.node(1).address());
    lab.node(1).write_file("/etc/hosts", hosts.as_bytes()).unwrap();
    lab.start_cluster_with_flags(&["--no-balance", "--part", "--cpus", "4"]).unwrap();
    let session = UserSession { lab: Arc::new(lab), user: User::Worker };
    let programs = Path::new(env!("CARGO_MANIFEST_DIR")).join("programs/slurm_clients");
    for file in files.iter().chain(&["migrate.sh"]) {
        session.write(file, &fs::read_to_string(programs.join(file)).unwrap());
    }
    SlurmUser::new(session)
}

/// Runs a client, asserts that it exits with `code`, and waits until it has no job left in the queue.
#[track_caller]
fn run_client(user: &SlurmUser, code: i32, line: &str) -> ProgramOutput {
    let session = &user.0;
    // batchtools needs USER, which a login sets.
    let environment = format!("USER={} PATH=\"$PWD/bin:$PATH\"", session.user.name());
    let client =
        session.start_as(session.user, &format!("env {environment} timeout {CLIENT_TIMEOUT_S} {line}"));
    let finished = client.finish(Duration::from_secs(CLIENT_TIMEOUT_S + 10)).unwrap();
    let logs = user.run("sacct -X; find logs -regex '.*\\.\\(log.*\\|out\\|err\\)' -exec tail -vn 30 {} +");
    println!("{}\n{}\n{}", finished.text(), stderr(&finished), logs.text());
    assert_eq!(finished.code, code, "{line}{}", session.logs());
    wait_for("the client's jobs to end", || user.ok("squeue -h").is_empty());
    finished
}

/// Returns the interpreter of the virtual environment in which `cluster-tests/install` has put a client.
fn python(client: &str) -> String {
    format!("/usr/local/lib/homing-tests/{client}/bin/python")
}

const BATCHTOOLS: &str = "/usr/lib/R/site-library/future.batchtools/DESCRIPTION";

/// Deadline for a whole workflow. The clients wait without deadlines of their own.
const CLIENT_TIMEOUT_S: u64 = 240;
