//! `sbatch`: submits a script.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use cluster::queue::{ExecEnvironment, GPU_RESOURCE, Home, JobOptions, JobOwner, JobSpec, OsBytes};
use machine::exit::{ExitCode, Failure, OrFail};
use protocol::api::job_client::{JobClient, unexpected_reply};
use protocol::api::jobs::{JobRequest, JobResponse, NewJob};

use crate::batch::variables::{self, Allocation};
use crate::batch::{BatchOptions, Directives, OPTIONS, script};
use crate::getopt::{Arguments, Given};
use crate::selection::fetch_capacity;
use crate::{print, print_message, refusal};

/// The options from all sources.
#[derive(Default)]
struct Request {
    options: BatchOptions,
    is_parsable: bool,
    is_quiet: bool,
    waits: bool,
}

/// The script, and the command line by which it is known.
struct Script {
    text: Vec<u8>,
    command: Vec<OsString>,
}

pub(crate) async fn run(args: Vec<OsString>, socket: &Path) -> Result<u8, Failure> {
    let mut arguments = Arguments::new(OPTIONS, args);
    let flags = std::iter::from_fn(|| arguments.next_option()).collect::<Result<Vec<_>, _>>()?;
    let wrapped = flags.iter().rfind(|given| given.name == "wrap").map(Given::text).transpose()?;
    let script = Script::read(wrapped, arguments.into_rest())?;
    let mut directives = Directives::find(&script.text, "#SBATCH");
    let indented = directives.remove_indented();
    let mut request = Request::default();
    request.apply_directives(&directives)?;
    options_from_environment().chain(flags).try_for_each(|given| request.set(&given))?;

    let mut agent = JobClient::connect(socket).await?;
    let mut cpus = request.options.cpus();
    if request.options.is_exclusive {
        cpus = cpus.max(reserve_whole_node(&mut agent, &mut request.options).await?);
    }
    let models =
        request.options.options_with_model.iter().map(|option| format!("the model in {option} is ignored"));
    let warnings: Vec<String> = directives.warnings().chain(indented).chain(models).collect();
    let (job, warning) = submit(&mut agent, build_job(request.options, cpus, script)?).await?;
    if !request.is_quiet {
        print(&if request.is_parsable {
            format!("{job}\n")
        } else {
            format!("Submitted batch job {job}\n")
        })?;
        // Some clients take the number from the merged streams, so these come after it.
        warnings.iter().chain(&warning).for_each(|text| print_message("sbatch", &format!("warning: {text}")));
    }
    if !request.waits {
        return Ok(0);
    }
    let finished = agent.wait_for_job(&job.to_string(), |_| {}).await?;
    Ok(if finished.end_cause.as_deref() == Some("exit") { finished.code.unwrap_or(1) } else { 1 })
}

impl Request {
    fn apply_directives(&mut self, directives: &Directives) -> Result<(), Failure> {
        let applied = directives.lines.iter().try_for_each(|directive| {
            let options = Arguments::new(OPTIONS, directive.words()?).only_options();
            let applied = options.and_then(|options| {
                options.iter().try_for_each(|given| match given.name {
                    "wrap" => Err(given.invalid("it belongs on the command line")),
                    _ => self.set(given),
                })
            });
            applied.map_err(|error| directive.error(error))
        });
        applied.map_err(|error| Failure { code: ExitCode::Usage, ..refusal(error.to_string()) })
    }

    fn set(&mut self, given: &Given) -> Result<(), crate::OptionError> {
        self.is_parsable |= given.name == "parsable";
        self.is_quiet |= given.name == "quiet";
        self.waits |= given.name == "wait";
        self.options.set(given).map(drop)
    }
}

/// Returns the options that variables give. They override the script, and the command line overrides them.
fn options_from_environment() -> impl Iterator<Item = Given> {
    OPTION_VARIABLES.into_iter().filter_map(|(variable, name)| {
        let value = std::env::var(variable).ok().filter(|value| !value.is_empty())?;
        Some(Given { name, written: variable.to_owned(), value: Some(value) })
    })
}

impl Script {
    fn read(wrapped: Option<&str>, command: Vec<OsString>) -> Result<Script, Failure> {
        let script = match (wrapped, command.first()) {
            (Some(_), Some(_)) => return Err(refusal("Script arguments not permitted with --wrap option")),
            (Some(line), None) => {
                let text = format!("#!/bin/sh\n# This script was created by sbatch --wrap.\n\n{line}\n");
                Script {
                    text: script::read(text.as_bytes(), "the command of --wrap")?,
                    command: vec!["wrap".into()],
                }
            }
            (None, None) => Script {
                text: script::read(std::io::stdin(), "standard input")?,
                command: vec!["sbatch".into()],
            },
            (None, Some(path)) => {
                let file = File::open(path).or_fail(format!("Unable to open file {}", path.display()))?;
                Script { text: script::read(file, &path.to_string_lossy())?, command }
            }
        };
        if !script.text.starts_with(b"#!") {
            return Err(refusal(
                "This does not look like a batch script. The first line must start with #!, as in #!/bin/sh",
            ));
        }
        if script.text.contains(&0) || script.text.windows(2).any(|pair| pair == b"\r\n") {
            return Err(refusal("Batch script contains DOS line breaks (\\r\\n) or a NUL byte"));
        }
        if script::lacks_srun(&script.text) {
            return Err(Failure::new(ExitCode::Refused, "the script cannot run", script::SRUN_ADVICE));
        }
        Ok(script)
    }
}

/// Restricts a job to one node, which is this one if the job may use it, and returns the number of its cores.
async fn reserve_whole_node(agent: &mut JobClient, options: &mut BatchOptions) -> Result<u32, Failure> {
    let capacity = fetch_capacity(agent).await?;
    let mut spec = JobSpec::new(Vec::new(), Vec::new(), Home::Any);
    (spec.nodes, spec.not_nodes, spec.options) =
        (options.nodes.clone(), options.not_nodes.clone(), options.job.clone());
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

fn build_job(options: BatchOptions, cpus: u32, script: Script) -> Result<NewJob, Failure> {
    let submit_dir = std::env::current_dir().or_fail("cannot determine the working directory")?;
    let file_name = script.command.first().and_then(|path| Path::new(path).file_name()).unwrap_or_default();
    let name = options.job.name.clone().unwrap_or_else(|| file_name.to_string_lossy().into_owned());
    let mut resources: BTreeMap<String, u32> = options.resources.iter().cloned().collect();
    resources.insert(GPU_RESOURCE.to_owned(), options.all_gpus());
    resources.retain(|_, count| *count > 0);
    let default_output = if options.array.is_some() { "slurm-%A_%a.out" } else { "slurm-%j.out" };
    let stdout = options.output.clone().unwrap_or_else(|| default_output.to_owned());
    let dir = options.workdir.as_ref().map_or_else(|| submit_dir.clone(), |dir| submit_dir.join(dir));
    let command = script.command.into_iter().map(OsString::into_vec).collect();
    let defaults = JobSpec::new(command, dir.into_os_string().into_vec(), Home::Any);
    let spec = JobSpec {
        cpus,
        memory_bytes: options.memory_bytes(cpus).unwrap_or(0),
        resources,
        time_limit_ms: options.time_limit.map(|limit| limit.as_secs() * 1000),
        restart: options.restart.unwrap_or_default(),
        setting: ExecEnvironment {
            env: environment(&options, name.clone(), cpus, &submit_dir),
            stdin: options.input.map(String::into_bytes),
            stderr: Some(options.error.unwrap_or_else(|| stdout.clone()).into_bytes()),
            stdout: Some(stdout.into_bytes()),
            umask: variables::own_umask(),
            has_slurm_variables: true,
            ..defaults.setting
        },
        array: options.array,
        nodes: options.nodes,
        not_nodes: options.not_nodes,
        options: JobOptions {
            script: Some(script::without_file(script.text)),
            name: Some(name),
            ends_leftovers: true,
            has_slurm_patterns: true,
            ..options.job
        },
        ..defaults
    };
    // The agent replaces the owner with the credentials that the kernel reports for this process.
    let owner = JobOwner { uid: 0, gid: 0, groups: Vec::new(), name: None };
    let (after, after_any) = (options.after, options.after_any);
    Ok(NewJob { owner, spec, uses_default_home: true, memory_limit_bytes: None, after, after_any })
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

/// Submits a job exactly once. Returns its number and the agent's warning.
async fn submit(agent: &mut JobClient, job: NewJob) -> Result<(u64, Option<String>), Failure> {
    let submission_id = agent.prepare_submission(&job).await?;
    match agent.request(&JobRequest::Submit { submission_id, job: Box::new(job) }).await {
        Ok(JobResponse::Submitted { job, warning }) => Ok((job, warning)),
        Ok(other) => Err(unexpected_reply(&other)),
        Err(failure) => {
            Err(Failure { code: ExitCode::Failed, what: "Batch job submission failed".into(), ..failure })
        }
    }
}

const OPTION_VARIABLES: [(&str, &str); 16] = [
    ("SBATCH_ACCOUNT", "account"),
    ("SBATCH_ARRAY_INX", "array"),
    ("SBATCH_CONSTRAINT", "constraint"),
    ("SBATCH_ERROR", "error"),
    ("SBATCH_EXPORT", "export"),
    ("SBATCH_GPUS", "gpus"),
    ("SBATCH_GRES", "gres"),
    ("SBATCH_JOB_NAME", "job-name"),
    ("SBATCH_MEM_PER_CPU", "mem-per-cpu"),
    ("SBATCH_MEM_PER_NODE", "mem"),
    ("SBATCH_OPEN_MODE", "open-mode"),
    ("SBATCH_OUTPUT", "output"),
    ("SBATCH_PARTITION", "partition"),
    ("SBATCH_QOS", "qos"),
    ("SBATCH_SIGNAL", "signal"),
    ("SBATCH_TIMELIMIT", "time"),
];
