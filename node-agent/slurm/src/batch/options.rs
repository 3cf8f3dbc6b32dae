//! Applies the options of sbatch(1).

use cluster::queue::limits;
use cluster::queue::{ARRAY_TASKS_MAX, DEVICES_MAX, Restart, TaskArray, check_resource_name};
use machine::clock::unix_ms;
use machine::config;

use super::{BatchOptions, Directive, DirectiveError};
use crate::getopt::{Arguments, Given, ListError, OptionError, OptionTable};
use crate::{clock, values};

impl BatchOptions {
    /// Applies the lines of a script for `homing submit --sbatch`, which must accept what release 0.2.0 accepts. Returns
    /// the options that have no effect.
    ///
    /// # Errors
    /// Fails for an invalid value of an option that this release applies, and for `--test-only`.
    pub fn set_leniently(&mut self, directive: &Directive) -> Result<Vec<String>, DirectiveError> {
        limits::OPTIONS.check(self.header_options).map_err(|error| directive.error(error))?;
        let (mut words, mut ignored) = (Arguments::new(OPTIONS, directive.words()?), Vec::new());
        if let Some(word) = words.next_operand() {
            return Err(directive.error(OptionError::NotAnOption(word)));
        }
        while let Some(given) = words.next_option() {
            self.count_header_option(directive)?;
            match given.map(|given| (self.set(&given), given)) {
                Ok((Ok(true), given)) if !is_listed(ONLY_FOR_SBATCH, &given) => {}
                Ok((Err(error), given)) if is_listed(ALWAYS_CHECKED, &given) => {
                    return Err(directive.error(error));
                }
                Ok((_, given)) => ignored.push(given.written),
                Err(OptionError::Unknown(option)) => ignored.push(option),
                Err(OptionError::Invalid { option, .. }) if !is_always_checked(&option) => {
                    ignored.push(option)
                }
                Err(error) => return Err(directive.error(error)),
            }
            // The value of an unknown option.
            words.next_operand();
            if let Some(word) = words.next_operand() {
                return Err(directive.error(OptionError::NotAnOption(word)));
            }
        }
        Ok(ignored)
    }

    /// Counts an option of a script against the limit, which applies to all its lines together.
    pub(crate) fn count_header_option(&mut self, directive: &Directive) -> Result<(), DirectiveError> {
        self.header_options += 1;
        limits::OPTIONS.check(self.header_options).map_err(|error| directive.error(error))
    }

    /// Applies an option. Returns false if it is accepted without any effect.
    pub(crate) fn set(&mut self, given: &Given) -> Result<bool, OptionError> {
        let text = || given.text().map(|text| Some(text.to_owned()));
        // A generated script may have an option whose value is empty.
        let any_text = || given.value.clone().filter(|text| !text.is_empty());
        match given.name {
            "job-name" => self.job.name = text()?,
            "comment" => self.job.comment = any_text(),
            "account" => self.job.account = any_text(),
            "partition" => self.job.partition = any_text(),
            "constraint" => self.job.labels = parse_constraint(given)?,
            "array" => self.set_array(given)?,
            "time" => {
                let limit = given.parse(values::TIME_EXAMPLES, values::parse_time)?;
                self.time_limit = Some(limit).filter(|limit| !limit.is_zero());
            }
            "signal" => {
                self.job.early_signal =
                    Some(given.parse("a signal such as B:USR1@60", values::parse_early_signal)?);
            }
            "hold" => self.job.starts_held = true,
            "begin" => {
                self.job.begin_unix_ms =
                    Some(given.parse(clock::EXAMPLES, |text| clock::parse(text, unix_ms(), true))?);
            }
            "dependency" => self.set_dependencies(given)?,
            "requeue" => (self.restart, self.job.forbids_requeue) = (Some(Restart::Always), false),
            "no-requeue" => (self.restart, self.job.forbids_requeue) = (Some(Restart::Never), true),
            "input" => self.input = text()?,
            "output" => self.output = text()?,
            "error" => self.error = text()?,
            "open-mode" => self.job.appends_output = given.parse("append or truncate", parse_is_append)?,
            "chdir" | "workdir" => self.workdir = text()?,
            "nodelist" => self.nodes = parse_nodes(given)?,
            "exclude" => self.not_nodes = parse_nodes(given)?,
            "export" => self.set_exported(given.text()?),
            "test-only" => {
                return Err(
                    given.unsupported("homing does not predict start times; remove it to submit the job")
                );
            }
            "qos" => {}
            _ => return self.set_resources(given).inspect(|_| self.echo(given)),
        }
        self.echo(given);
        Ok(true)
    }

    fn set_array(&mut self, given: &Given) -> Result<(), OptionError> {
        given.check(limits::OVERRIDDEN_INDICES, self.array_indices)?;
        let array = given.text()?.parse::<TaskArray>();
        // An invalid list may have been expanded too, and some callers continue after an error.
        self.array_indices += array.as_ref().map_or(ARRAY_TASKS_MAX, TaskArray::task_count) as usize;
        self.array = Some(array.map_err(|error| given.invalid(error))?);
        Ok(())
    }

    fn set_resources(&mut self, given: &Given) -> Result<bool, OptionError> {
        let size = || {
            given
                .parse("a size such as 500M or 4G", values::parse_memory)
                .map(|bytes| Some(bytes).filter(|bytes| *bytes > 0))
        };
        match given.name {
            "nodes" => check_one_node(given)?,
            "cpus-per-task" => self.cpus_per_task = Some(given.count()?),
            "cpus-per-gpu" => self.cpus_per_gpu = Some(given.count()?),
            "ntasks" => self.tasks = Some(given.count()?),
            "ntasks-per-node" | "tasks-per-node" => self.tasks_per_node = Some(given.count()?),
            "ntasks-per-gpu" => self.tasks_per_gpu = Some(given.count()?),
            "exclusive" if given.value.is_none() => self.is_exclusive = true,
            "exclusive" => return Err(given.unsupported("a node cannot be reserved for a user or a class")),
            "mem" | "mem-per-cpu" | "mem-per-gpu" => {
                let bytes = size()?;
                let of = |name| bytes.filter(|_| given.name == name);
                (self.memory_bytes, self.memory_per_cpu_bytes, self.memory_per_gpu_bytes) =
                    (of("mem"), of("mem-per-cpu"), of("mem-per-gpu"));
                self.echoed.retain(|name, _| !name.starts_with("SLURM_MEM_PER_"));
            }
            "gpus" | "gpus-per-node" => self.gpus = Some(self.parse_gpus(given)?),
            "gpus-per-task" => self.gpus_per_task = Some(self.parse_gpus(given)?),
            "gres" => self.set_generic_resources(given)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Records the variable in which Slurm repeats an option's value.
    fn echo(&mut self, given: &Given) {
        let mib = |bytes: Option<u64>| bytes.map(|bytes| (bytes >> 20).to_string());
        let (name, value) = match given.name {
            "partition" => ("SLURM_JOB_PARTITION", self.job.partition.clone()),
            "account" => ("SLURM_JOB_ACCOUNT", self.job.account.clone()),
            "export" => ("SLURM_EXPORT_ENV", given.value.clone()),
            "qos" => ("SLURM_JOB_QOS", given.value.clone()),
            "gpus" => ("SLURM_GPUS", given.value.clone()),
            "gpus-per-node" => ("SLURM_GPUS_PER_NODE", given.value.clone()),
            "gpus-per-task" => ("SLURM_GPUS_PER_TASK", given.value.clone()),
            "cpus-per-gpu" => ("SLURM_CPUS_PER_GPU", given.value.clone()),
            "ntasks-per-node" | "tasks-per-node" => ("SLURM_NTASKS_PER_NODE", given.value.clone()),
            "mem-per-cpu" => ("SLURM_MEM_PER_CPU", mib(self.memory_per_cpu_bytes)),
            "mem-per-gpu" => ("SLURM_MEM_PER_GPU", mib(self.memory_per_gpu_bytes)),
            "open-mode" => {
                ("SLURM_OPEN_MODE", Some(if self.job.appends_output { "a" } else { "t" }.to_owned()))
            }
            _ => return,
        };
        self.echoed.extend(value.map(|value| (name, value)));
    }

    /// Parses `[MODEL:]COUNT`.
    fn parse_gpus(&mut self, given: &Given) -> Result<u32, OptionError> {
        self.options_with_model.extend(given.text()?.contains(':').then(|| given.written.clone()));
        given.parse("a number of GPUs", |text| text.rsplit(':').next()?.parse().ok())
    }

    /// Parses a list of `NAME[:MODEL][:COUNT]`.
    fn set_generic_resources(&mut self, given: &Given) -> Result<(), OptionError> {
        if given.text()?.eq_ignore_ascii_case("none") {
            self.resources.clear();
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
            self.options_with_model.extend((name != device).then(|| given.written.clone()));
            self.resources.push((name.to_owned(), count));
        }
        Ok(())
    }

    fn set_dependencies(&mut self, given: &Given) -> Result<(), OptionError> {
        (self.after, self.after_any, self.job.is_singleton) = (Vec::new(), Vec::new(), false);
        for condition in given.value.iter().flat_map(|list| list.split(',')).filter(|item| !item.is_empty()) {
            let (list, jobs) = match condition.split_once(':') {
                _ if condition.contains('?') => {
                    return Err(given.unsupported("all conditions must hold, so there is no `?`"));
                }
                Some(("afterok", jobs)) => (&mut self.after, jobs),
                Some(("afterany", jobs)) => (&mut self.after_any, jobs),
                None if condition.starts_with(|c: char| c.is_ascii_digit()) => {
                    (&mut self.after_any, condition)
                }
                None if condition == "singleton" => {
                    self.job.is_singleton = true;
                    continue;
                }
                _ => {
                    return Err(
                        given.unsupported("the conditions are afterok:JOB, afterany:JOB and singleton")
                    );
                }
            };
            list.extend(jobs.split(':').map(str::to_owned));
        }
        Ok(())
    }

    fn set_exported(&mut self, list: &str) {
        let mut is_quoted = false;
        let items = list.split(|c: char| {
            is_quoted ^= c == '"' || c == '\'';
            c == ',' && !is_quoted
        });
        (self.limits_environment, self.exported) = (true, Vec::new());
        for item in items.filter(|item| !item.is_empty()) {
            match item.to_ascii_uppercase().as_str() {
                "ALL" => self.limits_environment = false,
                "NONE" | "NIL" => {}
                _ => self.exported.push(without_quotes(item)),
            }
        }
    }
}

fn is_listed(list: &str, given: &Given) -> bool {
    list.split_whitespace().any(|name| name == given.name)
}

/// Returns whether the option that is written like this is one of [`ALWAYS_CHECKED`].
fn is_always_checked(written: &str) -> bool {
    let given = Arguments::new(OPTIONS, [written.into(), "value".into()]).next_option();
    matches!(given, Some(Ok(given)) if is_listed(ALWAYS_CHECKED, &given))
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

/// Refuses a request for at least two nodes.
fn check_one_node(given: &Given) -> Result<(), OptionError> {
    match given.parse("a number of nodes", |text| text.split('-').next()?.parse::<u32>().ok())? {
        1 => Ok(()),
        _ => Err(given.unsupported(
            "a job has one node; request all its cores with --ntasks, and homing spreads its busy processes",
        )),
    }
}

fn parse_is_append(mode: &str) -> Option<bool> {
    [("append", true), ("truncate", false)]
        .into_iter()
        .find(|(name, _)| name.starts_with(mode))
        .map(|(_, is)| is)
}

fn parse_nodes(given: &Given) -> Result<Vec<String>, OptionError> {
    given.expand("a list of node names such as n1,n[3-5]", |text| {
        let hosts = values::expand_host_list(text, limits::NODE_NAMES)?;
        let names = hosts.iter().map(|host| config::parse_node_name(&config::node_name_from_host(host)));
        names.map(|name| name.map_err(|_| ListError::Malformed)).collect()
    })
}

fn parse_constraint(given: &Given) -> Result<Vec<String>, OptionError> {
    if given.text()?.contains(['|', '[', '(', '*']) {
        return Err(given.unsupported("a constraint is one label, or several with `&` between them"));
    }
    Ok(given.text()?.split(['&', ',']).map(str::to_owned).collect())
}

/// The options of sbatch. Those after `wrap` cannot change a result.
pub(crate) const OPTIONS: OptionTable = "
    account:A= array:a= begin:b= chdir:D= comment= constraint:C= cpus-per-gpu= cpus-per-task:c= dependency:d= error:e=
    exclude:x= exclusive? export= gpus:G= gpus-per-node= gpus-per-task= gres= hold:H input:i= job-name:J= mem= mem-per-cpu=
    mem-per-gpu= no-requeue nodelist:w= nodes:N= ntasks:n= ntasks-per-gpu= ntasks-per-node= open-mode= output:o= parsable
    partition:p= qos:q= quiet:Q requeue signal= tasks-per-node= test-only time:t= wait:W workdir= wrap=
    acctg-freq= clusters:M= contiguous cpu-freq= distribution:m= get-user-env? gpu-freq= gres-flags= hint= ignore-pbs
    kill-on-invalid-dep= mail-type= mail-user= mem-bind= nice? no-kill:k? ntasks-per-core= ntasks-per-socket= oversubscribe:s
    prefer= priority= profile= spread-job switches= threads-per-core= time-min= use-min-nodes verbose:v wait-all-nodes= wckey=";

/// The options whose invalid values `homing submit --sbatch` refuses.
const ALWAYS_CHECKED: &str = "array chdir cpus-per-task dependency error exclude export gpus gpus-per-node gpus-per-task gres
    input job-name mem mem-per-cpu nodelist ntasks ntasks-per-node output tasks-per-node test-only time workdir";

/// The options that `homing submit --sbatch` does not apply, because they could keep a job from being accepted.
const ONLY_FOR_SBATCH: &str = "constraint exclusive partition";
