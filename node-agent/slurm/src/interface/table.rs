//! The table of the commands. The options that describe a job have their rows in [`job_options::OPTIONS`].
//!
//! `--help`, `--usage` and `--version` are answered before a command reads its arguments, and only as the first one.

use std::sync::OnceLock;

use job_options::slurm::Scope::{BatchJob, Step, WholeJob};

use super::{Interface, TIME_FORMAT};

pub(crate) static ALL: [&Interface; 9] =
    [&SACCT, &SACCTMGR, &SBATCH, &SCANCEL, &SCONTROL, &SINFO, &SQUEUE, &SRUN, &SSHARE];

pub(crate) static SBATCH: Interface = Interface {
    command: "sbatch",
    scopes: &[Step, WholeJob, BatchJob],
    implemented: "get-user-env? ignore-pbs parsable quiet:Q wait:W wrap=",
    accepted: "acctg-freq= clusters:M= contiguous cpu-freq= delay-boot= distribution:m= gpu-freq= gres-flags= hint=
        kill-on-invalid-dep= mail-type= mail-user= mem-bind= network= nice? no-kill:k? ntasks-per-core= ntasks-per-socket=
        oversubscribe:s power= prefer= priority= profile= propagate? spread-job switches= threads-per-core= time-min= tmp=
        use-min-nodes verbose:v wait-all-nodes= wckey=",
    refused: &[
        ("help:h usage version:V", FIRST_ONLY),
        ("test-only", NO_PREDICTION),
        ("deadline=", NO_DEADLINE),
        ("batch= cluster-constraint= nodefile:F=", OTHER_NODES),
        ("bb= bbf= container= licenses:L= mcs-label= reboot reservation=", NO_FEATURE),
        ("core-spec:S= cores-per-socket= extra-node-info:B= gpus-per-socket= mincpus= sockets-per-node= thread-spec=", NO_TOPOLOGY),
        ("gid= uid=", OTHER_USER),
        ("export-file=", "name the variables with --export"),
        ("gpu-bind=", "give it to srun"),
        ("overcommit:O", "request the cores that the job needs, and give it to srun"),
    ],
    variables: "SBATCH_ACCTG_FREQ=acctg-freq SBATCH_BATCH=batch SBATCH_CLUSTERS=clusters SLURM_CLUSTERS=clusters
        SBATCH_CONTAINER=container SBATCH_CORE_SPEC=core-spec SBATCH_CPUS_PER_GPU=cpus-per-gpu SBATCH_DEBUG=verbose
        SBATCH_DELAY_BOOT=delay-boot SBATCH_DISTRIBUTION=distribution SBATCH_EXCLUSIVE=exclusive SBATCH_GET_USER_ENV=get-user-env
        SBATCH_GPU_BIND=gpu-bind SBATCH_GPU_FREQ=gpu-freq SBATCH_GPUS_PER_NODE=gpus-per-node SBATCH_GPUS_PER_TASK=gpus-per-task
        SBATCH_GRES_FLAGS=gres-flags SBATCH_HINT=hint SLURM_HINT=hint SBATCH_IGNORE_PBS=ignore-pbs SBATCH_INPUT=input
        SBATCH_MEM_BIND=mem-bind SBATCH_MEM_PER_GPU=mem-per-gpu SBATCH_NETWORK=network SBATCH_NO_KILL=no-kill
        SBATCH_NO_REQUEUE=no-requeue SBATCH_OVERCOMMIT=overcommit SBATCH_POWER=power SBATCH_PROFILE=profile
        SBATCH_REQ_SWITCH=switches SBATCH_REQUEUE=requeue SBATCH_RESERVATION=reservation SBATCH_SPREAD_JOB=spread-job
        SBATCH_THREAD_SPEC=thread-spec SBATCH_THREADS_PER_CORE=threads-per-core SBATCH_USE_MIN_NODES=use-min-nodes SBATCH_WAIT=wait
        SBATCH_WAIT_ALL_NODES=wait-all-nodes SBATCH_WAIT4SWITCH=switches SBATCH_WCKEY=wckey
        SLURM_CONF SLURM_DEBUG_FLAGS SLURM_EXIT_ERROR SLURM_STEP_KILLED_MSG_NODE_ID",
    refused_variables: &[UMASK],
    all_options: OnceLock::new(),
};

pub(crate) static SRUN: Interface = Interface {
    command: "srun",
    scopes: &[Step, WholeJob],
    implemented: "gpu-bind= jobid= kill-on-bad-exit:K? label:l mpi= multi-prog overcommit:O overlap oversubscribe:s preserve-env:E pty quiet:Q
        unbuffered:u wait:W=",
    accepted: "accel-bind= acctg-freq= bcast-exclude= clusters:M= compress? contiguous cpu-bind= cpu_bind= cpu-freq= delay-boot=
        disable-status:X distribution:m= exact gpu-freq= gres-flags= hint= mail-type= mail-user= mem-bind= msg-timeout= network=
        nice? no-kill:k? ntasks-per-core= ntasks-per-socket= power= prefer= priority= profile= propagate? quit-on-interrupt
        resv-ports? send-libs? slurmd-debug= spread-job switches= threads:T= threads-per-core= time-min= tmp= use-min-nodes verbose:v
        wckey= whole",
    refused: &[
        ("help:h usage version:V", FIRST_ONLY),
        ("test-only", NO_PREDICTION),
        ("deadline= immediate:I?", NO_DEADLINE),
        ("cluster-constraint= het-group= no-allocate:Z nodefile:F= relative:r=", OTHER_NODES),
        ("bb= bbf= bcast? container= licenses:L= mcs-label= reboot reservation= x11?", NO_FEATURE),
        (
            "core-spec:S= cores-per-socket= extra-node-info:B= gpus-per-socket= mincpus= ntasks-per-gpu= sockets-per-node= thread-spec=",
            NO_TOPOLOGY,
        ),
        ("gid= uid=", OTHER_USER),
        ("hold:H", "submit the job with sbatch"),
        ("epilog= prolog= task-epilog= task-prolog=", "run a script that does this, and that reads SLURM_PROCID"),
    ],
    variables: "SLURM_ACCOUNT=account SLURM_ACCTG_FREQ=acctg-freq SLURM_BCAST=bcast SLURM_BCAST_EXCLUDE=bcast-exclude
        SLURM_BURST_BUFFER=bb SLURM_CLUSTERS=clusters SLURM_COMPRESS=compress SLURM_CONSTRAINT=constraint SLURM_CORE_SPEC=core-spec
        SLURM_CPU_BIND=cpu-bind SLURM_CPU_FREQ_REQ=cpu-freq SLURM_CPUS_PER_GPU=cpus-per-gpu SRUN_CPUS_PER_TASK=cpus-per-task
        SLURM_DEBUG=verbose SLURM_DELAY_BOOT=delay-boot SLURM_DEPENDENCY=dependency SLURM_DISABLE_STATUS=disable-status
        SLURM_DIST_PLANESIZE=distribution SLURM_DISTRIBUTION=distribution SLURM_EPILOG=epilog SLURM_EXACT=exact
        SLURM_EXCLUSIVE=exclusive SLURM_EXPORT_ENV=export SRUN_EXPORT_ENV=export SLURM_GPU_BIND=gpu-bind SLURM_GPU_FREQ=gpu-freq
        SLURM_GPUS=gpus SLURM_GPUS_PER_NODE=gpus-per-node SLURM_GPUS_PER_TASK=gpus-per-task SLURM_GRES=gres SLURM_STEP_GRES=gres
        SLURM_GRES_FLAGS=gres-flags SLURM_HINT=hint SLURM_IMMEDIATE=immediate SLURM_JOB_NAME=job-name SLURM_JOB_NUM_NODES=nodes
        SLURM_NNODES=nodes SLURM_KILL_BAD_EXIT=kill-on-bad-exit SLURM_LABELIO=label SLURM_MEM_BIND=mem-bind
        SLURM_MEM_PER_CPU=mem-per-cpu SLURM_MEM_PER_GPU=mem-per-gpu SLURM_MEM_PER_NODE=mem SLURM_MPI_TYPE=mpi SLURM_NETWORK=network
        SLURM_NO_KILL=no-kill SLURM_NPROCS=ntasks SLURM_NTASKS=ntasks SLURM_NTASKS_PER_CORE=ntasks-per-core
        SLURM_NTASKS_PER_GPU=ntasks-per-gpu SLURM_NTASKS_PER_NODE=ntasks-per-node SLURM_NTASKS_PER_SOCKET=ntasks-per-socket
        SLURM_OPEN_MODE=open-mode SLURM_OVERCOMMIT=overcommit SLURM_OVERLAP=overlap SLURM_PARTITION=partition SLURM_POWER=power
        SLURM_PROFILE=profile SLURM_PROLOG=prolog SLURM_QOS=qos SLURM_REMOTE_CWD=chdir SLURM_WORKING_DIR=chdir
        SLURM_REQ_SWITCH=switches SLURM_RESERVATION=reservation SLURM_RESV_PORTS=resv-ports SLURM_SEND_LIBS=send-libs
        SLURM_SIGNAL=signal SLURM_SPREAD_JOB=spread-job SLURM_STDERRMODE=error SLURM_STDINMODE=input SLURM_STDOUTMODE=output
        SLURM_TASK_EPILOG=task-epilog SLURM_TASK_PROLOG=task-prolog SLURM_THREAD_SPEC=thread-spec SLURM_THREADS=threads
        SLURM_THREADS_PER_CORE=threads-per-core SLURM_TIMELIMIT=time SLURM_UNBUFFEREDIO=unbuffered SLURM_USE_MIN_NODES=use-min-nodes
        SLURM_WAIT=wait SLURM_WAIT4SWITCH=switches SLURM_WCKEY=wckey SLURMD_DEBUG=slurmd-debug SRUN_CONTAINER=container
        PMI_FANOUT PMI_FANOUT_OFF_HOST PMI_TIME SLURM_CONF SLURM_DEBUG_FLAGS SLURM_EXIT_ERROR SLURM_EXIT_IMMEDIATE SLURM_JOB_ID
        SLURM_PMI_KVS_NO_DUP_KEYS SLURM_SRUN_REDUCE_TASK_EXIT_MSG SLURM_STEP_KILLED_MSG_NODE_ID SLURM_TEST_EXEC",
    refused_variables: &[UMASK],
    all_options: OnceLock::new(),
};

pub(crate) static SQUEUE: Interface = Interface {
    command: "squeue",
    scopes: &[],
    implemented: "account:A= array:r format:o= Format:O= jobs:j= long:l me name:n= noconvert nodelist:w= noheader:h partition:p=
        sort:S= states:t= user:u=",
    accepted: "all:a clusters:M= federation hide local only-job-state sibling verbose:v",
    refused: &[
        ("help usage version:V", FIRST_ONLY),
        ("steps:s", "`sacct -j` lists a job's steps"),
        ("start", NO_PREDICTION),
        ("licenses:L= qos:q= reservation:R=", NOT_RECORDED),
        ("array-unique json priority:P yaml", OTHER_FORMAT),
        ("iterate:i=", NO_ITERATION),
    ],
    variables: "SLURM_CLUSTERS=clusters SQUEUE_ACCOUNT=account SQUEUE_ALL=all SQUEUE_ARRAY=array SQUEUE_NAMES=name
        SQUEUE_FEDERATION=federation SQUEUE_LICENSES=licenses SQUEUE_LOCAL=local SQUEUE_PARTITION=partition SQUEUE_PRIORITY=priority
        SQUEUE_QOS=qos SQUEUE_SIBLING=sibling SQUEUE_STATES=states SQUEUE_USERS=user
        SLURM_BITSTR_LEN SLURM_CONF SLURM_DEBUG_FLAGS SQUEUE_FORMAT SQUEUE_FORMAT2 SQUEUE_SORT",
    refused_variables: &[TIMES],
    all_options: OnceLock::new(),
};

pub(crate) static SACCT: Interface = Interface {
    command: "sacct",
    scopes: &[],
    implemented: "accounts:A= allocations:X allusers:a brief:b delimiter= endtime:E= fields= format:o= helpformat:e jobs:j= name=
        noconvert nodelist:N= noheader:n parsable:p parsable2:P partition:r= starttime:S= state:s= uid:u= units= user=",
    accepted: "allclusters:L clusters:M= federation local use-local-uid verbose:v whole-hetjob?",
    refused: &[
        ("help:h usage version:V", FIRST_ONLY),
        ("associations:x= batch-script:B completion:c duplicates:D env-vars file:f= flags:F= qos:q= wckeys:W=", NOT_RECORDED),
        (
            "constraints:C= gid:g= group= ncpus:I= nnodes:i= reason:R= timelimit-max:K= timelimit-min:k= truncate:T",
            "print that field with --format, and select the rows yourself",
        ),
        ("json long:l yaml", OTHER_FORMAT),
    ],
    variables: "SACCT_FEDERATION=federation SACCT_LOCAL=local SACCT_FORMAT SLURM_BITSTR_LEN SLURM_CONF SLURM_DEBUG_FLAGS",
    refused_variables: &[TIMES],
    all_options: OnceLock::new(),
};

pub(crate) static SINFO: Interface = Interface {
    command: "sinfo",
    scopes: &[],
    implemented: "format:o= Format:O= Node:N nodes:n= noheader:h partition:p= states:t= summarize:s",
    accepted: "all:a clusters:M= exact:e federation hide local noconvert verbose:v",
    refused: &[
        ("help usage version:V", FIRST_ONLY),
        ("dead:d list-reasons:R responding:r", "select the nodes with --states, or see `homing nodes`"),
        ("reservation:T", NO_FEATURE),
        ("json long:l yaml", OTHER_FORMAT),
        ("sort:S=", "sort the output with sort(1)"),
        ("iterate:i=", NO_ITERATION),
    ],
    variables:
        "SINFO_ALL=all SINFO_FEDERATION=federation SINFO_LOCAL=local SINFO_PARTITION=partition SINFO_SORT=sort
        SLURM_CLUSTERS=clusters SINFO_FORMAT SLURM_CONF SLURM_DEBUG_FLAGS SLURM_TIME_FORMAT",
    refused_variables: &[],
    all_options: OnceLock::new(),
};

pub(crate) static SCANCEL: Interface = Interface {
    command: "scancel",
    scopes: &[],
    implemented: "account:A= batch:b full:f jobname= me name:n= nodelist:w= partition:p= signal:s= state:t= user:u=",
    accepted: "clusters:M= ctld hurry:H quiet:Q verbose:v",
    refused: &[
        ("help usage version:V", FIRST_ONLY),
        ("interactive:i", "list the jobs with squeue first"),
        ("qos:q= reservation:R= sibling= wckey=", NOT_RECORDED),
    ],
    variables: "SCANCEL_ACCOUNT=account SCANCEL_BATCH=batch SCANCEL_CTLD=ctld SCANCEL_FULL=full SCANCEL_HURRY=hurry
        SCANCEL_INTERACTIVE=interactive SCANCEL_NAME=name SCANCEL_PARTITION=partition SCANCEL_QOS=qos SCANCEL_STATE=state
        SCANCEL_USER=user SCANCEL_VERBOSE=verbose SCANCEL_WCKEY=wckey SLURM_CLUSTERS=clusters SLURM_CONF SLURM_DEBUG_FLAGS",
    refused_variables: &[],
    all_options: OnceLock::new(),
};

pub(crate) static SCONTROL: Interface = Interface {
    command: "scontrol",
    scopes: &[],
    implemented: "oneliner:o",
    accepted: "all:a clusters:M= details:d federation future:F hide local quiet:Q sibling verbose:v",
    refused: &[("help:h version:V", FIRST_ONLY), ("uid:u=", OTHER_USER)],
    variables: "SCONTROL_ALL=all SCONTROL_FEDERATION=federation SCONTROL_FUTURE=future SCONTROL_LOCAL=local SCONTROL_SIBLING=sibling
        SLURM_CLUSTERS=clusters SLURM_BITSTR_LEN SLURM_CONF SLURM_CONF_OUT SLURM_DEBUG_FLAGS SLURM_TOPO_LEN",
    refused_variables: &[TIMES],
    all_options: OnceLock::new(),
};

/// Its list is empty, whatever is selected.
pub(crate) static SSHARE: Interface = Interface {
    command: "sshare",
    scopes: &[],
    implemented: "noheader:n",
    accepted: "accounts:A= all:a clusters:M= format:o= long:l parsable:p parsable2:P partition:m Users:U users:u= verbose:v",
    refused: &[("help usage version:V", FIRST_ONLY)],
    variables: "SLURM_CONF SLURM_DEBUG_FLAGS",
    refused_variables: &[],
    all_options: OnceLock::new(),
};

/// Its lists are empty, and it changes nothing.
static SACCTMGR: Interface = Interface {
    command: "sacctmgr",
    scopes: &[],
    implemented: "",
    accepted: "associations:s immediate:i noheader:n parsable:p parsable2:P quiet:Q readonly:r verbose:v",
    refused: &[("help:h version:V", FIRST_ONLY)],
    variables: "SLURM_CONF SLURM_DEBUG_FLAGS",
    refused_variables: &[],
    all_options: OnceLock::new(),
};

const FIRST_ONLY: &str = "it must be the only option";
const NO_PREDICTION: &str = "homing does not predict start times; remove it";
const NO_DEADLINE: &str = "a job waits until it can start; cancel it if that takes too long";
const OTHER_NODES: &str = "a job has one node; choose it with --nodelist, --partition or --constraint";
const NO_FEATURE: &str = "homing has no such feature";
const NO_TOPOLOGY: &str =
    "homing counts only cores and GPUs; request them with --ntasks, --cpus-per-task and --gpus";
const OTHER_USER: &str = "run the command as that user";
const NOT_RECORDED: &str = "homing does not record that";
const OTHER_FORMAT: &str = "name the fields with --format";
const NO_ITERATION: &str = "use watch(1)";

const UMASK: (&str, &str) = ("SLURM_UMASK", "set the mask with umask instead");
const TIMES: (&str, &str) = (TIME_FORMAT, "times have only the standard format; unset it");
