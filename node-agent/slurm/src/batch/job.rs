//! Turns the options of `sbatch` or `srun` into a job.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

use cluster::queue::{GPU_RESOURCE, JobSpec, ProgramSpec};
use job_options::Draft;
use machine::exit::{ExitCode, Failure, OrFail};
use protocol::api::job_client::JobClient;
use protocol::api::jobs::{JobRequest, NewJob};

use super::variables::{self, Allocation};
use crate::refusal;

/// Returns the job that runs `command` with these options.
pub(crate) async fn describe(
    agent: &mut JobClient,
    mut job: Draft,
    command: Vec<OsString>,
) -> Result<NewJob, Failure> {
    if job.slurm.is_exclusive {
        reserve_whole_node(agent, &mut job).await?;
    }
    let submit_dir = std::env::current_dir().or_fail("cannot determine the working directory")?;
    job.spec.program = ProgramSpec::Command(command.into_iter().map(OsString::into_vec).collect());
    (job.spec.setting.has_slurm_variables, job.spec.options.has_slurm_patterns) = (true, true);
    let allocation = Allocation::new(&job, &job).variables(&submit_dir);
    let environment = variables::inherited(job.inherits_all, true).chain(allocation);
    job.into_job(&submit_dir, environment)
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
    agent.request(&JobRequest::Submit { submission_id, job: Box::new(job) }).await.map_err(failed)?.content()
}

/// Restricts a job to one node, which is this one if the job may use it, and requests all its cores.
///
/// # Errors
/// Fails if no node that the job may use is large enough.
pub async fn reserve_whole_node(agent: &mut JobClient, job: &mut Draft) -> Result<(), Failure> {
    let capacity = agent.capacity().await?;
    let (nodes, not_nodes) = (job.nodes.clone().into(), job.not_nodes.clone().into());
    let mut spec = JobSpec { nodes, not_nodes, ..job.spec.clone() };
    spec.check_limits().or_fail("cannot submit")?;
    capacity.rules.apply(0, &mut spec).or_fail("cannot submit")?;
    let (cpus, gpus) = (job.cpus(), job.resources().remove(GPU_RESOURCE).unwrap_or(0));
    let mut nodes = capacity.nodes.into_iter().filter(|node| spec.allows_home(&node.name));
    let node =
        nodes.find(|node| node.cores >= cpus && node.devices.get(GPU_RESOURCE).copied().unwrap_or(0) >= gpus);
    let node =
        node.ok_or_else(|| refusal("--exclusive: no node that the job may use is large enough for it"))?;
    (job.nodes, job.cpus) = (vec![node.name], Some(node.cores));
    Ok(())
}
