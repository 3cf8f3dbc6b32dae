//! `homing submit --sbatch`: translates the options of Slurm's sbatch(1) into those of homing.

mod file_names;

use std::ffi::OsString;
use std::path::Path;

use cluster::queue::{self, JobOptions};
use itertools::Itertools;
use slurm::batch::{BatchOptions, Directive, DirectiveError};

use super::flags::fill_unset;
use crate::jobs::args::SubmitArgs;
use crate::values;
use file_names::FileNames;

/// Fills in the settings that `args` lacks, with Slurm's defaults for the output and the environment. Returns the
/// settings that have no flag, and a warning.
pub(super) fn apply(
    args: &mut SubmitArgs,
    directives: &[Directive],
    script: &Path,
) -> Result<(JobOptions, Option<String>), DirectiveError> {
    let (mut options, mut ignored) = (BatchOptions::default(), Vec::new());
    for directive in directives {
        ignored.extend(options.set_leniently(directive)?);
    }
    ignored.extend(options.options_with_model.iter().map(|option| format!("the model in {option}")));
    let script_name = script.file_name().unwrap_or_default().to_string_lossy().into_owned();
    let given_name = args.name.clone().or_else(|| args.options.job_name.clone());
    let job_name = given_name.clone().or_else(|| options.job.name.clone()).unwrap_or(script_name);
    let names = FileNames { job_name: &job_name, is_array: args.array.is_some() || options.array.is_some() };
    let mut translate = |pattern: &str| names.translate(pattern, &mut ignored);
    let stdin = options.input.as_deref().map(&mut translate);
    let stdout =
        args.stdout.clone().or_else(|| Some(translate(options.output.as_deref().unwrap_or("slurm-%j.out"))));
    let stderr = options.error.as_deref().map(&mut translate).or_else(|| stdout.clone());
    let cpus = args.cpus.unwrap_or_else(|| options.cpus());
    let (memory_bytes, gpus) = (options.memory_bytes(cpus), options.gpus());
    let mut job = JobOptions { partition: None, labels: Vec::new(), follows_slurm: true, ..options.job };
    job.name.take_if(|_| given_name.is_some());
    // Releases up to 0.2.0 know only the unique kind of name.
    let unique_name = job.name.take_if(|name| queue::check_name(&values::normalize_job_name(name)).is_ok());
    if job.is_singleton && given_name.is_none() && unique_name.is_none() {
        job.name = Some(job_name.clone());
    }
    let defaults = SubmitArgs {
        name: unique_name,
        array: options.array,
        after: options.after,
        after_any: options.after_any,
        cpus: Some(cpus),
        mem: memory_bytes.and_then(|bytes| format!("{bytes}B").parse().ok()),
        gpus,
        resource: options.resources,
        node: options.nodes,
        not_node: options.not_nodes,
        time_limit: options.time_limit.map(Into::into),
        restart: options.restart,
        workdir: options.workdir.map(Into::into),
        stdin,
        stdout,
        stderr,
        env: options.exported.into_iter().map(OsString::from).collect(),
        env_all: !options.limits_environment,
        ..SubmitArgs::default()
    };
    fill_unset(args, defaults);
    let ignored = ignored.iter().unique().join(", ");
    Ok((
        job,
        (!ignored.is_empty()).then(|| format!("{}: homing ignores #SBATCH {ignored}", script.display())),
    ))
}

/// Returns what the directives request, whether or not they are applied. It skips invalid lines.
pub(super) fn requested(directives: &[Directive]) -> BatchOptions {
    let mut options = BatchOptions::default();
    directives.iter().for_each(|directive| drop(options.set_leniently(directive)));
    options
}
