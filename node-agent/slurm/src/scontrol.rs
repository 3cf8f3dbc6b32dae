//! `scontrol`: shows and changes jobs, and shows the partitions and the configuration.

mod partitions;

use std::ffi::OsString;
use std::path::Path;

use cluster::queue::{ARRAY_TASKS_MAX, JOBS_MAX, JobChange};
use itertools::Itertools;
use job_options::slurm::Field;
use machine::clock::unix_ms;
use machine::exit::Failure;
use protocol::api::details::{DetailsPages, DetailsQuery, RequestDetails, TaskDetails};
use protocol::api::job_client::JobClient;
use protocol::api::job_client::resumption::Resumption;
use protocol::api::jobs::JobRequest;
use transport::escape;

use crate::columns::one_field;
use crate::interface::SCONTROL;
use crate::output::Output;
use crate::selection::{Dependencies, LISTED_AFTER_END_MS, add_job_ids};
use crate::task_text::{self as text, private};
use crate::values::{self, format_long_time};
use crate::{INTERFACE_VERSION, clock, outlast_own_job, print, print_message, refusal};

type JobIds = Vec<(u64, Option<u32>)>;

/// A command line, with its lists expanded.
#[derive(Debug)]
pub(crate) enum Command {
    ShowHostNames(Vec<String>),
    ShowConfig,
    ShowJobs { ids: JobIds, is_one_line: bool },
    ShowPartitions { name: Option<String>, is_one_line: bool },
    Hold(JobIds),
    Suspend(JobIds),
    Resume(JobIds),
    Requeue(JobIds),
    Update { job: String, changes: Vec<JobChange> },
}

impl Command {
    pub(crate) fn parse(args: Vec<OsString>) -> Result<Command, Failure> {
        let (options, operands) = SCONTROL.split(args)?;
        let is_one_line = options.iter().any(|given| given.name == "oneliner");
        let words: Vec<&str> = operands.iter().map(String::as_str).collect();
        let update = |job: &str, settings: &[&str]| {
            parse_changes(settings).map(|changes| Command::Update { job: job.to_owned(), changes })
        };
        match &words[..] {
            ["show", "hostnames" | "hostname", list @ ..] => {
                host_names(list.first().copied()).map(Command::ShowHostNames)
            }
            ["show", "config"] => Ok(Command::ShowConfig),
            ["show", "job" | "jobs" | "jobid", ids @ ..] => {
                let ids = if ids.is_empty() { Vec::new() } else { job_ids(ids)? };
                Ok(Command::ShowJobs { ids, is_one_line })
            }
            ["show", entity, names @ ..] if names.len() <= 1 && is_partition(entity) => {
                let name = names.first().copied().or(entity.split_once('=').map(|(_, name)| name));
                Ok(Command::ShowPartitions { name: name.map(str::to_owned), is_one_line })
            }
            ["hold" | "uhold", ids @ ..] => job_ids(ids).map(Command::Hold),
            ["suspend", ids @ ..] => job_ids(ids).map(Command::Suspend),
            ["release" | "resume", ids @ ..] => job_ids(ids).map(Command::Resume),
            ["requeue", ids @ ..] => job_ids(ids).map(Command::Requeue),
            ["update", "job", job, settings @ ..] => update(job, settings),
            ["update", settings @ ..] => {
                let is_id = |setting: &&str| matches!(split_setting(setting).0.as_str(), "jobid" | "job");
                let (ids, settings): (Vec<&str>, Vec<&str>) = settings.iter().copied().partition(is_id);
                let [id] = ids[..] else {
                    return Err(refusal("only a job can be updated, with JobId=NUMBER"));
                };
                update(split_setting(id).1, &settings)
            }
            _ => Err(refusal(format!("`{}` is not supported; the commands are {COMMANDS}", words.join(" ")))),
        }
    }
}

pub(crate) async fn run(args: Vec<OsString>, socket: &Path) -> Result<(), Failure> {
    let connect = || crate::connect(socket);
    match Command::parse(args)? {
        Command::ShowHostNames(names) => {
            print(&names.iter().map(|name| escape::line(name) + "\n").collect::<String>())
        }
        Command::ShowConfig => show_config(&mut connect().await?).await,
        Command::ShowJobs { ids, is_one_line } => show_jobs(&mut connect().await?, ids, is_one_line).await,
        Command::ShowPartitions { name, is_one_line } => {
            let capacity = connect().await?.capacity().await?;
            print(&partitions::show(&capacity, name.as_deref(), is_one_line)?)
        }
        Command::Hold(ids) => for_each(&mut connect().await?, ids, |job| JobRequest::Hold { job }).await,
        Command::Suspend(ids) => {
            let mut agent = connect().await?;
            for job in job_names(ids) {
                agent.suspend(&job).await?;
            }
            Ok(())
        }
        Command::Resume(ids) => resume(&mut connect().await?, ids).await,
        Command::Requeue(ids) => {
            let mut agent = connect().await?;
            outlast_own_job();
            for_each(&mut agent, ids, |job| JobRequest::Requeue { job }).await
        }
        Command::Update { job, changes } => {
            connect().await?.request(&JobRequest::Update { job, changes }).await.map(drop)
        }
    }
}

async fn for_each(
    agent: &mut JobClient,
    ids: JobIds,
    request: fn(String) -> JobRequest,
) -> Result<(), Failure> {
    for job in job_names(ids) {
        agent.request_once(&request(job)).await?;
    }
    Ok(())
}

async fn resume(agent: &mut JobClient, ids: JobIds) -> Result<(), Failure> {
    let mut released = Vec::new();
    for job in job_names(ids) {
        released.push((agent.release(&job).await?, job));
    }
    for (released, job) in released {
        let outcome = agent.await_resumption(released).await?;
        if outcome != Resumption::Complete {
            print_message("scontrol", &outcome.describe(&format!("job {job}")));
        }
    }
    Ok(())
}

fn job_ids(words: &[&str]) -> Result<JobIds, Failure> {
    let mut ids = Vec::new();
    add_job_ids(&mut ids, &words.join(",")).map_err(|error| refusal(error.describe(INVALID_JOB)))?;
    Ok(ids)
}

fn job_names(ids: JobIds) -> impl Iterator<Item = String> {
    ids.into_iter()
        .map(|(job, index)| index.map_or_else(|| job.to_string(), |index| format!("{job}_{index}")))
}

/// Splits `NAME=VALUE`, and converts the name to lower case.
fn split_setting(setting: &str) -> (String, &str) {
    let (name, value) = setting.split_once('=').unwrap_or((setting, ""));
    (name.to_ascii_lowercase(), value)
}

/// Returns whether the word after `show` means partitions. It may be abbreviated, and may end with `=NAME`.
fn is_partition(entity: &str) -> bool {
    let (word, _) = split_setting(entity);
    word.len() >= 2 && ["partitions", "partitionname"].iter().any(|full| full.starts_with(word.as_str()))
}

/// Parses the `NAME=VALUE` words of `scontrol update`.
///
/// # Errors
/// Fails if there are none, or if one is unsupported or invalid.
pub fn parse_changes(settings: &[&str]) -> Result<Vec<JobChange>, Failure> {
    if settings.is_empty() {
        return Err(refusal("No changes specified"));
    }
    settings.iter().map(|setting| parse_change(setting)).collect()
}

fn parse_change(setting: &str) -> Result<JobChange, Failure> {
    let (name, value) = split_setting(setting);
    let fields = job_options::OPTIONS.iter().filter_map(|option| option.slurm_field.as_ref());
    let is_named = |field: &&Field| field.names.iter().any(|known| known.eq_ignore_ascii_case(&name));
    let Some(field) = fields.clone().find(is_named) else {
        let names = fields.map(|field| field.names[0]).join(", ");
        return Err(refusal(format!("{setting} is not supported; {names} can be changed")));
    };
    (field.parse)(value).ok_or_else(|| refusal(format!("{setting}: `{value}` is not {}", field.expected)))
}

fn host_names(list: Option<&str>) -> Result<Vec<String>, Failure> {
    let list = list.map(str::to_owned).or_else(|| std::env::var("SLURM_JOB_NODELIST").ok());
    let invalid = "the host list is empty or invalid";
    let names = values::expand_host_list(&list.ok_or_else(|| refusal(invalid))?, values::HOSTS);
    names.map_err(|error| refusal(error.describe(invalid)))
}

async fn show_config(agent: &mut JobClient) -> Result<(), Failure> {
    let settings = [
        ("AccountingStorageType", "accounting_storage/slurmdbd".to_owned()),
        ("ClusterName", escape::line(&agent.capacity().await?.name)),
        ("KillWait", format!("{} sec", jobs::tree::SIGTERM_GRACE_PERIOD.as_secs())),
        ("MaxArraySize", ARRAY_TASKS_MAX.to_string()),
        ("MaxJobCount", JOBS_MAX.to_string()),
        ("MinJobAge", format!("{} sec", LISTED_AFTER_END_MS / 1000)),
        ("SLURM_VERSION", INTERFACE_VERSION.to_owned()),
    ];
    let lines = settings.iter().map(|(name, value)| format!("{name:23} = {value}")).join("\n");
    print(&format!("Configuration data as of {}\n{lines}\n", clock::format(unix_ms())))
}

async fn show_jobs(agent: &mut JobClient, ids: JobIds, is_one_line: bool) -> Result<(), Failure> {
    let since = unix_ms().saturating_sub(LISTED_AFTER_END_MS);
    let shows_all = ids.is_empty();
    let query = DetailsQuery {
        jobs: ids,
        finished_since_unix_ms: Some(since),
        wants_request: true,
        ..Default::default()
    };
    let separators: &[char] = if is_one_line { &[' '] } else { &[] };
    let text = |task: &TaskDetails| record(&describe(task, separators), is_one_line);
    let (mut pages, mut dependencies) = (DetailsPages::new(query), Dependencies::default());
    let (mut output, mut is_empty) = (Output::new(), true);
    while !output.is_closed()
        && let Some(mut tasks) = pages.fetch(agent).await?
    {
        is_empty &= tasks.is_empty();
        dependencies.remove_fulfilled(agent, &mut tasks).await?;
        output.print_all(tasks.iter().map(text))?;
    }
    match (is_empty, shows_all) {
        (true, true) => print("No jobs in the system\n"),
        (true, false) => Err(refusal(INVALID_JOB)),
        (false, _) => Ok(()),
    }
}

/// Joins the lines that describe one job or partition.
fn record(lines: &[String], is_one_line: bool) -> String {
    if is_one_line { lines.join(" ") + "\n" } else { lines.join("\n   ") + "\n\n" }
}

/// Returns the lines that describe a task. `separators` must not occur in a text that has a line of its own.
fn describe(task: &TaskDetails, separators: &[char]) -> Vec<String> {
    let word = |text: Option<&str>| one_field(text.unwrap_or("(null)"), &[' ']);
    let time = |unix_ms: Option<u64>| unix_ms.map_or("Unknown".to_owned(), clock::format);
    let array = text::indices(task).map(|indices| format!("ArrayJobId={} ArrayTaskId={indices} ", task.job));
    let account = private(task, |job| job.account.as_ref());
    let limit = task.time_limit_ms.map_or("UNLIMITED".to_owned(), format_long_time);
    let (state, reason) = (text::state(task).0, text::reason(task));
    let memory_holder = if task.is_memory_per_cpu { "CPU" } else { "Node" };
    let mut lines = vec![
        format!("JobId={} {}JobName={}", task.number, array.unwrap_or_default(), word(Some(&task.name))),
        format!("UserId={}({})", word(Some(&task.user)), task.uid),
        format!("Priority={} Account={} QOS=normal", task.priority, word(account.as_deref())),
        format!("JobState={state} Reason={reason} Dependency={}", word(text::dependencies(task).as_deref())),
        format!("Restarts={} BatchFlag=1 ExitCode={}", task.attempt, text::exit_code(task)),
        format!("RunTime={} TimeLimit={limit}", format_long_time(text::elapsed_ms(task))),
        format!("SubmitTime={}", clock::format(task.submitted_unix_ms)),
        format!(
            "StartTime={} EndTime={}",
            time(task.started_unix_ms.or(task.begin_unix_ms)),
            time(text::expected_end_unix_ms(task))
        ),
        format!("Partition={}", word(Some(text::partition(task)))),
        task.home
            .as_deref()
            .map_or("NodeList=".to_owned(), |home| format!("NodeList={0} BatchHost={0}", word(Some(home)))),
        format!("NumNodes=1 NumCPUs={}", task.cpus),
        format!("TRES={}", text::trackable_resources(task)),
        format!("MinMemory{memory_holder}={}", values::format_memory(text::requested_memory_bytes(task))),
    ];
    if let Some(RequestDetails { command, workdir, comment, .. }) = task.request.as_deref() {
        let texts = [
            ("Command", Some(command.clone())),
            ("WorkDir", Some(workdir.clone())),
            ("Comment", comment.clone()),
            ("StdErr", text::stream_path(task, |job| job.stderr.as_ref())),
            ("StdIn", text::stream_path(task, |job| job.stdin.as_ref()).or(Some("/dev/null".to_owned()))),
            ("StdOut", text::stream_path(task, |job| job.stdout.as_ref())),
        ];
        lines.extend(
            texts
                .into_iter()
                .filter_map(|(name, text)| Some(format!("{name}={}", one_field(&text?, separators)))),
        );
    }
    lines
}

const COMMANDS: &str = "show job, show partition, show config, show hostnames, hold, release, suspend, resume, requeue and update";
const INVALID_JOB: &str = "Invalid job id specified";
