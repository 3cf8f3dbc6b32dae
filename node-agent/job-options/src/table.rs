//! The table of all options.

use std::sync::LazyLock;

use clap::ValueEnum;
use cluster::queue::{self, GPU_RESOURCE, Home, JobChange, PRIORITY_MAX, RETRIES_MAX, Restart, SignalTarget};
use itertools::Itertools;
use machine::clock::unix_ms;
use machine::config::{RECOVERY_VARIABLE, parse_node_name};

use crate::Form::{Amount, Indices, List, Path, Text, Variables, Word};
use crate::option::{flag, list, raw_flag, slurm_only, switch};
use crate::slurm::Scope::{BatchJob, WholeJob};
use crate::slurm::values::{TIME_EXAMPLES, parse_memory};
use crate::slurm::{clock, setters as slurm};
use crate::values::{
    self, Recipients, parse_at_most, parse_byte_size, parse_duration, parse_duration_with_unit, to_ms,
};
use crate::{Draft, JobOption, ShownJob};

/// Builds the table. As with clap, a row's doc comment is the help of its flag.
macro_rules! table {
    ($($(#[doc = $help:literal])* $kind:ident $arguments:tt $(.$column:ident $values:tt)*;)*) => {
        vec![$($kind $arguments .help(concat!($($help),*).trim_start()) $(.$column $values)*),*]
    };
}

/// All options, in the order of the help. Where two in one input set the same thing, the later row counts.
pub static OPTIONS: LazyLock<Vec<JobOption>> = LazyLock::new(|| {
    // The agent makes jobs too, so the defaults are those of `JobSpec`.
    let unset = Draft::default();
    table! {
        /// Name of the job, usable instead of its number until it finishes; `_` is replaced by `-`
        flag("name NAME", Text, str::parse, |job, name| job.spec.name = Some(name))
            .checked_in_files(|name| queue::check_name(&values::normalize_job_name(name)));
        /// Like --name, but any text, which other jobs may have too
        flag("job-name NAME", Word, str::parse, |job, name| job.spec.options.name = Some(name))
            .slurm("job-name:J=", |job, given| given.string().map(|name| job.spec.options.name = name))
            .read_from("SBATCH_JOB_NAME");
        /// Run an array of tasks, such as 0-99, 0-99%8 (8 at a time), 0-90:10 or 1,2,5-9; each gets its index in
        /// HOMING_TASK
        flag("array A-B[:STEP],...[%N]", Indices, str::parse, |job, array| job.spec.array = Some(array))
            .slurm("array:a=", slurm::array).only_for(BatchJob).read_from("SBATCH_ARRAY_INX");
        slurm_only("account")
            .slurm("account:A=", |job, given| given.any_text().map(|text| job.spec.options.account = text))
            .read_from("SBATCH_ACCOUNT").echoed_in("SLURM_JOB_ACCOUNT")
            .shown(|job| job.request?.account.clone());
        slurm_only("comment")
            .slurm("comment=", |job, given| given.any_text().map(|text| job.spec.options.comment = text))
            .shown(|job| job.request?.comment.clone());
        slurm_only("qos").slurm("qos:q=", |_, _| Ok(())).read_from("SBATCH_QOS").echoed_in("SLURM_JOB_QOS");
        /// Number of cores that each task keeps busy, or 0 if it mostly waits; passed to it in HOMING_CPUS
        flag("cpus N", Amount, parse_count, |job, cpus| job.cpus = Some(cpus)).short('c').with_default(unset.cpus())
            .overrides(|job| job.slurm.is_exclusive = false)
            .slurm("cpus-per-task:c=", |job, given| given.count().map(|n| job.slurm.cpus_per_task = Some(n)))
            .slurm("cpus-per-gpu=", |job, given| given.count().map(|n| job.slurm.cpus_per_gpu = Some(n)))
            .echoed_in("SLURM_CPUS_PER_GPU")
            .slurm("ntasks:n=", |job, given| given.count().map(|n| job.slurm.tasks = Some(n)))
            .slurm("ntasks-per-gpu=", |job, given| given.count().map(|n| job.slurm.tasks_per_gpu = Some(n)))
            .only_for(BatchJob)
            .slurm("ntasks-per-node= tasks-per-node=", |job, given| {
                given.count().map(|n| job.slurm.tasks_per_node = Some(n))
            })
            .echoed_in("SLURM_NTASKS_PER_NODE")
            .updated(parse_count, JobChange::Cpus, "The number of cores of each task, while none runs")
            .scontrol(&["NumCPUs"], "a number above 0", |text| text.parse().ok().filter(|n| *n > 0).map(JobChange::Cpus))
            .shown(|job| Some(job.row.cpus.to_string()))
            .summarized(|job, _| Some(counted(job.cpus, "core")));
        /// Other devices for each task, such as fpga=1; it gets their IDs in HOMING_RESOURCE_FPGA and stays at its home
        flag("resource NAME=COUNT", List, values::parse_resource_request, request_devices)
            .slurm("gres=", slurm::generic_resources).read_from("SBATCH_GRES")
            .titled("resources")
            .shown(|job| Some(job.details.resources.iter().map(|(name, n)| format!("{name}={n}")).join(", ")));
        /// Number of GPUs for each task, which gets their IDs in CUDA_VISIBLE_DEVICES and stays at its home
        flag("gpus N", Amount, parse_count, |job, count| request_devices(job, (GPU_RESOURCE.into(), count)))
            .slurm("gpus:G=", slurm::gpus).read_from("SBATCH_GPUS").echoed_in("SLURM_GPUS")
            .slurm("gpus-per-node=", slurm::gpus).echoed_in("SLURM_GPUS_PER_NODE")
            .slurm("gpus-per-task=", slurm::gpus).echoed_in("SLURM_GPUS_PER_TASK")
            .summarized(|job, _| (job.gpus > 0).then(|| counted(job.gpus, "GPU")));
        /// Memory to reserve for each task, such as 512M or 2G
        flag("mem SIZE", Amount, parse_byte_size, |job, bytes| job.memory_bytes = Some(bytes))
            .warns(values::memory_warning)
            .slurm("mem=", slurm::memory).read_from("SBATCH_MEM_PER_NODE")
            .slurm("mem-per-cpu=", slurm::memory).read_from("SBATCH_MEM_PER_CPU")
            .slurm("mem-per-gpu=", slurm::memory)
            .updated(parse_byte_size, JobChange::Memory, "The memory of each task, while none runs")
            .scontrol(&["MinMemoryNode"], "a size such as 500M", |text| parse_memory(text).map(JobChange::Memory))
            .shown(|job| (job.row.memory_bytes > 0).then(|| (job.units.bytes)(job.row.memory_bytes)))
            .summarized(|job, units| (job.memory_bytes > 0).then(|| (units.bytes)(job.memory_bytes)));
        /// Kill a task whose processes use more memory than this, summed over all nodes
        flag("mem-limit SIZE", Amount, parse_byte_size, |job, bytes| job.memory_limit_bytes = Some(bytes))
            .warns(values::memory_warning)
            .shown(|job| job.row.memory_limit_bytes.map(job.units.bytes));
        /// Terminate a task after this time, such as 30s, 10m, 1h30m or 1:30:00
        flag("time-limit TIME", Amount, parse_duration, |job, time| job.spec.time_limit_ms = Some(to_ms(time)))
            .warns(values::time_limit_warning)
            .slurm("time:t=", slurm::time_limit).only_for(WholeJob).read_from("SBATCH_TIMELIMIT")
            .updated(
                values::parse_limit,
                |limit| JobChange::TimeLimit(limit.0),
                "The time limit of each task, or `none`; only root can extend it while a task runs",
            )
            .scontrol(&["TimeLimit", "Time"], TIME_EXAMPLES, slurm::change_time_limit)
            .shown(|job| job.details.time_limit_ms.map(job.units.ms))
            .summarized(|job, units| Some(format!("at most {}", (units.ms)(job.time_limit_ms?))));
        /// The same as --time-limit, except that a number needs a unit
        flag("time TIME", Amount, parse_duration_with_unit, |job, time| job.spec.time_limit_ms = Some(to_ms(time)))
            .synonym_of("time-limit");
        /// Priority among your own jobs; a higher value starts first
        flag("priority 0-100", Amount, parse_priority, |job, priority| job.spec.priority = priority)
            .with_default(unset.spec.priority)
            .updated(parse_priority, JobChange::Priority, "The priority among your own jobs")
            .shown(|job| Some(job.row.priority.to_string()))
            .summarized(|job, _| Some(format!("priority {}", job.priority)));
        /// Let a waiting job of higher priority take the job's place; it is suspended meanwhile, and loses no work
        switch("preemptible", |job| job.spec.options.is_preemptible = true)
            .shown(|job| job.request?.is_preemptible.then(|| "yes".into()));
        /// Submit the job held, so that it starts only after `homing resume`
        switch("hold", |job| job.spec.options.starts_held = true)
            .slurm("hold:H", |job, given| given.any_text().map(|_| job.spec.options.starts_held = true)).only_for(BatchJob);
        /// Start no sooner than this: a delay such as 2h, or a local time such as 18:00 or 2027-03-01T18:00
        flag("begin WHEN", Word, values::parse_begin, |job, at| job.spec.options.begin_unix_ms = Some(at))
            .slurm("begin:b=", slurm::begin).only_for(WholeJob)
            .updated(
                values::parse_begin,
                JobChange::Begin,
                "The earliest start of the waiting tasks: `now`, a delay such as 2h, or a local time such as 18:00",
            )
            .scontrol(&["StartTime"], clock::EXAMPLES, |text| clock::parse(text, unix_ms(), true).map(JobChange::Begin))
            .shown(|job| job.details.begin_unix_ms.map(clock::format));
        /// Start after these jobs, or tasks such as 71_3, have succeeded; if one fails, this job is cancelled
        list("after JOB", values::parse_job, |job| &mut job.after)
            .slurm("dependency:d=", slurm::dependencies).only_for(WholeJob)
            .shown(|job| {
                let request = job.request?;
                Some(request.after.iter().map(u64::to_string).chain(request.conditions.iter().map(ToString::to_string)).join(","))
            });
        /// Start after these jobs have finished, whether or not they succeeded
        list("after-any JOB", values::parse_job, |job| &mut job.after_any)
            .shown(|job| {
                let namesakes = job.request?.is_singleton.then(|| "earlier jobs of this name".to_owned());
                Some(job.request?.after_any.iter().map(u64::to_string).chain(namesakes).join(","))
            });
        /// Node where the job starts and has its files, or `any` for any node with free capacity [default: this node]
        flag("home NODE|any", Text, values::parse_node, set_home).checked_in_files(parse_node_name);
        /// Run the job only on these nodes
        list("node NODE", values::parse_valid_node, |job| &mut job.nodes)
            .overrides(withdraw_partition)
            .checked_in_files(parse_node_name)
            .slurm("nodelist:w=", |job, given| slurm::nodes(given).map(|nodes| job.nodes = nodes))
            .shown(|job| Some(job.request?.nodes.join(",")));
        /// Never run the job on these nodes
        list("not-node NODE", values::parse_valid_node, |job| &mut job.not_nodes)
            .checked_in_files(parse_node_name)
            .slurm("exclude:x=", |job, given| slurm::nodes(given).map(|nodes| job.not_nodes = nodes)).only_for(WholeJob)
            .shown(|job| Some(job.request?.not_nodes.join(",")));
        /// Run the job only on nodes that have these labels
        list("label LABEL", str::parse, |job| &mut job.spec.options.labels)
            .overrides(withdraw_partition)
            .slurm("constraint:C=", slurm::constraint).only_for(WholeJob).read_from("SBATCH_CONSTRAINT");
        slurm_only("partition")
            .slurm("partition:p=", |job, given| given.any_text().map(|p| job.spec.options.partition = p))
            .read_from("SBATCH_PARTITION").echoed_in("SLURM_JOB_PARTITION")
            .shown(|job| job.details.partition.clone());
        slurm_only("nodes").slurm("nodes:N=", slurm::one_node);
        slurm_only("exclusive").slurm("exclusive?", slurm::exclusive);
        /// Send a signal some time before the time limit, such as USR1@2m
        flag("signal SIGNAL@TIME", Text, values::parse_early_signal, |job, early| job.signal = Some(early))
            .slurm("signal=", slurm::early_signal).only_for(WholeJob).read_from("SBATCH_SIGNAL")
            .shown(show_early_signal);
        /// The processes that get that signal
        flag("signal-to WHOM", Text, values::parse_recipients, |job, whom| job.signal_to = whom)
            .with_default(unset.signal_to)
            .choices(Recipients::value_variants().iter().filter_map(ValueEnum::to_possible_value));
        /// Retry a failed task up to this many times
        flag("retries N", Amount, |text| parse_at_most(text, RETRIES_MAX), |job, n| job.spec.retries = n)
            .shown(|job| Some(job.request?.retries).filter(|count| *count > 0).map(|n| n.to_string()));
        /// Cancel the waiting tasks of an array once this many have failed; the running ones finish
        flag("max-fails N", Amount, parse_positive, |job, count| job.spec.options.newer.failures_max = Some(count))
            .shown(|job| job.request?.failures_max.map(|count| count.to_string()));
        /// Save each running task this often, such as 30m. After a loss it continues at its home from there, with its open
        /// outputs cut back. This implies --restart always, and like that declares that the job may repeat work
        flag("checkpoint-every TIME", Amount, parse_duration_with_unit, |job, interval| {
            (job.spec.options.newer.checkpoint_interval_ms, job.spec.restart) = (Some(to_ms(interval)), Restart::Always);
        })
            .shown(|job| job.request?.checkpoint_interval_ms.map(job.units.ms));
        /// Whether to restart a task that was lost with its home or guest node: `always` or `never`. A restart may repeat
        /// work that was already done
        flag("restart WHEN", Text, str::parse::<Restart>, |job, when| job.spec.restart = when)
            .with_default(unset.spec.restart)
            .slurm("requeue no-requeue", slurm::requeue).only_for(BatchJob)
            .shown(|job| job.request?.restarts.then(|| "always".into()));
        /// Run this shell command as a job of its own when the job has finished, however it has ended; it gets
        /// HOMING_ENDED_JOB, HOMING_ENDED_STATE, HOMING_ENDED_CAUSE and HOMING_ENDED_CODE
        flag("on-end COMMAND", Text, str::parse, |job, command| job.spec.options.end_hook = Some(command))
            .shown(|job| job.request?.end_hook.clone());
        /// Working directory of the job [default: the current directory]
        raw_flag("workdir DIR", Path, |job, dir| job.spec.setting.dir = dir)
            .slurm("chdir:D= workdir=", |job, given| given.text().map(|d| job.spec.setting.dir = d.into()))
            .shown(|job| Some(job.request?.workdir.clone()));
        /// File to use as standard input [default: empty input]
        raw_flag("stdin FILE", Path, |job, file| job.spec.setting.stdin = Some(file))
            .slurm("input:i=", |job, given| given.string().map(|file| job.spec.setting.stdin = file))
            .shown(|job| job.request?.stdin.clone());
        /// File for standard output; %j is replaced by the job number and %a by the task index [default: kept for `homing
        /// logs`]
        raw_flag("stdout FILE", Path, |job, file| job.spec.setting.stdout = Some(file))
            .slurm("output:o=", |job, given| given.string().map(|file| job.spec.setting.stdout = file))
            .read_from("SBATCH_OUTPUT")
            .shown(|job| job.request?.stdout.clone());
        /// File for standard error
        raw_flag("stderr FILE", Path, |job, file| job.spec.setting.stderr = Some(file))
            .slurm("error:e=", |job, given| given.string().map(|file| job.spec.setting.stderr = file))
            .read_from("SBATCH_ERROR")
            .shown(|job| job.request?.stderr.clone());
        /// Append to the output files instead of truncating them; the tasks of an array may then share them
        switch("append", |job| job.spec.options.appends_output = true)
            .slurm("open-mode=", slurm::open_mode).read_from("SBATCH_OPEN_MODE");
        /// Forward every file system call home while the program runs elsewhere, instead of answering it there where
        /// possible
        switch("no-file-cache", |job| switch_off(job, file_cache::MODE_VARIABLE));
        /// Keep no recovery points at home, so that a process exits with status 75 if the node where it runs is lost
        switch("no-recovery", |job| switch_off(job, RECOVERY_VARIABLE));
        /// Hide CPU features above this level, x86-64-v2 or x86-64-v3, so that the tasks can migrate to older machines, as
        /// with `homing run`
        flag("cpu-baseline LEVEL", Text, values::parse_cpu_level, |job, level| job.cpu_baseline = Some(level));
        /// Set an environment variable, or without VALUE copy it from the current environment. Values are stored on the
        /// cluster's Raft servers
        raw_flag("env KEY[=VALUE]", Variables, |job, variable| job.variables.push(variable))
            .slurm("export=", slurm::export).read_from("SBATCH_EXPORT").echoed_in("SLURM_EXPORT_ENV");
        /// Pass the whole current environment, not only basic variables such as PATH and HOME
        switch("env-all", |job| job.inherits_all = true);
    }
});

fn parse_count(text: &str) -> Result<u32, values::ValueError> {
    parse_at_most(text, u32::MAX)
}

fn parse_positive(text: &str) -> Result<u32, std::num::ParseIntError> {
    text.parse().map(std::num::NonZero::<u32>::get)
}

fn parse_priority(text: &str) -> Result<u8, values::ValueError> {
    parse_at_most(text, PRIORITY_MAX)
}

fn set_home(job: &mut Draft, name: String) {
    (job.has_home, job.spec.home) = (true, if name == "any" { Home::Any } else { Home::Node(name) });
}

fn withdraw_partition(job: &mut Draft) {
    job.spec.options.partition = None;
    job.slurm.echoed.remove("SLURM_JOB_PARTITION");
}

fn request_devices(job: &mut Draft, (name, count): (String, u32)) {
    job.spec.resources.insert(name, count);
}

fn switch_off(job: &mut Draft, variable: &str) {
    job.variables.push(format!("{variable}={}", file_cache::MODE_OFF).into());
}

fn counted(count: u32, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

fn show_early_signal(job: ShownJob<'_>) -> Option<String> {
    let early = job.request?.early_signal?;
    let whom = match early.target {
        SignalTarget::All => "all processes",
        SignalTarget::Shell => "the shell",
        SignalTarget::Children => "the shell's children",
        SignalTarget::Steps => "the programs of srun",
    };
    Some(format!("{} to {whom}, {} before the limit", early.signal, (job.units.ms)(early.before_ms)))
}
