//! `homing submit`: builds a job from flags, a script, a job file or a batch file. `homing rerun`
//! submits the description of an earlier job.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::IsTerminal;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use cluster::queue::{
    ExecEnvironment, GPU_RESOURCE, Home, JobOptions, JobOwner, JobSpec, OsBytes, ProgramSpec, TaskArray,
};
use console::{Attachment, Console};
use machine::exit::{ExitCode, Failure};
use migration::cpu::TUNABLES;
use protocol::api::job_client::JobClient;
use protocol::api::jobs::{JobRequest, JobResponse, NewJob};

use serde::Serialize;
use slurm::batch::variables;

use super::args::{RerunArgs, SubmitArgs};
use super::environment::{dropped_variables_warning, job_environment};
use super::file::{self, merge_job_file};
use super::script::variables::NamedVariables;
use super::script::{AppliedScript, stored};
use super::{batch, outputs, preflight, script};
use crate::args::CommonArgs;
use crate::{OrFail, print_report, print_status, values};

/// How a job depends on Slurm's variables.
#[derive(Default)]
struct SlurmUse {
    /// Whether the user has passed `--sbatch`. Otherwise the job may run without the variables that its home sets.
    is_requested: bool,
    named_variables: NamedVariables,
}

pub(crate) async fn submit_job(common: &CommonArgs, mut args: SubmitArgs) -> Result<u8, Failure> {
    let (is_json, waits, is_named_by_flag) = (args.json, args.wait, args.name.is_some());
    args.time_limit = args.time_limit.or(args.time.map(Into::into));
    let is_interactive = args.interactive;
    if is_interactive && args.command.is_empty() {
        args.command
            .push(std::env::var_os("SHELL").filter(|shell| !shell.is_empty()).unwrap_or("/bin/sh".into()));
    }
    let (mut job, slurm) = build_job(common, args)?;
    preflight::warnings(&job.spec).iter().for_each(|warning| print_status(common, warning));
    dropped_variables_warning(&job.spec.setting.env).inspect(|warning| print_status(common, warning));
    if common.timeout.is_some() && job.spec.time_limit_ms.is_none() {
        let warning = "--timeout limits only how long this command waits; to limit the job, use --time-limit";
        print_status(common, warning);
    }
    if slurm.is_requested && !is_named_by_flag {
        let_name_repeat(common, &mut job.spec).await?;
    }
    if is_interactive {
        return run_interactively(common, Box::new(job), &slurm).await;
    }
    queue_job(common, Box::new(job), &slurm, is_json, waits).await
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
    match JobClient::connect(&common.agent_socket())
        .await?
        .request(&JobRequest::Describe { job, only_failed })
        .await?
    {
        JobResponse::Description(job) => Ok(job),
        other => Err(super::unexpected_reply(&other)),
    }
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
    check_lengths(&job.spec)?;
    let mut agent = JobClient::connect(&common.agent_socket()).await?;
    let submission_id = agent.prepare_submission(&job).await?;
    let mut warnings = Vec::new();
    let response = loop {
        // An agent that is killed before it replies may have queued the job. Each retry uses the same submission ID, so
        // the job is queued only once.
        match agent.request(&JobRequest::Submit { submission_id, job: job.clone() }).await {
            // A script must also run in a cluster that has nodes of earlier releases.
            Err(failure) if failure.code == ExitCode::Version => {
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
    let JobResponse::Submitted { job: id, warning } = response else {
        return Err(super::unexpected_reply(&response));
    };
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
    (options.comment, options.account) = (None, None);
    (options.follows_slurm, options.forbids_requeue) = (false, false);
    let name_warning = name.map(|name| format!("the job is not named {name}: {why}"));
    let warnings = script.map(|_| stored::not_stored_warning(why)).into_iter().chain(name_warning);
    (*options != before).then(|| warnings.collect())
}

/// Refuses an argument, batch line or variable that is too long for the queue, and names it.
fn check_lengths(spec: &JobSpec) -> Result<(), Failure> {
    let (kind, words) = match &spec.program {
        ProgramSpec::Command(words) => ("argument", words),
        ProgramSpec::Lines(lines) => ("the command of task", lines),
    };
    let is_too_long = |text: &OsBytes| text.len() > transport::wire::ITEMS_MAX;
    let word = words.iter().enumerate().find(|(_, word)| is_too_long(word));
    let word = word.map(|(number, word)| (format!("{kind} {number}"), word.len()));
    let variable = spec.setting.env.iter().find(|(_, value)| is_too_long(value));
    let variable = variable.map(|(name, value)| (format!("${}", String::from_utf8_lossy(name)), value.len()));
    let Some((what, bytes)) = word.or(variable) else { return Ok(()) };
    let why = format!("{what} has {bytes} bytes, and the limit is {}", transport::wire::ITEMS_MAX);
    Err(Failure::new(ExitCode::Failed, "cannot submit the job: it is too long", why)
        .with_advice("put it into a file"))
}

fn build_job(common: &CommonArgs, mut args: SubmitArgs) -> Result<(NewJob, SlurmUse), Failure> {
    let mut script = AppliedScript::default();
    let current_dir = std::env::current_dir().or_fail("cannot determine the working directory")?;
    if args.sbatch && (args.batch.is_some() || file::is_job_file(&args.command)?) {
        return Err(Failure::new(ExitCode::Usage, "cannot submit", "--sbatch applies only to a script"));
    }
    let (program, mut file_env) = match &args.batch {
        Some(path) => {
            let (lines, array) = batch::read(path, args.at_most)?;
            args.array = Some(array);
            (ProgramSpec::Lines(lines), Vec::new())
        }
        None if file::is_job_file(&args.command)? => {
            let file = file::read(Path::new(&args.command[0]))?;
            merge_job_file(&mut args, file)
        }
        None => {
            script = script::apply(&mut args, &current_dir)?;
            script.warnings.iter().for_each(|warning| print_status(common, warning));
            (ProgramSpec::Command(args.command.drain(..).map(OsString::into_vec).collect()), Vec::new())
        }
    };
    let switches = crate::run::switch_variables(args.no_file_cache, args.no_recovery);
    file_env.extend(switches.map(|(name, value)| (name.into(), value.into())));
    if let Some(warning) = args.array.as_ref().and_then(single_index_warning) {
        print_status(common, &warning);
    }
    let home =
        args.home.as_deref().filter(|name| *name != "any").map_or(Home::Any, |name| Home::Node(name.into()));
    let dir = args.workdir.map_or_else(|| current_dir.clone(), |dir| current_dir.join(dir));
    let files = outputs::resolve_output_paths(&dir, [args.stdout, args.stderr])?;
    if let Some(array) = args.array.as_ref().filter(|_| !args.options.append) {
        outputs::check_no_output_clash(&dir, array, &files)?;
    }
    let [stdout, stderr] = files;
    let defaults = JobSpec::new(Vec::new(), dir.into_os_string().into_vec(), home);
    let name = args.name.map(|typed| {
        let name = values::normalize_job_name(&typed);
        if name != typed {
            let why = "because `_` separates task indices";
            print_status(common, &format!("the job is named {name}, {why}; {typed} also refers to it"));
        }
        name
    });
    let path = |path: Option<PathBuf>| path.map(|path| path.into_os_string().into_vec());
    let mut env = job_environment(args.env_all, script.is_for_slurm, file_env, &args.env)?;
    if let Some(level) = args.cpu_baseline {
        let earlier = env.extract_if(.., |(key, _)| key == TUNABLES.as_bytes()).last().unwrap_or_default();
        env.push((TUNABLES.into(), level.added_to(&earlier.1)));
    }
    let spec = JobSpec {
        name,
        program,
        options: args.options.applied_to(JobOptions { script: script.stored, ..script.options }),
        array: args.array,
        priority: args.priority.unwrap_or(defaults.priority),
        cpus: args.cpus.unwrap_or(defaults.cpus),
        memory_bytes: args.mem.map_or(defaults.memory_bytes, |memory| memory.bytes_with_warning(common)),
        resources: requested_resources(args.gpus, args.resource),
        nodes: args.node,
        not_nodes: args.not_node,
        time_limit_ms: args.time_limit.map(|limit| super::options::to_ms(limit.time_with_warning(common))),
        retries: args.retries.unwrap_or(defaults.retries),
        restart: args.restart.unwrap_or(defaults.restart),
        setting: ExecEnvironment {
            stdin: path(args.stdin),
            stdout: path(stdout),
            stderr: path(stderr),
            env,
            umask: variables::own_umask(),
            has_slurm_variables: script.is_for_slurm,
            ..defaults.setting
        },
        ..defaults
    };
    // The agent replaces the owner with the credentials that the kernel reports for this process.
    let owner = JobOwner { uid: 0, gid: 0, groups: Vec::new(), name: None };
    let memory_limit_bytes = args.mem_limit.map(|limit| limit.bytes_with_warning(common));
    let (uses_default_home, after, after_any) = (args.home.is_none(), args.after, args.after_any);
    let slurm = SlurmUse { is_requested: args.sbatch, named_variables: script.named_variables };
    Ok((NewJob { owner, spec, uses_default_home, memory_limit_bytes, after, after_any }, slurm))
}

/// Warns of an array such as `5`, whose author probably wanted five tasks.
fn single_index_warning(array: &TaskArray) -> Option<String> {
    let index = array.first();
    (array.task_count() == 1 && index > 1).then(|| {
        format!("--array {index} is an index, not a count, and runs one task; for {index} tasks, use --array 1-{index}")
    })
}

/// Combines `--gpus` and `--resource`. The last request for a resource applies, and a count of 0 withdraws it.
fn requested_resources(gpus: Option<u32>, others: Vec<(String, u32)>) -> BTreeMap<String, u32> {
    let mut resources = BTreeMap::new();
    resources.extend(others.into_iter().chain(gpus.map(|count| (GPU_RESOURCE.to_owned(), count))));
    resources.retain(|_, count| *count > 0);
    resources
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_index_that_looks_like_a_count_gives_a_warning() {
        let warning = |text: &str| single_index_warning(&text.parse().unwrap());
        assert!(warning("5").unwrap().ends_with("--array 1-5"));
        assert_eq!(["0", "1", "2-5", "3,5"].map(warning), [None, None, None, None]);
    }
}
