//! Turns the options of `sbatch` or `srun` into a job.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use cluster::queue::{GPU_RESOURCE, JobSpec, ProgramSpec};
use job_options::Draft;
use machine::exit::{ExitCode, Failure, OrFail};
use machine::file_system::FileSystem;
use machine::user_files::PathFd;
use protocol::api::details::NodeDetails;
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
    mut job: NewJob,
    what: &str,
) -> Result<(u64, Option<String>), Failure> {
    let failed = |failure| Failure { code: ExitCode::Failed, what: what.into(), ..failure };
    job.check_limits().map_err(failed)?;
    let submission_id = agent.prepare_submission(&job).await?;
    let mut shared = None;
    loop {
        let request = JobRequest::Submit { submission_id, job: Box::new(job.clone()) };
        match agent.request(&request).await {
            Err(failure) if failure.code == ExitCode::Version && job.spec.is_exclusive() => {
                shared = share_node(&mut job.spec)
            }
            reply => {
                return reply
                    .map_err(failed)?
                    .content()
                    .map(|(job, warning): (u64, Option<String>)| (job, shared.or(warning)));
            }
        }
    }
}

/// Makes an exclusive job take only the cores of the node that it prefers, which a cluster with older nodes can express.
/// Returns a warning, or `None` for any other job.
pub fn share_node(spec: &mut JobSpec) -> Option<String> {
    spec.nodes = vec![spec.options.newer.exclusive_node.take()?].into();
    spec.options.newer.prefers_other_node = false;
    Some("until all nodes are upgraded, --exclusive only reserves all cores of one node".to_owned())
}

/// Requests all cores and GPUs of a node, which is this one if the job may use it, or else any other of that size.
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
    let size = |node: &NodeDetails| (node.cores, node.devices.get(GPU_RESOURCE).copied().unwrap_or(0));
    let nodes = || capacity.nodes.iter().filter(|node| spec.allows_home(&node.name));
    let first = nodes().find(|node| size(node).0 >= cpus && size(node).1 >= gpus);
    let first =
        first.ok_or_else(|| refusal("--exclusive: no node that the job may use is large enough for it"))?;
    job.nodes = nodes().filter(|node| size(node) == size(first)).map(|node| node.name.clone()).collect();
    (job.cpus, job.spec.options.newer.exclusive_node) = (Some(first.cores), Some(first.name.clone()));
    // The jobs that others submit here would have to wait for it.
    job.spec.options.newer.prefers_other_node = PathFd::locate(&Path::new(".").join(job.workdir()))
        .is_ok_and(|directory| FileSystem::of_file(&directory).is_network());
    job.spec.resources.insert(GPU_RESOURCE.into(), size(first).1);
    Ok(())
}
