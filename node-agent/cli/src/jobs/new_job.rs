//! Builds a job from the flags of `homing submit`, and a script, a job file or a batch file.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use cluster::queue::{ProgramSpec, TaskArray};
use job_options::Draft;
use job_options::values::normalize_job_name;
use machine::exit::{ExitCode, Failure};
use protocol::api::jobs::NewJob;
use slurm::batch::variables::inherited;

use super::args::SubmitArgs;
use super::script::variables::{self, NamedVariables};
use super::{batch, file, outputs, script};

#[cfg(test)]
mod fuzz;

/// How a job depends on Slurm's variables.
#[derive(Debug, Default)]
pub(super) struct SlurmUse {
    /// Whether the user has passed `--sbatch`. Otherwise the job may run without the variables that its home sets.
    pub(super) is_requested: bool,
    pub(super) named_variables: NamedVariables,
}

/// A job whose options have been read from all inputs.
#[derive(Debug, Default)]
pub(super) struct Submission {
    pub(super) job: Draft,
    pub(super) warnings: Vec<String>,
    pub(super) slurm: SlurmUse,
    /// For a script that gets Slurm's variables, its name and what its `#SBATCH` lines request, applied or not.
    pub(super) requested: Option<Draft>,
}

impl Submission {
    /// Reads the file that `args` names, and applies the flags, which override it.
    pub(super) fn read(args: &mut SubmitArgs, current_dir: &Path) -> Result<Submission, Failure> {
        if args.sbatch && (args.batch.is_some() || file::is_job_file(&args.command)?) {
            return Err(Failure::new(ExitCode::Usage, "cannot submit", "--sbatch applies only to a script"));
        }
        let mut new = Submission::default();
        if let Some(path) = &args.batch {
            let (lines, array) = batch::read(path, args.at_most)?;
            new.job = new.job.with(&args.options.0);
            (new.job.spec.program, new.job.spec.array) = (ProgramSpec::Lines(lines), Some(array));
        } else if file::is_job_file(&args.command)? {
            new.job = file::read(Path::new(&args.command[0]))?.with(&args.options.0);
        } else {
            new = script::read(args, current_dir)?;
            new.job.spec.program =
                ProgramSpec::Command(args.command.drain(..).map(OsString::into_vec).collect());
        }
        new.warnings.extend(new.job.spec.array.as_ref().and_then(single_index_warning));
        if let Some(typed) = new.job.spec.name.take_if(|name| name.contains('_')) {
            let name = new.job.spec.name.insert(normalize_job_name(&typed));
            let why = "because `_` separates task indices";
            new.warnings.push(format!("the job is named {name}, {why}; {typed} also refers to it"));
        }
        new.warnings.extend(new.job.warnings.values().flatten().cloned());
        Ok(new)
    }

    /// Adds the environment, and resolves the paths.
    pub(super) fn into_job(self, current_dir: &Path) -> Result<(NewJob, SlurmUse), Failure> {
        let Submission { job, slurm, requested, .. } = self;
        let of_slurm =
            requested.map(|requested| variables::for_script(&job, &requested, &slurm, current_dir));
        let environment =
            inherited(job.inherits_all, of_slurm.is_some()).chain(of_slurm.into_iter().flatten());
        let mut job = job.into_job(current_dir, environment)?;
        let (setting, to_path) = (&mut job.spec.setting, |bytes| PathBuf::from(OsString::from_vec(bytes)));
        let dir = to_path(setting.dir.clone());
        let files = [setting.stdout.take(), setting.stderr.take()].map(|file| file.map(to_path));
        let files = outputs::resolve_output_paths(&dir, files)?;
        if let Some(array) = job.spec.array.as_ref().filter(|_| !job.spec.options.appends_output) {
            outputs::check_no_output_clash(&dir, array, &files)?;
        }
        [setting.stdout, setting.stderr] = files.map(|file| Some(file?.into_os_string().into_vec()));
        Ok((job, slurm))
    }
}

/// Warns of an array such as `5`, whose author probably wanted five tasks.
fn single_index_warning(array: &TaskArray) -> Option<String> {
    let index = array.first();
    (array.task_count() == 1 && index > 1).then(|| {
        format!("--array {index} is an index, not a count, and runs one task; for {index} tasks, use --array 1-{index}")
    })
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
