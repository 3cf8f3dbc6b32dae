//! The warning about variables that a submitted job does not inherit.

use cluster::queue::OsBytes;
use itertools::Itertools;

/// Returns a warning if this process has variables that would change what the job does, and the job lacks them.
pub(super) fn dropped_variables_warning(env: &[(OsBytes, OsBytes)]) -> Option<String> {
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
