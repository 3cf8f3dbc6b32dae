//! Slurm's environment variables: those that are known at submission, and those that a script would find unset.
//! A task's home sets the [others](jobs::slurm).

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::path::Path;

use cluster::queue::JobSpec;
use job_options::Draft;
use jobs::slurm::is_set_at_home;
use machine::clock::unix_ms;
use slurm::batch::variables::{Allocation, is_optional};

use crate::jobs::new_job::SlurmUse;

/// Returns Slurm's variables for `job`, whose script has `requested` these options.
pub(in crate::jobs) fn for_script(
    job: &Draft,
    requested: &Draft,
    usage: &SlurmUse,
    current_dir: &Path,
) -> Vec<(OsString, OsString)> {
    let mut allocation = Allocation::new(job, requested);
    allocation.cpus_per_task = Some((job.cpus() / allocation.tasks.unwrap_or(1).max(1)).max(1));
    allocation.memory_bytes = job.memory_bytes();
    // Libraries such as PyTorch Lightning conclude from SLURM_NTASKS that srun has started their workers. But
    // `--sbatch` has always set it, and programs may rely on that.
    let needs_tasks = usage.is_requested || usage.named_variables.needs_task_count;
    allocation.tasks = allocation.tasks.or(needs_tasks.then_some(1));
    let mut variables = allocation.variables(current_dir);
    // The task's home replaces this. One of release 0.2.0 does not, and `rm -r scratch/$SLURM_JOBID` needs a value.
    variables
        .push((LEGACY_JOB_ID.into(), format!("{}{:05}", unix_ms(), std::process::id() % 100_000).into()));
    variables
}

/// The Slurm variables that a script names outside comment lines, before it assigns them.
#[derive(Debug, Default)]
pub(in crate::jobs) struct NamedVariables {
    names: Vec<String>,
    /// Whether the script expands `SLURM_NTASKS` without a default.
    needs_task_count: bool,
}

impl NamedVariables {
    pub(super) fn find(text: &[u8]) -> NamedVariables {
        let text = String::from_utf8_lossy(text);
        let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '_';
        let (mut is_read, mut needs_task_count) = (BTreeMap::new(), false);
        for line in text.lines().map(str::trim_start).filter(|line| !line.starts_with('#')) {
            let mut assigned = Vec::new();
            for (at, _) in line.match_indices("SLURM") {
                let (before, rest) = line.split_at(at);
                if !before.is_empty() && !before.ends_with(is_separator) {
                    continue;
                }
                let (name, after) = rest.split_at(rest.find(is_separator).unwrap_or(rest.len()));
                if name.strip_prefix("SLURM_").or(name.strip_prefix("SLURMD_")).is_none_or(str::is_empty) {
                    continue;
                }
                let is_expanded = before.ends_with('$') || before.ends_with("${") && after.starts_with('}');
                needs_task_count |= is_expanded && name == "SLURM_NTASKS";
                let is_statement = ["", "export", "local", "readonly"].contains(&before.trim());
                if is_statement && after.starts_with('=') {
                    assigned.push(name);
                } else {
                    is_read.entry(name).or_insert(true);
                }
            }
            for name in assigned {
                is_read.entry(name).or_insert(false);
            }
        }
        let names = is_read.into_iter().filter(|(_, is_read)| *is_read).map(|(name, _)| name.to_owned());
        NamedVariables { names: names.collect(), needs_task_count }
    }

    /// Warns of the variables that the job will lack. `may_have_old_home` is whether release 0.2.0 may start it.
    pub(in crate::jobs) fn warnings(
        &self,
        spec: &JobSpec,
        applies_sbatch: bool,
        may_have_old_home: bool,
    ) -> Vec<String> {
        let given: BTreeSet<&[u8]> = spec.setting.env.iter().map(|(key, _)| key.as_slice()).collect();
        let is_given = |name: &str| given.contains(name.as_bytes());
        let (mut from_home, unset): (Vec<&str>, Vec<&str>) = (self.names.iter().map(String::as_str))
            .filter(|name| *name != jobs::scratch::SLURM_VARIABLE || may_have_old_home)
            .filter(|name| !is_given(name) || may_have_old_home && *name == LEGACY_JOB_ID)
            .partition(|name| spec.setting.has_slurm_variables && is_set_at_home(name, spec.array.is_some()));
        from_home.retain(|name| may_have_old_home && !SET_BY_OLD_HOMES.contains(name));
        let advice = match !applies_sbatch
            && unset.iter().any(|name| is_optional(name) || is_set_at_home(name, true))
        {
            true => "; submit it with --sbatch, or set a value with --env NAME=VALUE",
            false => "; set a value with --env NAME=VALUE",
        };
        let lists = [(unset, advice), (from_home, " or a placeholder if the job's home runs homing 0.2.0")];
        let warn = |(names, rest): (Vec<&str>, &str)| {
            format!("the script uses {}, which will be unset{rest}", names.join(", "))
        };
        lists.into_iter().filter(|(names, _)| !names.is_empty()).map(warn).collect()
    }
}

const LEGACY_JOB_ID: &str = "SLURM_JOBID";

/// The variables that a home of release 0.2.0 sets.
const SET_BY_OLD_HOMES: [&str; 4] =
    ["SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_ARRAY_JOB_ID", "SLURM_ARRAY_TASK_ID"];
