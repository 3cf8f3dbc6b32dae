//! Slurm's commands, called through links as workflow managers call them.

use cluster_tests::lab::{Backend, ProgramOutput, User, homing};
use cluster_tests::support::wait_for;

use crate::jobs::scripts::stderr;
use crate::jobs::session::UserSession;

pub(crate) mod clients;
pub(crate) mod expansion;
pub(crate) mod steps;

/// A user whose `PATH` has the links.
struct SlurmUser(UserSession);

impl SlurmUser {
    fn new(session: UserSession) -> SlurmUser {
        let links = "for name in sbatch squeue sacct scancel sinfo scontrol srun sacctmgr sshare homing; do ln -s $0 bin/$name; done";
        let line = format!("sh -ec 'mkdir -p bin; {links}' {}", homing().unwrap().display());
        assert_eq!(session.run_as(session.user, &line).code, 0);
        SlurmUser(session)
    }

    fn run(&self, script: &str) -> ProgramOutput {
        self.0.write("command", script);
        self.0.run_as(self.0.user, "env PATH=\"$PWD/bin:$PATH\" bash -e command")
    }

    #[track_caller]
    fn ok(&self, script: &str) -> String {
        let finished = self.run(script);
        assert_eq!(finished.code, 0, "{script}: {finished:?}{}", self.0.logs());
        finished.text()
    }

    #[track_caller]
    fn fails(&self, script: &str) -> String {
        let finished = self.run(script);
        assert!(finished.code != 0 && finished.output.is_empty(), "{script}: {finished:?}");
        stderr(&finished)
    }

    /// Submits a bash script from standard input, and returns the job's number.
    #[track_caller]
    fn submit(&self, flags: &str, script: &str) -> String {
        self.ok(&format!("sbatch --parsable {flags} <<'END'\n#!/bin/bash\n{script}\nEND"))
    }

    #[track_caller]
    fn wait_for_state(&self, job: &str, state: &str) {
        wait_for(&format!("job {job} to be {state}"), || {
            self.ok(&format!("sacct -nXP -o State -j {job}")) == state
        });
    }
}

pub(crate) fn slurms_commands_submit_and_report_jobs(backend: Backend) {
    let user = SlurmUser::new(UserSession::new(backend, 2));
    // dask-jobqueue deletes its script at once, and batchtools takes the fourth word of both streams.
    user.0.write(
        "gone.sh",
        "#!/bin/sh\n#SBATCH -J a_b --out=%x.%u.%N.%3j -p any\necho $1 ${SLURM_NTASKS-unset}\nsleep 321 &\n",
    );
    assert_eq!(user.ok("sbatch gone.sh x 2>&1; rm gone.sh"), "Submitted batch job 1");
    user.wait_for_state("1", "COMPLETED");
    assert_eq!(user.0.read_file("a_b.worker.n1.001"), "x unset\n");
    assert_eq!(user.0.count_processes("sleep 321"), 0);

    let array = user.submit(
        "-H -J a_b --array=0-3%2 -o all.log --open-mode=append",
        "echo $SLURM_ARRAY_TASK_ID; exit $((SLURM_ARRAY_TASK_ID % 2))",
    );
    let last = user.submit("-J a_b -d singleton", "sort all.log");
    assert_eq!(
        user.ok("squeue -h -o '%i %t %r'"),
        format!("{array}_[0-3%2] PD JobHeldUser\n{last} PD Dependency")
    );
    assert_eq!(user.ok("squeue -hr --user=worker --states=PD,CF -o %i").lines().count(), 5);
    assert!(user.fails("homing cancel a_b").contains("several"));
    user.ok(&format!("scancel {array}_2; scontrol release {array}"));
    user.wait_for_state(&last, "COMPLETED");
    assert_eq!(user.0.read_file(&format!("slurm-{last}.out")), "0\n1\n3\n");
    let expected = "JobID|JobIDRaw|State|ExitCode\n2_0|3|COMPLETED|0:0\n2_1|4|FAILED|1:0\n2_2|5|CANCELLED by 1000|0:0\n2_3|6|FAILED|1:0";
    assert_eq!(
        user.ok(&format!("sacct -X --parsable2 -o JobID,JobIdRaw,State,ExitCode -j {array}")),
        expected
    );
    assert_eq!(
        user.ok("sacct -nP --name a_b -S 2020-01-01T00:00 -E now -o JobID,NodeList -j 4"),
        "2_1|n1\n2_1.batch|n1"
    );
    assert_eq!(user.ok("squeue --noheader -o '%i %t' -t all -j 1"), "1 CD");
    assert_eq!(user.ok("squeue -h; scancel 1 999"), "");
    assert_eq!(user.run("sbatch -W --wrap 'exit 7'").code, 7);

    for (line, reason) in [
        ("sbatch --cpus-per-taks=2 --wrap true", "--cpus-per-taks"),
        ("sbatch -N 2 --wrap true", "one node"),
        ("sbatch -a 1-2 -o one.log --wrap true", "overwrite"),
        ("sbatch -J $'a\\nb' --wrap true", "control characters"),
        ("printf '#!/bin/sh\\n#SBATCH -t soon\\n' | sbatch", "line 2"),
        ("echo true | sbatch", "#!"),
        ("printf '#!/bin/sh\\rtrue\\r' | sbatch", "line breaks"),
        ("echo '#SBATCH -c 1 \u{2014}mem=1G' | homing submit --sbatch -", "mem=1G"),
        ("srun -N 2 true", "one node"),
    ] {
        assert!(user.fails(line).contains(reason), "{line}");
    }
    check_privacy(&user);
    check_partitions(&user);
}

fn check_privacy(user: &SlurmUser) {
    let job = user.submit("-H -J 'x|y z' --comment secret -o secret.log -A secret", "true");
    let show = format!(
        "scontrol show job {job}; squeue -O Name:,Comment:,Account:,STDOUT:,Command:; sacct -aP -o Comment,Account; homing show {job}"
    );
    assert!(user.ok(&show).contains("secret"));
    let colleague = SlurmUser::new(user.0.for_user(User::Colleague));
    let shown = colleague.ok(&show);
    assert!(shown.contains("JobName=x|y_z") && !shown.contains("secret"), "{shown}");
    assert_eq!(colleague.ok(&format!("sacct -nP -j {job} -o JobName,State")), "x_y z|PENDING");
    assert!(colleague.fails(&format!("scancel {job}")).contains("belongs to worker"));
    colleague.ok("scancel --name 'x|y z'");
    user.wait_for_state(&job, "PENDING");
    user.ok("scancel --me -t PENDING");
    user.wait_for_state(&job, "CANCELLED by 1000");
}

fn check_partitions(user: &SlurmUser) {
    let root = user.0.for_user(User::Root);
    root.homing_ok("queue label far n2");
    root.homing_ok("queue set --max-time 1h");
    assert_eq!(user.ok("sinfo -h -o '%P %l %N'"), "main* 1:00:00 n1,n2\nfar 1:00:00 n2");
    assert!(user.fails("sbatch -p near --wrap true").contains("near"));
    assert!(user.fails("sbatch -t 61 --wrap true").contains("longest time limit"));
    let job = user.submit("-p far -D /tmp -o /dev/null", "true");
    user.wait_for_state(&job, "COMPLETED");
    assert_eq!(user.ok(&format!("sacct -nXP -j {job} -o Partition,NodeList,Timelimit")), "far|n2|01:00:00");
}

pub(crate) fn srun_runs_steps_that_save_their_work_and_requeue(backend: Backend) {
    let user = SlurmUser::new(UserSession::new(backend, 2));
    let steps = "srun -l sh -c 'echo $SLURM_PROCID/$SLURM_NTASKS' | sort\n\
                 srun -o rank.%t sh -c 'echo $SLURM_LOCALID; exit $((SLURM_PROCID * 3))' 2>/dev/null; echo $? $(cat rank.*)\n\
                 env -u SLURM_CPUS_ON_NODE srun -n 3 true 2>&1 | grep -o processors\n\
                 srun -n 1 sh -c 'trap \"echo passed on; exit\" USR1; touch up; while :; do sleep 0.1; done' &\n\
                 until test -e up; do sleep 0.1; done; kill -USR1 $!; wait $!";
    let job = user.submit("-n 2 -o steps", steps);
    user.wait_for_state(&job, "COMPLETED");
    assert_eq!(user.0.read_file("steps"), "0: 0/2\n1: 1/2\n3 0 1\nprocessors\npassed on\n");

    // As with submitit, only the step gets the signal, and it requeues its own job.
    let step = "if [ x$SLURM_RESTART_COUNT = x1 ]; then echo resumed; exit; fi\n\
                trap 'echo saved; scontrol requeue $SLURM_JOB_ID; exit 1' USR2\n\
                echo started; while :; do sleep 0.1; done\n";
    user.0.write("step.sh", step);
    let job =
        user.submit("-t 10 --signal=USR2@120 -o requeued -e /dev/null --open-mode=append", "srun sh step.sh");
    wait_for("the step", || user.0.read_file("requeued") == "started\n");
    // `scontrol update` would round this up to minutes.
    user.ok(&format!("homing update {job} --time 121s"));
    user.wait_for_state(&job, "COMPLETED");
    assert_eq!(user.0.read_file("requeued"), "started\nsaved\nresumed\n");
}

pub(crate) fn a_job_is_deferred_changed_and_warned_of_its_limit(backend: Backend) {
    let user = SlurmUser::new(UserSession::new(backend, 1));
    let (session, root) = (&user.0, user.0.for_user(User::Root));
    let script = "#HOMING --begin 1h --time 1h --signal USR1@10m --job-name 'a b'\n\
                  trap 'echo shell' USR1; (trap 'echo child; exit' USR2; echo up; while :; do sleep 0.1; done) 2>&- &\n\
                  wait; wait; exec sleep 300";
    let job = user.ok(&format!("homing submit - <<'END'\n{script}\nEND"));
    assert!(session.job_json(&job)["note"].as_str().unwrap().starts_with("may begin in 3"));
    root.homing_ok(&format!("hold {job}"));
    assert!(session.homing_fails(4, &format!("resume {job}")).contains("only root"));
    session.homing_ok(&format!("update {job} --begin now"));
    assert_eq!(session.job_json(&job)["note"], "held by root");
    root.homing_ok(&format!("resume {job}"));
    let wait_for_output = |text: &str| wait_for(text, || session.homing_ok(&format!("logs {job}")) == text);
    wait_for_output("up");
    assert!(session.homing_fails(4, &format!("update {job} --time-limit 2h")).contains("only root"));
    session.homing_ok(&format!("update {job} --time-limit 10m1s"));
    wait_for_output("up\nshell");
    let shown = session.homing_ok(&format!("show {job}"));
    assert!(shown.contains("name        a b\n") && shown.contains("time-limit  10 m 01 s\n"), "{shown}");
    session.homing_ok(&format!("kill -s USR2 --only children {job}"));
    wait_for_output("up\nshell\nchild");
    session.homing_ok(&format!("update {job} --time-limit 1s"));
    assert_eq!(session.wait(&job), 124);
}
