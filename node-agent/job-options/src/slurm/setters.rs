//! Applies the options of sbatch(1) whose values need more than a line of the table.

use cluster::queue::{
    ARRAY_TASKS_MAX, Condition, DEVICES_MAX, JobChange, JobEvent, Restart, TaskArray, check_resource_name,
    limits,
};
use machine::clock::unix_ms;
use machine::config;

use super::getopt::{Given, ListError, OptionError};
use super::{clock, values};
use crate::Draft;

pub(crate) fn array(job: &mut Draft, given: &Given) -> Result<(), OptionError> {
    given.check(limits::OVERRIDDEN_INDICES, job.slurm.array_indices)?;
    let array = given.text()?.parse::<TaskArray>();
    // An invalid list may have been expanded too, and some callers continue after an error.
    job.slurm.array_indices += array.as_ref().map_or(ARRAY_TASKS_MAX, TaskArray::task_count) as usize;
    job.spec.array = Some(array.map_err(|error| given.invalid(error))?);
    Ok(())
}

/// Applies one of the three kinds of request for memory, and withdraws the others.
pub(crate) fn memory(job: &mut Draft, given: &Given) -> Result<(), OptionError> {
    let bytes = given.parse("a size such as 500M or 4G", values::parse_memory)?;
    let [whole, per_cpu, per_gpu] =
        ["mem", "mem-per-cpu", "mem-per-gpu"].map(|name| (bytes > 0 && given.name == name).then_some(bytes));
    (job.memory_bytes, job.slurm.memory_per_cpu_bytes, job.slurm.memory_per_gpu_bytes) =
        (whole, per_cpu, per_gpu);
    for (name, bytes) in [("SLURM_MEM_PER_CPU", per_cpu), ("SLURM_MEM_PER_GPU", per_gpu)] {
        job.slurm.echoed.remove(name);
        job.slurm.echoed.extend(bytes.map(|bytes| (name, (bytes >> 20).to_string())));
    }
    Ok(())
}

/// Applies `[MODEL:]COUNT`.
pub(crate) fn gpus(job: &mut Draft, given: &Given) -> Result<(), OptionError> {
    job.slurm.warnings.extend(given.text()?.contains(':').then(|| model_warning(given)));
    let field =
        if given.name == "gpus-per-task" { &mut job.slurm.gpus_per_task } else { &mut job.slurm.gpus };
    *field = Some(given.parse("a number of GPUs", |text| text.rsplit(':').next()?.parse().ok())?);
    Ok(())
}

/// Applies a list of `NAME[:MODEL][:COUNT]`.
pub(crate) fn generic_resources(job: &mut Draft, given: &Given) -> Result<(), OptionError> {
    if given.text()?.eq_ignore_ascii_case("none") {
        job.slurm.generic_resources.clear();
        return Ok(());
    }
    for request in given.items()? {
        let counted =
            request.rsplit_once(':').and_then(|(device, count)| Some((device, count.parse().ok()?)));
        let (device, count): (&str, u32) = counted.unwrap_or((request, 1));
        let name = device.split(':').next().unwrap_or(device);
        check_resource_name(name).map_err(|error| given.invalid(error))?;
        if count as usize > DEVICES_MAX {
            return Err(given.invalid(format!("a node has at most {DEVICES_MAX} devices of a kind")));
        }
        job.slurm.warnings.extend((name != device).then(|| model_warning(given)));
        job.slurm.generic_resources.push((name.to_owned(), count));
    }
    Ok(())
}

fn model_warning(given: &Given) -> String {
    format!("the model in {} is ignored", given.written)
}

pub(crate) fn time_limit(job: &mut Draft, given: &Given) -> Result<(), OptionError> {
    let limit = given.parse(values::TIME_EXAMPLES, values::parse_time)?;
    job.spec.time_limit_ms = Some(values::limit_ms(limit)).filter(|ms| *ms > 0);
    Ok(())
}

pub(crate) fn change_time_limit(text: &str) -> Option<JobChange> {
    // The standard library would take `+5` for 5, and Slurm adds it to the limit.
    let limit = values::parse_time(text).filter(|_| !text.starts_with('+'))?;
    Some(JobChange::TimeLimit(Some(values::limit_ms(limit)).filter(|ms| *ms > 0)))
}

pub(crate) fn begin(job: &mut Draft, given: &Given) -> Result<(), OptionError> {
    let begin = given.parse(clock::EXAMPLES, |text| clock::parse(text, unix_ms(), true));
    begin.map(|unix_ms| job.spec.options.begin_unix_ms = Some(unix_ms))
}

pub(crate) fn early_signal(job: &mut Draft, given: &Given) -> Result<(), OptionError> {
    let signal = given.parse("a signal such as B:USR1@60", values::parse_early_signal);
    signal.map(|signal| job.spec.options.early_signal = Some(signal))
}

pub(crate) fn requeue(job: &mut Draft, given: &Given) -> Result<(), OptionError> {
    job.spec.options.forbids_requeue = given.name == "no-requeue";
    job.spec.restart = if job.spec.options.forbids_requeue { Restart::Never } else { Restart::Always };
    Ok(())
}

pub(crate) fn dependencies(job: &mut Draft, given: &Given) -> Result<(), OptionError> {
    (job.after, job.after_any, job.spec.options.is_singleton) = (Vec::new(), Vec::new(), false);
    job.spec.options.newer.conditions.clear();
    for condition in given.value.iter().flat_map(|list| list.split(',')).filter(|item| !item.is_empty()) {
        let (list, jobs) = match condition.split_once(':') {
            _ if condition.contains('?') => {
                return Err(given.unsupported("all conditions must hold, so there is no `?`"));
            }
            Some(("afterok", jobs)) => (&mut job.after, jobs),
            Some(("afterany", jobs)) => (&mut job.after_any, jobs),
            None if condition.starts_with(|c: char| c.is_ascii_digit()) => (&mut job.after_any, condition),
            None if condition == "singleton" => {
                job.spec.options.is_singleton = true;
                continue;
            }
            _ => {
                job.spec.options.newer.conditions.extend(conditions(given, condition)?);
                continue;
            }
        };
        list.extend(jobs.split(':').map(str::to_owned));
    }
    Ok(())
}

/// Parses `EVENT:JOB[_INDEX][:JOB...]`.
fn conditions(given: &Given, text: &str) -> Result<Vec<Condition>, OptionError> {
    let (name, jobs) = text.split_once(':').unwrap_or((text, ""));
    let event = [JobEvent::Start, JobEvent::Failure, JobEvent::SameIndex]
        .into_iter()
        .find(|it| it.to_string() == name);
    let Some(event) = event.filter(|_| !jobs.contains('+')) else {
        return Err(given.unsupported("the conditions are after, afterany, aftercorr, afternotok, afterok and singleton, without a delay"));
    };
    let parse = |job: &str| {
        let (job, index) = job.split_once('_').unwrap_or((job, "*"));
        let index = if index == "*" { None } else { Some(index.parse().ok()?) };
        Some(Condition { event, job: job.parse().ok()?, index })
    };
    jobs.split(':')
        .map(|job| parse(job).ok_or_else(|| given.invalid(format!("`{job}` is not a job's number"))))
        .collect()
}

pub(crate) fn nodes(given: &Given) -> Result<Vec<String>, OptionError> {
    given.expand("a list of node names such as n1,n[3-5]", |text| {
        let hosts = values::expand_host_list(text, limits::NODE_NAMES)?;
        let names = hosts.iter().map(|host| config::parse_node_name(&config::node_name_from_host(host)));
        names.map(|name| name.map_err(|_| ListError::Malformed)).collect()
    })
}

pub(crate) fn constraint(job: &mut Draft, given: &Given) -> Result<(), OptionError> {
    if given.text()?.contains(['|', '[', '(', '*']) {
        return Err(given.unsupported("a constraint is one label, or several with `&` between them"));
    }
    job.spec.options.labels = given.text()?.split(['&', ',']).map(str::to_owned).collect();
    Ok(())
}

/// Refuses a request for at least two nodes.
pub(crate) fn one_node(_: &mut Draft, given: &Given) -> Result<(), OptionError> {
    match given.parse("a number of nodes", |text| text.split('-').next()?.parse::<u32>().ok())? {
        1 => Ok(()),
        _ => Err(given.unsupported(
            "a job has one node; request all its cores with --ntasks, and homing spreads its busy processes",
        )),
    }
}

pub(crate) fn exclusive(job: &mut Draft, given: &Given) -> Result<(), OptionError> {
    if given.value.as_deref().is_some_and(|value| value != "exclusive") {
        return Err(given.unsupported("a node cannot be reserved for a user or a class"));
    }
    job.slurm.is_exclusive = true;
    Ok(())
}

pub(crate) fn open_mode(job: &mut Draft, given: &Given) -> Result<(), OptionError> {
    let find = |text: &str| ["append", "truncate"].into_iter().find(|mode| mode.starts_with(text));
    let mode = given.parse("append or truncate", find)?;
    job.spec.options.appends_output = mode == "append";
    job.slurm.echoed.insert("SLURM_OPEN_MODE", mode[..1].to_owned());
    Ok(())
}

pub(crate) fn export(job: &mut Draft, given: &Given) -> Result<(), OptionError> {
    let mut is_quoted = false;
    let items = given.text()?.split(|c: char| {
        is_quoted ^= c == '"' || c == '\'';
        c == ',' && !is_quoted
    });
    (job.inherits_all, job.variables) = (false, Vec::new());
    job.slurm.is_export_nil = given.text()?.eq_ignore_ascii_case("nil");
    for item in items.filter(|item| !item.is_empty()) {
        match item.to_ascii_uppercase().as_str() {
            "ALL" => job.inherits_all = true,
            "NONE" | "NIL" => {}
            _ if !item.contains('=') && std::env::var_os(item).is_none() => {}
            _ => job.variables.push(without_quotes(item).into()),
        }
    }
    Ok(())
}

/// Removes the quotes around the value of `NAME="VALUE"`.
fn without_quotes(definition: &str) -> String {
    let unquoted = definition.split_once('=').and_then(|(name, value)| {
        let inner =
            ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.strip_suffix(quote))?;
        Some(format!("{name}={inner}"))
    });
    unquoted.unwrap_or_else(|| definition.to_owned())
}
