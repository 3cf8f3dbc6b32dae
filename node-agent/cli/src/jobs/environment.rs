//! The environment variables of a submitted job.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};

use cluster::queue::OsBytes;
use itertools::Itertools;
use machine::exit::{ExitCode, Failure};
use slurm::batch::variables;

/// Environment variables, as names and values.
pub(super) type EnvVars = Vec<(OsBytes, OsBytes)>;

/// Builds the job's environment. It has this process's basic variables (or `all` of them), those of the job file and
/// those of the `--env` flags. Later definitions of a variable replace earlier ones.
pub(super) fn job_environment(
    all: bool,
    is_for_slurm: bool,
    file_env: EnvVars,
    flags: &[OsString],
) -> Result<EnvVars, Failure> {
    let own = variables::inherited(all, is_for_slurm);
    let mut env = own.map(|(key, value)| (key.into_vec(), value.into_vec())).chain(file_env).collect_vec();
    // Each repeat of a name would copy its value.
    for flag in flags.iter().rev().unique().collect_vec().into_iter().rev() {
        let text = flag.as_bytes();
        if let Some(at) = text.iter().position(|byte| *byte == b'=') {
            env.push((text[..at].to_vec(), text[at + 1..].to_vec()));
        } else if let Some(value) = std::env::var_os(flag) {
            env.push((text.to_vec(), value.into_vec()));
        } else {
            let what = format!("cannot copy the environment variable {}", flag.display());
            let failure = Failure::new(ExitCode::Usage, what, "the variable is not set");
            return Err(failure.with_advice("give it as KEY=VALUE"));
        }
    }
    let mut last: EnvVars = env.into_iter().rev().unique_by(|(name, _)| name.clone()).collect();
    last.reverse();
    Ok(last)
}

/// Returns a warning if this process has variables that would change what the job does, and the job lacks them.
pub(super) fn dropped_variables_warning(env: &EnvVars) -> Option<String> {
    let is_dropped = |name: &&str| {
        std::env::var_os(name).is_some_and(|value| !value.is_empty())
            && env.iter().all(|(known, _)| known != name.as_bytes())
    };
    let dropped = INFLUENTIAL_VARIABLES.into_iter().filter(is_dropped).collect_vec();
    let (first, names) = (dropped.first()?, dropped.join(", "));
    Some(format!("the job does not get your {names}; to pass them, add --env {first} or --env-all"))
}

/// Variables that select libraries or numbers of threads.
const INFLUENTIAL_VARIABLES: [&str; 11] = [
    "LD_LIBRARY_PATH",
    "PYTHONPATH",
    "PYTHONHOME",
    "R_LIBS",
    "R_LIBS_USER",
    "PERL5LIB",
    "CLASSPATH",
    "JULIA_PROJECT",
    "OMP_NUM_THREADS",
    "MKL_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
];
