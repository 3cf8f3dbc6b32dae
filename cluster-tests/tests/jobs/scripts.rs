//! Scripts with directives, failed tasks, and a workflow manager.

use cluster_tests::lab::{Backend, ProgramOutput, User, homing};

use crate::jobs::session::{LONG_SLEEP, UserSession};

pub(crate) fn scripts_run_with_their_directives(backend: Backend) {
    let session = UserSession::new(backend, 1);
    // No file here has the x bit.
    let script = "#!/bin/bash\n#HOMING --env 'WORD=a b' --env N=1\n#SBATCH --array=1-3\necho $WORD $N $1 ${BASH_VERSION:+bash}\nexit 3\n";
    session.write("job.sh", script);
    let submitted = session.homing("submit --wait --env N=2 job.sh x");
    assert!(submitted.code == 3 && stderr(&submitted).contains("--sbatch"), "{submitted:?}");
    assert_eq!(session.homing_ok(&format!("logs {}", submitted.text())), "a b 2 x bash");

    session.write("true", "#!/bin/sh\nexit 9\n");
    assert_eq!(session.homing("submit --wait true").code, 0, "the program in PATH should run");
    assert_eq!(session.homing("submit --wait ./true").code, 9);

    let script = "#!/bin/sh\n#SBATCH -J fit --array=1,2,5 --time=10\n#SBATCH -o %x-%A-%a.log --partition=short\n\
                  echo $SLURM_JOB_ID $SLURM_ARRAY_TASK_ID $SLURM_ARRAY_TASK_COUNT $SLURM_CPUS_PER_TASK\necho e >&2\n";
    session.write("fit.sbatch", script);
    let submitted = session.homing("submit --wait --sbatch fit.sbatch");
    assert_eq!(submitted.code, 0, "{submitted:?}");
    assert!(session.homing_ok(&format!("show {}", submitted.text())).contains("partition   short"));
    let job = submitted.text();
    for (number, index) in (job.parse::<u64>().unwrap() + 1..).zip([1, 2, 5]) {
        let expected = format!("{number} {index} 3 1\ne\n");
        assert_eq!(session.read_file(&format!("fit-{job}-{index}.log")), expected);
    }

    for (line, warning) in [
        ("no-such-program", "no program no-such-program"),
        ("--workdir /nope pwd", "no directory /nope"),
        ("--timeout 1m pwd", "--time-limit"),
    ] {
        let submitted = session.homing(&format!("submit {line}"));
        assert!(submitted.code == 0 && stderr(&submitted).contains(warning), "{line}: {submitted:?}");
    }
    assert_eq!(
        session.homing(&format!("submit --wait --time 100ms sleep {}", LONG_SLEEP.as_secs())).code,
        124
    );
    session.write(
        "all.sh",
        "#!/bin/sh\n#SBATCH --exclusive -o all.out\necho $HOMING_CPUS $SLURM_CPUS_ON_NODE\n",
    );
    assert_eq!(session.homing("submit --wait --sbatch all.sh").code, 0);
    let of_submit = session.read_file("all.out");
    assert_eq!(session.homing("slurm sbatch --wait all.sh").code, 0);
    assert_eq!(session.read_file("all.out"), of_submit);
    session.write("bad.sh", "#!/bin/sh\n#HOMING --cpus two\n");
    assert!(session.homing_fails(2, "submit bad.sh").contains("line 2"));
}

pub(crate) fn failed_tasks_are_found_and_run_again(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let (colleague, root) = (session.for_user(User::Colleague), session.for_user(User::Root));
    let script =
        "echo first\necho $HOMING_TASK $WORD\ncase $HOMING_TASK in 1|2|5) test -e fixed || exit 3; esac\n";
    session.write("task.sh", script);
    let job = session.submit("--array 0-5 --env WORD=secret --mem-limit 1G task.sh");
    let waited = session.homing(&format!("wait {job}"));
    let named: Vec<u32> =
        (0..6).filter(|at| stderr(&waited).contains(&format!("{job}_{at} failed"))).collect();
    assert_eq!((waited.code, named), (3, vec![1, 2, 5]), "{waited:?}");
    assert!(stderr(&session.homing("jobs")).contains(&format!("last hour: {job};")));
    assert_eq!(stderr(&colleague.homing("jobs")), "");
    assert_eq!(
        listed_ids(&session, &format!("{job} --state done")),
        [0, 3, 4].map(|at| format!("{job}_{at}"))
    );
    assert_eq!(listed_ids(&root, "--user worker --state failed --since 1h"), [job.as_str()]);
    assert!(
        listed_ids(&root, "--before 1h").is_empty() && listed_ids(&root, "--all -u colleague").is_empty()
    );

    for other in [&colleague, &root] {
        assert!(!other.homing_fails(4, &format!("rerun {job}")).contains("secret"));
    }
    session.write("fixed", "");
    let again = session.homing_ok(&format!("rerun {job} --failed --wait"));
    assert_eq!(session.homing_ok(&format!("logs --tail 1 {again}")), "1 secret\n2 secret\n5 secret");
    assert_eq!(session.job_json(&again)["memory_limit_bytes"], 1 << 30);
    assert!(session.homing_fails(6, &format!("rerun {again} --failed")).contains("none of its tasks"));

    session.write("lines", "echo a\ntest -e repaired && echo b $HOMING_TASK\necho c\n");
    let batch = session.submit("--batch lines");
    assert_eq!(session.wait(&batch), 1);
    session.write("repaired", "");
    let again = session.homing_ok(&format!("rerun {batch} --failed --wait"));
    assert_eq!(session.homing_ok(&format!("logs {again}")), "b 1");

    check_cancel_selects_only_the_callers_jobs(&session);
}

fn check_cancel_selects_only_the_callers_jobs(session: &UserSession) {
    let bystander = session.start_bystander();
    let running = session.submit(&format!("--cpus 0 sleep {}", LONG_SLEEP.as_secs()));
    session.wait_for_state(&running, "running");
    let waiting = session.submit(&format!("--after-any {running} true"));
    assert!(session.homing_fails(6, &format!("rerun {running}")).contains("not finished"));
    session.for_user(User::Root).homing_ok("cancel --all");
    session.homing_fails(4, "cancel --user colleague");
    session.homing_ok("cancel --state waiting");
    assert_eq!(session.wait(&waiting), 143);
    assert_eq!(session.job_json(&running)["state"], "running");
    session.homing_ok("cancel --all");
    assert_eq!(session.wait(&running), 143);
    bystander.finish(session);
}

pub(crate) fn snakemake_runs_a_workflow(backend: Backend) {
    let session = UserSession::new(backend, 1);
    let workflow = r#"
rule total:
    input: expand("part-{n}", n=[1, 2])
    output: "total"
    shell: "cat {input} >{output}"

rule part:
    output: "part-{n}"
    shell: "echo {wildcards.n} ${{HOMING_JOB:+in a job}} >{output}"

rule broken:
    output: "never"
    shell: "exit 3"
"#;
    session.write("Snakefile", workflow);
    let submit = format!("{} submit --wait --cpus {{threads}}", homing().unwrap().display());
    // With CI=true, Snakemake polls its jobs every second instead of every ten.
    let run = |target: &str| {
        let line = format!("env CI=true snakemake {target} --jobs 2 --cluster-sync '{submit}'");
        session.run_as(session.user, &line)
    };
    let finished = run("total");
    assert_eq!(finished.code, 0, "{}", stderr(&finished));
    assert_eq!(session.read_file("total"), "1 in a job\n2 in a job\n");
    assert_eq!(listed_ids(&session, "--state done").len(), 3);
    assert_ne!(run("never").code, 0, "Snakemake should notice the failed job");
    assert_eq!(listed_ids(&session, "--state failed").len(), 1);
}

/// Returns the IDs that `homing jobs` lists with these arguments.
fn listed_ids(session: &UserSession, arguments: &str) -> Vec<String> {
    let listed = session.homing_ok(&format!("jobs --json {arguments}"));
    let listed: serde_json::Value = serde_json::from_str(&listed).unwrap();
    listed["jobs"].as_array().unwrap().iter().map(|row| row["id"].as_str().unwrap().to_owned()).collect()
}

pub(crate) fn stderr(output: &ProgramOutput) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}
