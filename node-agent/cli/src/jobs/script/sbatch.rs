//! `homing submit --sbatch`: gives the job of a script's `#SBATCH` lines a name and file names that every release knows.

mod file_names;

use std::path::Path;

use cluster::queue::{self, JobSpec};
use job_options::values::normalize_job_name;
use slurm::batch::Request;

use file_names::FileNames;

/// Adapts the names in `request`. `given` has the settings that will override it.
pub(super) fn adapt(request: &mut Request, given: &JobSpec, script: &Path) {
    let (spec, warnings) = (&mut request.job.spec, &mut request.job.slurm.warnings);
    let requested = spec.options.name.take();
    let script_name = script.file_name().unwrap_or_default().to_string_lossy();
    let job_name = given.any_name().or(requested.as_deref()).unwrap_or(&script_name);
    if given.any_name().is_none() {
        // Releases up to 0.2.0 know only the unique kind of name.
        if requested.is_some() && queue::check_name(&normalize_job_name(job_name)).is_ok() {
            spec.name = Some(job_name.to_owned());
        } else if requested.is_some() || spec.options.is_singleton {
            spec.options.name = Some(job_name.to_owned());
        }
    }
    let names = FileNames { job_name, is_array: given.array.is_some() || spec.array.is_some() };
    let mut translate =
        |pattern: &[u8]| names.translate(&String::from_utf8_lossy(pattern), warnings).into_bytes();
    let files = &mut spec.setting;
    files.stdin = files.stdin.as_deref().map(&mut translate);
    let pattern = files.stdout.as_deref().unwrap_or(b"slurm-%j.out");
    files.stdout = given.setting.stdout.clone().or_else(|| Some(translate(pattern)));
    files.stderr = files.stderr.as_deref().map(translate).or_else(|| files.stdout.clone());
}
