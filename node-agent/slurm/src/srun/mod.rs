//! `srun`: runs a *step* inside a job, which is one or more copies of a program. Each copy has a *rank*.
//!
//! The copies are children of this process, so they belong to the job and migrate like its other processes. Outside a job,
//! `srun` submits an interactive one that runs the step.

mod allocate;
mod cores;
pub(crate) mod options;
mod shared_output;
mod supervise;

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use cluster::queue::{GPU_RESOURCE, OsBytes};
use itertools::Itertools;
use jobs::file_pattern::PatternValues;
use jobs::signal::STEP_LAUNCHER_NAME;
use jobs::slurm::TASK_PID_VARIABLE;
use machine::exit::{Failure, OrFail};
use machine::user_files::{PathFd, open_input, open_output};
use protocol::api::details::{DetailsPages, DetailsQuery};
use protocol::api::job_client::JobClient;
use rustix::fs::{Mode, OFlags};

use self::options::Step;
use self::shared_output::SharedOutput;
use crate::batch::variables;
use crate::print_message;

pub(crate) async fn run(args: Vec<OsString>, socket: &Path, ports_root: &Path) -> Result<u8, Failure> {
    if let [first, program, arguments @ ..] = &args[..]
        && first == COPY_ARGUMENT
    {
        return Ok(become_copy(program, arguments));
    }
    let Some(cpus) = number("SLURM_CPUS_ON_NODE") else {
        let Some(variables) = variables_of_own_job(socket).await? else {
            return allocate::run(args, socket, ports_root).await;
        };
        let program = std::env::current_exe().or_fail("cannot find homing")?;
        let error = Command::new(program).arg0("srun").args(args).envs(variables).exec();
        return Err(error).or_fail("cannot run homing");
    };
    let step = Step::parse(args, cpus)?;
    let name = std::ffi::CString::new(STEP_LAUNCHER_NAME).or_fail("cannot name this process")?;
    rustix::thread::set_name(&name).or_fail("cannot name this process")?;
    let _cores = step.exclusive_cores.and_then(|count| cores::wait_for(count, cpus));
    let streams = [rustix::stdio::stdout(), rustix::stdio::stderr()];
    let output = match step.has_labels {
        true => SharedOutput::by_rank(),
        false => SharedOutput::new(streams, step.ranks).or_fail("cannot create a pipe")?,
    };
    let mut opened = HashSet::new();
    let locate = |dir: &Path| PathFd::locate(dir).or_fail(format!("cannot enter {}", dir.display()));
    let workdir = Some(step.job.workdir()).filter(|dir| *dir != Path::new("")).map(locate).transpose()?;
    let commands =
        (0..step.ranks).map(|rank| command_for(&step, rank, workdir.as_ref(), &output, &mut opened));
    supervise::run(commands.collect::<Result<_, _>>()?, output.into_copiers(), &step)
}

/// Executes the program of a copy, whose environment names its own PID. Returns the error number if that fails.
fn become_copy(program: &OsStr, arguments: &[OsString]) -> u8 {
    let error =
        Command::new(program).args(arguments).env(TASK_PID_VARIABLE, std::process::id().to_string()).exec();
    print_message("srun", &format!("error: execve(): {}: {error}", program.display()));
    error.raw_os_error().and_then(|errno| u8::try_from(errno).ok()).unwrap_or(1)
}

/// Requests the variables that describe the job of this process, if it has one. Snakemake removes them.
async fn variables_of_own_job(socket: &Path) -> Result<Option<Vec<(&'static str, String)>>, Failure> {
    let Some(job) = number("HOMING_JOB") else { return Ok(None) };
    let query = DetailsQuery { jobs: vec![(job, number("HOMING_TASK"))], ..DetailsQuery::default() };
    let tasks = DetailsPages::new(query).fetch(&mut JobClient::connect(socket).await?).await?;
    let task = tasks.and_then(|mut tasks| tasks.pop());
    Ok(task.map(|task| {
        vec![
            ("SLURM_CPUS_ON_NODE", task.cpus.max(1).to_string()),
            ("SLURM_GPUS_ON_NODE", task.resources.get(GPU_RESOURCE).copied().unwrap_or(0).to_string()),
            ("SLURM_JOB_ID", task.number.to_string()),
            ("SLURM_JOB_NAME", task.name),
            ("SLURM_JOB_USER", task.user),
            ("SLURM_JOB_NODELIST", jobs::slurm::host_name()),
            ("SLURM_NODEID", "0".to_owned()),
            ("SLURMD_NODENAME", task.home.unwrap_or_default()),
        ]
    }))
}

/// Prepares one copy. `opened` has the output files that earlier copies have truncated.
fn command_for(
    step: &Step,
    rank: u32,
    workdir: Option<&PathFd>,
    output: &SharedOutput,
    opened: &mut HashSet<PathBuf>,
) -> Result<Command, Failure> {
    let mut command = Command::new("/proc/self/exe");
    command.arg0("srun").arg(COPY_ARGUMENT).arg(&step.program).args(&step.arguments);
    if !step.job.inherits_all {
        let is_of_job = |name: &OsString| {
            ["SLURM", "HOMING_", "CUDA_", "ROCR_", "HIP_"]
                .iter()
                .any(|start| name.to_string_lossy().starts_with(start))
        };
        let of_job = std::env::vars_os().filter(|(name, _)| is_of_job(name));
        command.env_clear().envs(variables::inherited(false, false)).envs(of_job);
    }
    command.envs(step.job.defined_variables()?).envs(step_variables(step, rank));
    if let Some(dir) = workdir {
        command.current_dir(dir.proc_fd_path());
    }
    let files = &step.job.spec.setting;
    let path = |pattern: &OsBytes| step.job.workdir().join(expand(pattern, rank));
    if let Some(path) = files.stdin.as_ref().map(path) {
        command.stdin(open_input(&path, OFlags::RDONLY).or_fail(format!("cannot read {}", path.display()))?);
    } else if step.copies_input {
        command.stdin(Stdio::piped());
    } else if step.has_terminal && rank > 0 {
        command.stdin(Stdio::null());
    }
    let mut open = |path: PathBuf| {
        let what = format!("cannot write {}", path.display());
        let file =
            open_output(&path, OFlags::WRONLY | OFlags::APPEND, Mode::from_raw_mode(0o666)).or_fail(&what)?;
        if !step.job.spec.options.appends_output
            && file.metadata().or_fail(&what)?.is_file()
            && opened.insert(path)
        {
            file.set_len(0).or_fail(what)?;
        }
        Ok::<_, Failure>(Stdio::from(file))
    };
    let [stdout, stderr] = [files.stdout.as_ref(), files.stderr.as_ref().or(files.stdout.as_ref())]
        .map(|pattern| pattern.map(path).map(&mut open).transpose());
    let [unnamed_stdout, unnamed_stderr] = output.streams().or_fail("cannot duplicate a pipe")?;
    command.stdout(stdout?.unwrap_or(unnamed_stdout)).stderr(stderr?.unwrap_or(unnamed_stderr));
    Ok(command)
}

fn expand(pattern: &[u8], rank: u32) -> OsString {
    if pattern == b"none" {
        return "/dev/null".into();
    }
    let [name, user, node] = ["SLURM_JOB_NAME", "SLURM_JOB_USER", "SLURMD_NODENAME"].map(variable);
    let number = number("SLURM_JOB_ID").unwrap_or(0);
    let values = PatternValues {
        job: self::number("SLURM_ARRAY_JOB_ID").unwrap_or(number),
        index: self::number("SLURM_ARRAY_TASK_ID"),
        number,
        name: &name,
        user: &user,
        node: &node,
        step: Some(step_number()),
        rank,
    };
    OsString::from_vec(values.expand(pattern))
}

fn step_variables(step: &Step, rank: u32) -> Vec<(&'static str, String)> {
    let counts = [
        "SLURM_NTASKS",
        "SLURM_NPROCS",
        "SLURM_TASKS_PER_NODE",
        "SLURM_STEP_NUM_TASKS",
        "SLURM_STEP_TASKS_PER_NODE",
    ];
    let mut numbers = counts.map(|name| (name, step.ranks)).to_vec();
    numbers.extend([("SLURM_PROCID", rank), ("SLURM_LOCALID", rank), ("SLURM_STEP_NUM_NODES", 1)]);
    numbers.extend([("SLURM_STEP_ID", step_number()), ("SLURM_STEPID", step_number())]);
    numbers.extend(step.job.slurm.cpus_per_task.map(|cpus| ("SLURM_CPUS_PER_TASK", cpus)));
    let mut variables: Vec<_> =
        numbers.into_iter().map(|(name, number)| (name, number.to_string())).collect();
    variables.push(("SLURM_GTIDS", (0..step.ranks).join(",")));
    variables.push(("SLURM_STEP_NODELIST", variable("SLURM_JOB_NODELIST")));
    if let Some(count) = step.gpus_per_rank.map(|count| count as usize) {
        // HIP numbers the devices that ROCr has left.
        for (name, skipped) in
            [("CUDA_VISIBLE_DEVICES", rank), ("ROCR_VISIBLE_DEVICES", rank), ("HIP_VISIBLE_DEVICES", 0)]
        {
            let own = |list: String| list.split(',').skip(skipped as usize * count).take(count).join(",");
            variables.extend(std::env::var(name).ok().map(|list| (name, own(list))));
        }
    }
    variables
}

/// Returns a number that no other running step of the job has. Nothing counts a job's steps.
fn step_number() -> u32 {
    std::process::id()
}

fn variable(name: &str) -> String {
    std::env::var(name).unwrap_or_default()
}

fn number<T: std::str::FromStr>(name: &str) -> Option<T> {
    variable(name).parse().ok()
}

/// The first argument with which `srun` starts itself as a copy.
const COPY_ARGUMENT: &str = "--become-copy";
