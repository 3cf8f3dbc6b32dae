//! `sbatch`: submits a script.

use std::ffi::OsString;
use std::path::Path;

use job_options::Draft;
use machine::exit::{ExitCode, Failure, OrFail};
use machine::user_files::open_input;
use protocol::api::details::{DetailedState, DetailsPages, DetailsQuery};
use protocol::api::job_client::JobClient;
use protocol::api::jobs::NewJob;
use rustix::fs::OFlags;

use crate::batch::{Directives, Request, job, script};
use crate::getopt::Given;
use crate::task_text::{PIPED, WRAPPED};
use crate::{print, print_message, refusal};

/// The script, and the command line by which it is known.
struct Script {
    text: Vec<u8>,
    command: Vec<OsString>,
}

pub(crate) async fn run(args: Vec<OsString>, socket: &Path) -> Result<u8, Failure> {
    let mut arguments = Request::arguments(args);
    let flags = std::iter::from_fn(|| arguments.next_option()).collect::<Result<Vec<_>, _>>()?;
    let wrapped = flags.iter().rfind(|given| given.name == "wrap").map(Given::text).transpose()?;
    let script = Script::read(wrapped, arguments.into_rest())?;
    let request = Request::read(&script.text, &flags)?;

    let mut agent = crate::connect(socket).await?;
    let foreign = Directives::find(&script.text, "#HOMING").lines.into_iter().next();
    let foreign = foreign.map(|first| {
        format!("line {} is ignored, because only `homing submit` reads #HOMING lines", first.line)
    });
    let warnings: Vec<String> = request.warnings().into_iter().chain(foreign).collect();
    let new_job = build_job(&mut agent, request.job, script).await?;
    let (job, warning) = job::submit(&mut agent, new_job, "Batch job submission failed").await?;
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
    wait_for_status(&mut agent, job).await
}

/// Waits for a job, and returns the highest status of its tasks. That of a task that has not exited by itself is 1.
async fn wait_for_status(agent: &mut JobClient, job: u64) -> Result<u8, Failure> {
    let finished = agent.wait_for_job(&job.to_string(), |_| {}).await?;
    let status = if finished.end_cause.as_deref() == Some("exit") { finished.code.unwrap_or(1) } else { 1 };
    if status == 0 {
        return Ok(0);
    }
    // The row of an array has the result of only one failed task.
    let query =
        DetailsQuery { jobs: vec![(job, None)], finished_since_unix_ms: Some(0), ..DetailsQuery::default() };
    let (mut pages, mut status) = (DetailsPages::new(query), status);
    while let Some(tasks) = pages.fetch(agent).await? {
        let exited = tasks.iter().filter(|task| {
            task.index.is_some() && task.state == DetailedState::Failed && task.signal.is_none()
        });
        status = exited.filter_map(|task| task.code).fold(status, u8::max);
    }
    Ok(status)
}

impl Script {
    fn read(wrapped: Option<&str>, command: Vec<OsString>) -> Result<Script, Failure> {
        let script = match (wrapped, command.first()) {
            (Some(_), Some(_)) => return Err(refusal("Script arguments not permitted with --wrap option")),
            (Some(line), None) => {
                let text = format!("#!/bin/sh\n# This script was created by sbatch --wrap.\n\n{line}\n");
                Script {
                    text: script::read(text.as_bytes(), "the command of --wrap")?,
                    command: vec![WRAPPED.into()],
                }
            }
            (None, None) => Script {
                text: script::read(std::io::stdin(), "standard input")?,
                command: vec![PIPED.into()],
            },
            (None, Some(path)) => {
                let what = format!("Unable to open file {}", path.display());
                let text = script::read(
                    open_input(path.as_ref(), OFlags::RDONLY).or_fail(&what)?,
                    &path.to_string_lossy(),
                )?;
                let path = std::path::absolute(path).or_fail(what)?.into_os_string();
                Script { text, command: [path].into_iter().chain(command.into_iter().skip(1)).collect() }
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
        if script.text.split(|byte| *byte == b'\n').next().is_some_and(|first| first.contains(&b'\r')) {
            return Err(refusal("Batch script has \\r for its line breaks; convert it: tr '\\r' '\\n'"));
        }
        if script::lacks_srun(&script.text) {
            return Err(Failure::new(ExitCode::Refused, "the script cannot run", script::SRUN_ADVICE));
        }
        Ok(script)
    }
}

async fn build_job(agent: &mut JobClient, mut job: Draft, script: Script) -> Result<NewJob, Failure> {
    let file_name = script.command.first().and_then(|path| Path::new(path).file_name()).unwrap_or_default();
    let spec = &mut job.spec;
    spec.options.name.get_or_insert_with(|| file_name.to_string_lossy().into_owned());
    let default_output = if spec.array.is_some() { "slurm-%A_%a.out" } else { "slurm-%j.out" };
    let stdout = spec.setting.stdout.get_or_insert_with(|| default_output.into());
    spec.setting.stderr.get_or_insert_with(|| stdout.clone());
    spec.options.script = Some(script::without_file(script.text));
    job::describe(agent, job, script.command).await
}
