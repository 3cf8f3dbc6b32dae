//! The environment of scripts that were written for Slurm.

use std::collections::{BTreeMap, BTreeSet};

use cluster_tests::lab::{Backend, homing};

use crate::jobs::scripts::stderr;
use crate::jobs::session::UserSession;

pub(crate) fn a_slurm_script_gets_slurms_variables(backend: Backend) {
    let session = UserSession::new(backend, 1);
    session.write("env.sh", "#SBATCH --array=2-4:2 -c 1 -n 1 --mem-per-cpu=50M -t 5\necho PID=$$; env\n");
    let mut numbers = BTreeSet::new();
    for line in ["--sbatch env.sh", "--array 2-4:2 env.sh", "--array 2-4:2 sh env.sh"] {
        let job = session.submit(&format!("--wait --stdout %a.env {line}"));
        assert!(numbers.insert(job.parse::<u64>().unwrap()));
        for index in [2, 4] {
            let text = session.read_file(&format!("{index}.env"));
            let env: BTreeMap<&str, &str> = text.lines().filter_map(|line| line.split_once('=')).collect();
            for expected in SLURM_22_05.split_whitespace() {
                let (name, value) = expected.split_once('=').unwrap_or((expected, ""));
                let found = env.get(format!("SLURM_{name}").as_str()).copied().unwrap_or_default();
                assert!(
                    !found.is_empty() && (value.is_empty() || found == value),
                    "{line}: {expected}: {found}"
                );
            }
            assert_eq!([env["SLURMD_NODENAME"], env["TMPDIR"]], ["n1", "/tmp"]);
            assert_eq!([env["SLURM_JOBID"], env["SLURM_TASK_PID"]], [env["SLURM_JOB_ID"], env["PID"]]);
            assert!(numbers.insert(env["SLURM_JOB_ID"].parse().unwrap()), "{text}");
            assert_eq!(session.job_json(env["SLURM_JOB_ID"])["id"], format!("{job}_{index}"));
        }
    }

    // A job that a task submits does not take that task's index for its own.
    let script = "#SBATCH -o inner.out\n# $SLURM_COMMENT\nSLURM_OWN=1\n: $SLURM_OWN $SLURM_JOBID $MY_SLURM_X $SLURM_GIVEN\n\
                  echo \"[$HOMING_TASK$SLURM_ARRAY_TASK_ID${SLURM_MEM_PER_NODE:-}${SLURM_SCRATCH}]\"\n";
    session.write("inner.sh", script);
    let submit =
        format!("{} submit --wait --sbatch --env SLURM_GIVEN=1 inner.sh", homing().unwrap().display());
    let line = format!("env HOMING_TASK=3 SLURM_ARRAY_TASK_ID=3 SLURM_MEM_PER_NODE=2 {submit}");
    let warnings = stderr(&session.run_as(session.user, &line));
    assert!(
        warnings.contains("uses SLURM_ARRAY_TASK_ID, SLURM_MEM_PER_NODE, SLURM_SCRATCH, which"),
        "{warnings}"
    );
    assert_eq!(session.read_file("inner.out"), "[]\n");
    assert!(!warnings.contains("with --sbatch"), "{warnings}");
    let warnings = stderr(&session.run_as(session.user, &submit.replace(" --sbatch", "")));
    assert!(warnings.contains("unset; submit it with --sbatch"), "{warnings}");
}

/// The `SLURM_` variables that Slurm 22.05 sets for `env.sh`, with the values that do not depend on the task or the site.
const SLURM_22_05: &str = "ARRAY_JOB_ID ARRAY_TASK_COUNT=2 ARRAY_TASK_ID ARRAY_TASK_MAX=4 ARRAY_TASK_MIN=2
    ARRAY_TASK_STEP=2 CLUSTER_NAME CONF CPUS_ON_NODE=1 CPUS_PER_TASK=1 GTIDS=0 JOBID JOB_CPUS_PER_NODE=1 JOB_GID JOB_ID
    JOB_NAME=env.sh JOB_NODELIST JOB_NUM_NODES=1 JOB_PARTITION JOB_QOS JOB_UID JOB_USER=worker LOCALID=0 MEM_PER_CPU=50
    NNODES=1 NODEID=0 NODELIST NODE_ALIASES=(null) NPROCS=1 NTASKS=1 PRIO_PROCESS=0 PROCID=0 SUBMIT_DIR SUBMIT_HOST
    TASKS_PER_NODE=1 TASK_PID TOPOLOGY_ADDR TOPOLOGY_ADDR_PATTERN=node WORKING_CLUSTER";
