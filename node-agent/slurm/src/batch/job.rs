//! Turns the options of `sbatch` or `srun` into a job.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use cluster::queue::{ExecEnvironment, GPU_RESOURCE, Home, JobOptions, JobOwner, JobSpec, OsBytes};
use machine::exit::{ExitCode, Failure, OrFail};
use protocol::api::job_client::{JobClient, unexpected_reply};
use protocol::api::jobs::{JobRequest, JobResponse, NewJob};

use super::BatchOptions;
use super::variables::{self, Allocation};
use crate::{refusal, values};

/// Returns the job that runs `command` with these options.
pub(crate) async fn describe(
    agent: &mut JobClient,
    mut options: BatchOptions,
    command: Vec<OsString>,
) -> Result<NewJob, Failure> {
    let mut cpus = options.cpus();
    if options.is_exclusive {
        cpus = cpus.max(reserve_whole_node(agent, &mut options).await?);
    }
    let submit_dir = std::env::current_dir().or_fail("cannot determine the working directory")?;
    let mut resources: BTreeMap<String, u32> = options.resources.iter().cloned().collect();
    resources.insert(GPU_RESOURCE.to_owned(), options.all_gpus());
    resources.retain(|_, count| *count > 0);
    let dir = options.workdir.as_ref().map_or_else(|| submit_dir.clone(), |dir| submit_dir.join(dir));
    let command = command.into_iter().map(OsString::into_vec).collect();
    let defaults = JobSpec::new(command, dir.into_os_string().into_vec(), Home::Any);
    let spec = JobSpec {
        cpus,
        memory_bytes: options.memory_bytes(cpus).unwrap_or(0),
        resources,
        time_limit_ms: options.time_limit.map(values::limit_ms),
        restart: options.restart.unwrap_or_default(),
        setting: ExecEnvironment {
            env: environment(&options, options.job.name.clone().unwrap_or_default(), cpus, &submit_dir),
            stdin: options.input.map(String::into_bytes),
            stdout: options.output.map(String::into_bytes),
            stderr: options.error.map(String::into_bytes),
            umask: variables::own_umask(),
            has_slurm_variables: true,
            ..defaults.setting
        },
        array: options.array,
        nodes: options.nodes.into(),
        not_nodes: options.not_nodes.into(),
        options: JobOptions { follows_slurm: true, has_slurm_patterns: true, ..options.job },
        ..defaults
    };
    // The agent replaces the owner with the credentials that the kernel reports for this process.
    let owner = JobOwner { uid: 0, gid: 0, groups: Vec::new(), name: None };
    let (after, after_any) = (options.after, options.after_any);
    Ok(NewJob { owner, spec, uses_default_home: true, memory_limit_bytes: None, after, after_any })
}

/// Submits a job exactly once. Returns its number and the agent's warning. `what` is the start of an error.
pub(crate) async fn submit(
    agent: &mut JobClient,
    job: NewJob,
    what: &str,
) -> Result<(u64, Option<String>), Failure> {
    let failed = |failure| Failure { code: ExitCode::Failed, what: what.into(), ..failure };
    job.check_limits().map_err(failed)?;
    let submission_id = agent.prepare_submission(&job).await?;
    match agent.request(&JobRequest::Submit { submission_id, job: Box::new(job) }).await {
        Ok(JobResponse::Submitted { job, warning }) => Ok((job, warning)),
        Ok(other) => Err(unexpected_reply(&other)),
        Err(failure) => Err(failed(failure)),
    }
}

/// Restricts a job to one node, which is this one if the job may use it, and returns the number of its cores.
async fn reserve_whole_node(agent: &mut JobClient, options: &mut BatchOptions) -> Result<u32, Failure> {
    let capacity = agent.capacity().await?;
    let mut spec = JobSpec::new(Vec::new(), Vec::new(), Home::Any);
    (spec.nodes, spec.not_nodes, spec.options) =
        (options.nodes.clone().into(), options.not_nodes.clone().into(), options.job.clone());
    spec.check_limits().or_fail("cannot submit")?;
    capacity.rules.apply(0, &mut spec).or_fail("cannot submit")?;
    let (cpus, gpus) = (options.cpus(), options.all_gpus());
    let mut nodes = capacity.nodes.into_iter().filter(|node| spec.allows_node(&node.name));
    let node =
        nodes.find(|node| node.cores >= cpus && node.devices.get(GPU_RESOURCE).copied().unwrap_or(0) >= gpus);
    let node =
        node.ok_or_else(|| refusal("--exclusive: no node that the job may use is large enough for it"))?;
    options.nodes = vec![node.name];
    Ok(node.cores)
}

fn environment(
    options: &BatchOptions,
    name: String,
    cpus: u32,
    submit_dir: &Path,
) -> Vec<(OsBytes, OsBytes)> {
    let inherits_all = !options.limits_environment;
    let mut env: BTreeMap<OsString, OsString> = variables::inherited(inherits_all, true).collect();
    let allocation = Allocation {
        name,
        cpus,
        tasks: options.task_count(),
        cpus_per_task: options.cpus_per_task,
        memory_bytes: options.memory_bytes,
        gpus: Some(options.all_gpus()).filter(|count| *count > 0),
        array: options.array.as_ref(),
        echoed: options.echoed.clone(),
        inherits_all,
    };
    env.extend(allocation.variables(submit_dir).into_iter().map(|(name, value)| (name.into(), value)));
    env.extend(options.exported_variables());
    env.into_iter().map(|(name, value)| (name.into_vec(), value.into_vec())).collect()
}
