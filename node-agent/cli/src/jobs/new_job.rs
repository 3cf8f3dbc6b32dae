//! Builds a job from the flags of `homing submit`, and a script, a job file or a batch file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use cluster::queue::{
    ExecEnvironment, GPU_RESOURCE, Home, JobOptions, JobOwner, JobSpec, ProgramSpec, TaskArray,
};
use machine::exit::{ExitCode, Failure};
use migration::cpu::TUNABLES;
use protocol::api::jobs::NewJob;
use slurm::batch::variables;

use super::args::SubmitArgs;
use super::environment::job_environment;
use super::file::{self, merge_job_file};
use super::script::AppliedScript;
use super::script::variables::NamedVariables;
use super::{batch, outputs, script};
use crate::args::CommonArgs;
use crate::{OrFail, print_status, values};

#[cfg(test)]
mod fuzz;

/// How a job depends on Slurm's variables.
#[derive(Default)]
pub(super) struct SlurmUse {
    /// Whether the user has passed `--sbatch`. Otherwise the job may run without the variables that its home sets.
    pub(super) is_requested: bool,
    pub(super) named_variables: NamedVariables,
}

pub(super) fn build_job(common: &CommonArgs, mut args: SubmitArgs) -> Result<(NewJob, SlurmUse), Failure> {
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
        nodes: args.node.into(),
        not_nodes: args.not_node.into(),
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
