//! `srun` outside a job: submits an interactive job, in which another `srun` runs the step.

use std::ffi::OsString;
use std::path::Path;

use console::{Attachment, Console};
use job_options::Draft;
use jobs::signal::STEP_LAUNCHER_NAME;
use machine::exit::Failure;

use super::options::{is_for_whole_job, read_command_line};
use crate::batch::job;
use crate::{print_message, refusal};

pub(super) async fn run(args: Vec<OsString>, socket: &Path, ports_root: &Path) -> Result<u8, Failure> {
    let ((flags, rest), mut options) = (read_command_line(args, |_| true)?, Draft::for_slurm());
    let (mut command, mut has_terminal, mut is_quiet) =
        (vec![OsString::from(STEP_LAUNCHER_NAME)], false, false);
    let (mut overcommits, mut reads_input) = (false, true);
    for given in flags {
        has_terminal |= given.name == "pty";
        is_quiet |= given.name == "quiet";
        overcommits |= given.name == "overcommit";
        reads_input &= given.name != "input"
            || given.text().is_ok_and(|text| text == "all" || text.parse::<u32>().is_ok());
        if given.name == "jobid" {
            return Err(given.unsupported("a step is started from inside its job").into());
        }
        if !["input", "output", "error"].contains(&given.name) {
            options.set_slurm(&given)?;
        }
        // The job starts in that directory.
        if given.name != "chdir" && !is_for_whole_job(given.name) {
            let value = given.value.map(|value| format!("={value}")).unwrap_or_default();
            command.push(format!("--{}{value}", given.name).into());
        }
    }
    let program = rest.first().ok_or_else(|| refusal("No command given to execute."))?;
    let name = Path::new(program).file_name().unwrap_or(program).to_string_lossy().into_owned();
    options.spec.options.name.get_or_insert(name);
    command.extend(std::iter::once("--".into()).chain(rest));

    // Only sbatch loads the login environment.
    options.slurm.is_export_nil = true;

    let mut agent = crate::connect(socket).await?;
    let warnings = options.slurm.warnings.clone();
    let mut job = job::describe(&mut agent, options, command).await?;
    if overcommits {
        job.spec.cpus = 1;
    }
    let console = Console::open(socket, ports_root).await?;
    console.assign_to(&mut job.spec);
    let (job, warning) = job::submit(&mut agent, job, "Unable to allocate resources").await?;
    drop(agent);
    let report = |text: &str| {
        if !is_quiet {
            print_message("srun", text);
        }
    };
    warnings.iter().chain(&warning).for_each(|text| report(&format!("warning: {text}")));
    console.attach(job, Attachment { has_terminal, reads_input, start_timeout: None }, report).await
}
