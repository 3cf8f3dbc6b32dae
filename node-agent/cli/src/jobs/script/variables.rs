//! Slurm's environment variables: those that are known at submission, and those that a script would find unset.
//! A task's home sets the [others](jobs::slurm).

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use cluster::queue::{GPU_RESOURCE, JobSpec};
use jobs::slurm::{host_name, is_set_at_home};
use machine::accounts::look_up_user_name;
use machine::clock::unix_ms;

use crate::jobs::args::SubmitArgs;

/// The values of `#SBATCH` options that a script gets back in variables.
#[derive(Clone, Debug, Default)]
pub(super) struct Requested {
    pub(super) name: Option<String>,
    pub(super) tasks: Option<u32>,
    /// Variables that repeat the value of one option.
    pub(super) echoed: BTreeMap<&'static str, String>,
}

/// Puts Slurm's variables before those of `args`, whose other settings must be final.
pub(super) fn add(args: &mut SubmitArgs, requested: Requested, named: &NamedVariables, current_dir: &Path) {
    let cpus = args.cpus.unwrap_or(1).max(1);
    let mut variables: BTreeMap<&str, String> =
        FIXED.iter().map(|(name, value)| (*name, (*value).into())).collect();
    for (name, default) in [("TMPDIR", "/tmp"), ("SLURM_CONF", "/etc/slurm/slurm.conf")] {
        if !args.env_all || std::env::var_os(name).is_none_or(|value| value.is_empty()) {
            variables.insert(name, default.into());
        }
    }
    variables.extend([
        // The task's home replaces this. One of release 0.2.0 does not, and `rm -r scratch/$SLURM_JOBID` needs a value.
        (LEGACY_JOB_ID, format!("{}{:05}", unix_ms(), std::process::id() % 100_000)),
        ("SLURM_JOB_NAME", requested.name.unwrap_or_default()),
        ("SLURM_JOB_USER", look_up_user_name(rustix::process::geteuid().as_raw())),
        ("SLURM_SUBMIT_HOST", host_name()),
        ("SLURM_CPUS_PER_TASK", (cpus / requested.tasks.unwrap_or(1)).max(1).to_string()),
        ("SLURM_CPUS_ON_NODE", cpus.to_string()),
        ("SLURM_JOB_CPUS_PER_NODE", cpus.to_string()),
    ]);
    // Libraries such as PyTorch Lightning conclude from SLURM_NTASKS that srun has started their workers. But
    // `--sbatch` has always set it, and programs may rely on that.
    if let Some(tasks) = requested.tasks.or((args.sbatch || named.needs_task_count).then_some(1)) {
        variables.extend(["SLURM_NTASKS", "SLURM_NPROCS"].map(|name| (name, tasks.to_string())));
    }
    variables.extend(args.mem.map(|memory| ("SLURM_MEM_PER_NODE", (memory.bytes() >> 20).to_string())));
    let gpus = args.gpus.or_else(|| Some(args.resource.iter().rfind(|(name, _)| name == GPU_RESOURCE)?.1));
    variables.extend(gpus.map(|count| ("SLURM_GPUS_ON_NODE", count.to_string())));
    if let Some(array) = &args.array {
        let numbers = [
            ("SLURM_ARRAY_TASK_COUNT", array.task_count()),
            ("SLURM_ARRAY_TASK_MIN", array.first()),
            ("SLURM_ARRAY_TASK_MAX", array.indices().last().unwrap_or_default()),
            ("SLURM_ARRAY_TASK_STEP", array.step()),
        ];
        variables.extend(numbers.map(|(name, number)| (name, number.to_string())));
    }
    variables.extend(requested.echoed);
    let mut submit_dir = OsString::from("SLURM_SUBMIT_DIR=");
    submit_dir.push(current_dir);
    let definitions = variables.into_iter().map(|(name, value)| OsString::from(format!("{name}={value}")));
    args.env = definitions.chain([submit_dir]).chain(std::mem::take(&mut args.env)).collect();
}

/// Returns whether only some Slurm scripts get this variable. A script must not inherit it from a job that submits it.
pub(in crate::jobs) fn is_optional(name: &str) -> bool {
    let prefixes = ["ARRAY_", "NTASKS", "NPROCS", "MEM_PER_", "GPUS", "JOB_ACCOUNT"];
    name.strip_prefix("SLURM_").is_some_and(|rest| prefixes.iter().any(|prefix| rest.starts_with(prefix)))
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
        for line in text.lines().filter(|line| !line.trim_start().starts_with('#')) {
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
        let is_given = |name: &str| spec.setting.env.iter().any(|(key, _)| key == name.as_bytes());
        let (mut from_home, unset): (Vec<&str>, Vec<&str>) = (self.names.iter().map(String::as_str))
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

/// The values for a script that runs once on one node, and the defaults for options that homing ignores.
const FIXED: [(&str, &str); 11] = [
    ("SLURM_JOB_NUM_NODES", "1"),
    ("SLURM_NNODES", "1"),
    ("SLURM_NODEID", "0"),
    ("SLURM_PROCID", "0"),
    ("SLURM_LOCALID", "0"),
    ("SLURM_GTIDS", "0"),
    ("SLURM_PRIO_PROCESS", "0"),
    ("SLURM_NODE_ALIASES", "(null)"),
    ("SLURM_TOPOLOGY_ADDR_PATTERN", "node"),
    ("SLURM_JOB_PARTITION", "main"),
    ("SLURM_JOB_QOS", "normal"),
];

const LEGACY_JOB_ID: &str = "SLURM_JOBID";

/// The variables that a home of release 0.2.0 sets.
const SET_BY_OLD_HOMES: [&str; 4] =
    ["SLURM_JOB_ID", "SLURM_RESTART_COUNT", "SLURM_ARRAY_JOB_ID", "SLURM_ARRAY_TASK_ID"];
