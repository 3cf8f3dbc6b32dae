//! `homing submit` sends a new job to the queue, and `homing rerun` the description of an earlier one.

use std::io::IsTerminal;

use cluster::queue::{JobOptions, JobSpec};
use console::{Attachment, Console};
use machine::exit::{ExitCode, Failure};
use protocol::api::job_client::JobClient;
use protocol::api::jobs::{JobRequest, NewJob};

use serde::Serialize;
use slurm::batch::job::reserve_whole_node;

use super::args::{RerunArgs, SubmitArgs};
use super::environment::dropped_variables_warning;
use super::new_job::{SlurmUse, Submission};
use super::preflight;
use super::script::stored;
use crate::args::{CommonArgs, CoreCount};
use crate::run::cores;
use crate::{OrFail, print_report, print_status};

pub(crate) async fn submit_job(common: &CommonArgs, mut args: SubmitArgs) -> Result<u8, Failure> {
    let is_named_by_flag = args.options.0.iter().any(|setting| setting.option.name == "name");
    if args.interactive && args.command.is_empty() {
        args.command
            .push(std::env::var_os("SHELL").filter(|shell| !shell.is_empty()).unwrap_or("/bin/sh".into()));
    }
    let current_dir = std::env::current_dir().or_fail("cannot determine the working directory")?;
    let mut submission = Submission::read(&mut args, &current_dir)?;
    submission.warnings.iter().for_each(|warning| print_status(common, warning));
    if submission.job.slurm.is_exclusive {
        reserve_whole_node(&mut JobClient::connect(&common.agent_socket()).await?, &mut submission.job)
            .await?;
    }
    if args.parallel {
        let count = Some(CoreCount::Exactly(submission.job.cpus().max(1).try_into().unwrap_or(u16::MAX)));
        let added = cores::variables(common, count, args.no_makeflags).await?;
        // The job's own definitions come later, and so count.
        submission
            .job
            .variables
            .splice(..0, added.into_iter().map(|(name, value)| format!("{name}={value}").into()));
    }
    let (mut job, slurm) = submission.into_job(&current_dir)?;
    preflight::warnings(&job.spec).iter().for_each(|warning| print_status(common, warning));
    dropped_variables_warning(&job.spec.setting.env).inspect(|warning| print_status(common, warning));
    if common.timeout.is_some() && job.spec.time_limit_ms.is_none() {
        let warning = "--timeout limits only how long this command waits; to limit the job, use --time-limit";
        print_status(common, warning);
    }
    if slurm.is_requested && !is_named_by_flag {
        let_name_repeat(common, &mut job.spec).await?;
    }
    if args.interactive {
        return run_interactively(common, Box::new(job), &slurm).await;
    }
    queue_job(common, Box::new(job), &slurm, args.json, args.wait).await
}

/// Submits a job whose streams are those of this command, and returns its exit status.
async fn run_interactively(
    common: &CommonArgs,
    mut job: Box<NewJob>,
    slurm: &SlurmUse,
) -> Result<u8, Failure> {
    let console = Console::open(&common.agent_socket(), &crate::port::ports_root(common)).await?;
    console.assign_to(&mut job.spec);
    let (job, warnings) = send_submission(common, job, slurm).await?;
    warnings.iter().for_each(|warning| print_status(common, warning));
    let is_in_foreground = crate::terminal::is_in_foreground(std::io::stdin()) == Some(true);
    let has_terminal = is_in_foreground && std::io::stdout().is_terminal();
    let attachment = Attachment { has_terminal, reads_input: true, start_timeout: common.timeout };
    console.attach(job, attachment, |text| print_status(common, text)).await
}

/// Submits an earlier job again. It is an ordinary submission, so it gets the caller's current groups and limits.
pub(crate) async fn rerun_job(common: &CommonArgs, args: RerunArgs) -> Result<u8, Failure> {
    let mut job = fetch_description(common, args.job, args.failed).await?;
    job.after = args.after;
    if let Some(warning) = stored::prepare_rerun(&mut job.spec, args.current_script)? {
        print_status(common, &warning);
    }
    queue_job(common, job, &SlurmUse::default(), args.json, args.wait).await
}

/// Submits the tasks of a job that did not succeed again, and returns the new job's number.
pub(crate) async fn rerun_failed(common: &CommonArgs, job: &str) -> Result<u64, Failure> {
    let job = fetch_description(common, job.to_owned(), true).await?;
    Ok(send_submission(common, job, &SlurmUse::default()).await?.0)
}

async fn fetch_description(
    common: &CommonArgs,
    job: String,
    only_failed: bool,
) -> Result<Box<NewJob>, Failure> {
    let mut agent = JobClient::connect(&common.agent_socket()).await?;
    agent.request(&JobRequest::Describe { job, only_failed }).await?.content()
}

/// Makes a job's name one that may repeat, if an unfinished job has it. Slurm's users submit one script many times.
async fn let_name_repeat(common: &CommonArgs, spec: &mut JobSpec) -> Result<(), Failure> {
    let Some(name) = &spec.name else { return Ok(()) };
    let found = JobClient::connect(&common.agent_socket()).await?.find_job(name).await;
    if found.map_or_else(|failure| failure.code == ExitCode::Usage, |other| other.code.is_none()) {
        spec.options.name = spec.name.take();
    }
    Ok(())
}

/// Printed by `homing submit` and `homing rerun`.
#[derive(Serialize)]
struct SubmittedJson {
    /// The job number.
    id: String,
}

/// Submits a job and prints its number. Returns 0, or with `waits` the job's exit status.
async fn queue_job(
    common: &CommonArgs,
    job: Box<NewJob>,
    slurm: &SlurmUse,
    is_json: bool,
    waits: bool,
) -> Result<u8, Failure> {
    let (job, warnings) = send_submission(common, job, slurm).await?;
    warnings.iter().for_each(|warning| print_status(common, warning));
    print_report(is_json, &SubmittedJson { id: job.to_string() }, format!("{job}\n"))?;
    if waits { super::wait_for_jobs(common, vec![job.to_string()], is_json).await } else { Ok(0) }
}

/// Submits a job exactly once. Returns its number, and warnings about what it lacks.
async fn send_submission(
    common: &CommonArgs,
    mut job: Box<NewJob>,
    slurm: &SlurmUse,
) -> Result<(u64, Vec<String>), Failure> {
    job.check_limits()?;
    let mut agent = JobClient::connect(&common.agent_socket()).await?;
    let submission_id = agent.prepare_submission(&job).await?;
    let mut warnings = Vec::new();
    let response = loop {
        // An agent that is killed before it replies may have queued the job. Each retry uses the same submission ID, so
        // the job is queued only once.
        match agent.request(&JobRequest::Submit { submission_id, job: job.clone() }).await {
            // A script must also run in a cluster that has nodes of earlier releases.
            Err(failure) if failure.code == ExitCode::Version => {
                if let Some(warning) = slurm::batch::job::share_node(&mut job.spec) {
                    warnings.push(warning);
                    continue;
                }
                let options = &mut job.spec.options;
                let has_slurm_variables = &mut job.spec.setting.has_slurm_variables;
                if let Some(lacking) = drop_dispensable(options, slurm.is_requested, &failure.why.join("; "))
                {
                    warnings.extend(lacking);
                } else if slurm.is_requested || !std::mem::take(has_slurm_variables) {
                    return Err(failure);
                }
            }
            response => break response?,
        }
    };
    let (id, warning): (u64, Option<String>) = response.content()?;
    let has_old_nodes = !warnings.is_empty();
    warnings.extend(warning);
    warnings.extend(slurm.named_variables.warnings(&job.spec, slurm.is_requested, has_old_nodes));
    Ok((id, warnings))
}

/// Removes the options without which a job gives the same result. Returns warnings, or `None` if it has no such option.
fn drop_dispensable(options: &mut JobOptions, is_sbatch: bool, why: &str) -> Option<Vec<String>> {
    let before = options.clone();
    let script = options.script.take_if(|script| !script.has_no_file);
    let name = options.name.take_if(|_| is_sbatch && !options.is_singleton);
    // Such a cluster has no labels, so any partition is the whole of it.
    (options.comment, options.account, options.partition) = (None, None, None);
    (options.follows_slurm, options.forbids_requeue) = (false, false);
    let name_warning = name.map(|name| format!("the job is not named {name}: {why}"));
    let warnings = script.map(|_| stored::not_stored_warning(why)).into_iter().chain(name_warning);
    (*options != before).then(|| warnings.collect())
}
