//! `homing rerun`: turns a finished job back into the description that its owner can submit.

use std::fmt::Display;

use cluster::queue::{Job, ProgramSpec, TaskArray};
use machine::accounts::user_name;
use machine::exit::{ExitCode, Failure};
use protocol::api::jobs::NewJob;
use transport::NodeId;
use transport::text::Text;

use super::rows::job_or_task_label;

/// Fails unless user `uid` of node `me` is the job's owner. Root is refused too, because the new job would run the
/// owner's command and environment with root's permissions.
pub(super) fn check_owner(job: &Job, uid: u32, me: NodeId) -> Result<(), Failure> {
    let refuse = |why: &str| Failure::new(ExitCode::NotAllowed, format!("cannot rerun {}", job.id), why);
    if uid != job.owner.uid {
        let advice = "ask its owner, since the new job would run as you";
        return Err(refuse("it belongs to another user").with_advice(advice));
    }
    // On another machine, the same user ID can belong to another person.
    if job.origin != me && job.owner.name != Some(Text::from(user_name(uid))) {
        let why = "this node cannot confirm that you are the user who submitted it";
        return Err(refuse(why).with_advice("run this on the node where the job was submitted"));
    }
    Ok(())
}

/// Returns the description that runs a job again, or only its task `index`. The tasks keep their indices.
pub(super) fn describe(job: &Job, index: Option<u32>, only_failed: bool) -> Result<NewJob, Failure> {
    let label = job_or_task_label(job, index);
    let refuse = |why: &dyn Display| Failure::new(ExitCode::Refused, format!("cannot rerun {label}"), why);
    if !index.map_or(job.is_finished(), |index| job.task_result(index).is_some()) {
        let advice = format!("wait for it first: homing wait {label}");
        return Err(refuse(&"it has not finished").with_advice(advice));
    }
    if job.spec.options.console_port.is_some() {
        return Err(refuse(&"it was interactive").with_advice("submit it again"));
    }
    let mut indices: Vec<u32> = match (index, &job.spec.array) {
        (None, Some(array)) => array.indices().collect(),
        _ => vec![index.unwrap_or(0)],
    };
    indices.retain(|index| !only_failed || job.task_result(*index).is_some_and(|end| !end.is_success()));
    if indices.is_empty() {
        let advice = "to run it again anyway, omit --failed";
        return Err(refuse(&"none of its tasks has failed").with_advice(advice));
    }
    let mut spec = job.spec.clone();
    if let Some(array) = job.spec.array.as_ref().filter(|_| indices.len() < job.task_count() as usize) {
        let subset = match spec.program {
            // Only a list can select some lines of a batch.
            ProgramSpec::Lines(_) => TaskArray::list(&indices, array.max_concurrent()),
            ProgramSpec::Command(_) => TaskArray::from_indices(&indices, array.max_concurrent()),
        };
        spec.array = Some(subset.map_err(|error| refuse(&error))?);
    }
    if let Some(script) = &mut spec.options.script {
        script.may_be_temporary = false;
    }
    // Two unfinished jobs cannot share a name.
    spec.name.take_if(|_| !job.is_finished());
    // The dependencies may have failed or been evicted since, and either would refuse the new job.
    spec.after.clear();
    spec.options.newer.conditions.clear();
    // An earlier release may have stored more repeats than a submission may have.
    spec.nodes.remove_repeats();
    spec.not_nodes.remove_repeats();
    (spec.options.starts_held, spec.options.begin_unix_ms) = (false, None);
    // A submission replaces all limits, including those that encode these settings.
    [spec.setting.stdout, spec.setting.stderr] = job.spec.output_paths();
    spec.setting.limits.clear();
    Ok(NewJob {
        owner: job.owner.clone(),
        spec,
        uses_default_home: false,
        memory_limit_bytes: job.spec.memory_limit_bytes(),
        after: Vec::new(),
        after_any: Vec::new(),
    })
}
