//! `homing submit --sbatch`: translates the options of Slurm's sbatch(1) into those of homing.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;

use cluster::queue::{self, Restart};
use itertools::Itertools;

use super::DirectiveError;
use super::flags::fill_unset;
use super::header::Directive;
use super::variables::Requested;
use crate::jobs::args::SubmitArgs;
use crate::values;
use syntax::{FileNames, OptionError};

mod syntax;

/// Fills in the settings that `args` lacks, with Slurm's defaults for the output and the environment. Returns warnings.
pub(super) fn apply(
    args: &mut SubmitArgs,
    directives: &[Directive],
    script: &Path,
) -> Result<Vec<String>, DirectiveError> {
    let mut options = Options::default();
    options.args.env_all = true;
    let mut append_directive = None;
    for directive in directives {
        let words = directive.words()?.into_iter().map(String::from_utf8).collect::<Result<Vec<_>, _>>();
        let words = words.map_err(|_| directive.error("the line is not valid UTF-8"))?;
        for (name, value) in syntax::split_options(words).map_err(|error| directive.error(error))? {
            if name == "--open-mode" {
                append_directive = (value.as_deref() == Some("append")).then_some(directive);
            }
            let is_applied = options.set(&name, value.as_deref());
            if !is_applied.map_err(|error| directive.error(format!("{name}: {error}")))? {
                options.ignored.push(name);
            }
        }
    }
    if let Some(directive) = append_directive
        && options.may_overwrite_output(args)
    {
        return Err(
            directive.error("--open-mode=append: homing would overwrite the file; put %j in its name")
        );
    }
    Ok(options.finish(args, script))
}

/// Returns what the directives request, whether or not they are applied. It skips invalid lines.
pub(super) fn requested(directives: &[Directive]) -> Requested {
    let lines = directives.iter().filter_map(|directive| {
        let words = directive.words().ok()?.into_iter().map(|word| String::from_utf8(word).ok());
        syntax::split_options(words.collect::<Option<_>>()?).ok()
    });
    let (mut options, mut echoed) = (Options::default(), BTreeMap::new());
    for (name, value) in lines.flatten() {
        if options.set(&name, value.as_deref()).is_ok() {
            echoed.extend(echoing_variable(&name).zip(value));
        }
    }
    echoed.extend(options.mem_per_cpu_bytes.map(|bytes| ("SLURM_MEM_PER_CPU", (bytes >> 20).to_string())));
    Requested { name: options.name, tasks: options.tasks, echoed }
}

/// Returns the variable in which Slurm repeats the value of an option.
fn echoing_variable(option: &str) -> Option<&'static str> {
    Some(match option {
        "-p" | "--partition" => "SLURM_JOB_PARTITION",
        "-A" | "--account" => "SLURM_JOB_ACCOUNT",
        "-q" | "--qos" => "SLURM_JOB_QOS",
        "-G" | "--gpus" => "SLURM_GPUS",
        "--gpus-per-node" => "SLURM_GPUS_PER_NODE",
        "--ntasks-per-node" | "--tasks-per-node" => "SLURM_NTASKS_PER_NODE",
        _ => return None,
    })
}

/// The options of all `#SBATCH` lines. Those that depend on others are kept apart until all are known.
#[derive(Default)]
struct Options {
    args: SubmitArgs,
    name: Option<String>,
    tasks: Option<u32>,
    cpus_per_task: Option<u32>,
    gpus_per_task: Option<u32>,
    mem_per_cpu_bytes: Option<u64>,
    input: Option<String>,
    output: Option<String>,
    error: Option<String>,
    /// The Slurm options that have no equivalent in homing.
    ignored: Vec<String>,
}

impl Options {
    /// Sets an option. Returns false if homing has no equivalent for it.
    fn set(&mut self, name: &str, value: Option<&str>) -> Result<bool, OptionError> {
        let text = || value.filter(|text| !text.is_empty()).ok_or(OptionError::MissingValue);
        let args = &mut self.args;
        match name {
            "-J" | "--job-name" => self.name = Some(text()?.to_owned()),
            "-a" | "--array" => args.array = Some(text()?.parse()?),
            "-c" | "--cpus-per-task" => self.cpus_per_task = Some(syntax::parse_count(text()?)?),
            "-n" | "--ntasks" | "--ntasks-per-node" | "--tasks-per-node" => {
                self.tasks = Some(syntax::parse_count(text()?)?)
            }
            "-N" | "--nodes" => return Ok(matches!(text()?, "1" | "1-1")),
            "--mem" => match syntax::parse_memory(text()?)? {
                // For Slurm, this is all memory of a node.
                0 => return Ok(false),
                bytes => args.mem = Some(format!("{bytes}B").parse()?),
            },
            "--mem-per-cpu" => self.mem_per_cpu_bytes = Some(syntax::parse_memory(text()?)?),
            "-G" | "--gpus" | "--gpus-per-node" | "--gpus-per-task" => {
                let (model, count) = text()?.rsplit_once(':').unwrap_or(("", text()?));
                let gpus = if name == "--gpus-per-task" { &mut self.gpus_per_task } else { &mut args.gpus };
                *gpus = Some(count.parse().map_err(|_| OptionError::Count(count.to_owned()))?);
                self.ignored.extend((!model.is_empty()).then(|| format!("the model in {name}")));
            }
            "--gres" => {
                for request in text()?.split(',') {
                    let (resource, has_model, count) = syntax::parse_resource(request);
                    args.resource.push(values::parse_resource_request(&format!("{resource}={count}"))?);
                    self.ignored.extend(has_model.then(|| format!("the model in {name}")));
                }
            }
            "-t" | "--time" => args.time_limit = syntax::parse_time(text()?)?,
            "-i" | "--input" => self.input = Some(text()?.to_owned()),
            "-o" | "--output" => self.output = Some(text()?.to_owned()),
            "-e" | "--error" => self.error = Some(text()?.to_owned()),
            "-D" | "--chdir" | "--workdir" => args.workdir = Some(text()?.into()),
            "-w" | "--nodelist" => args.node = syntax::parse_nodes(text()?)?,
            "-x" | "--exclude" => args.not_node = syntax::parse_nodes(text()?)?,
            "-d" | "--dependency" => (args.after, args.after_any) = syntax::parse_dependencies(text()?)?,
            "--requeue" => args.restart = Some(Restart::Always),
            "--no-requeue" => args.restart = Some(Restart::Never),
            "--export" => {
                let is = |item: &str, keyword: &str| item.eq_ignore_ascii_case(keyword);
                let items = text()?.split(',');
                args.env_all = items.clone().any(|item| is(item, "ALL"));
                let variables =
                    items.filter(|item| !is(item, "ALL") && !is(item, "NONE") && !is(item, "NIL"));
                args.env = variables.map(OsString::from).collect();
            }
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// Returns whether an output file may exist already, because its name lacks the job's number.
    fn may_overwrite_output(&self, args: &SubmitArgs) -> bool {
        let is_new =
            |name: &str| name == "/dev/null" || ["%j", "%J", "%A"].iter().any(|id| name.contains(id));
        let names = [(&args.stdout, &self.output), (&args.stderr, &self.error)];
        names
            .into_iter()
            .any(|(flag, name)| flag.is_none() && name.as_deref().is_some_and(|name| !is_new(name)))
    }

    fn finish(mut self, args: &mut SubmitArgs, script: &Path) -> Vec<String> {
        let mut warnings = Vec::new();
        let script_name = script.file_name().unwrap_or_default().to_string_lossy().into_owned();
        let job_name = args.name.clone().or_else(|| self.name.clone()).unwrap_or(script_name);
        let is_valid = |name: &str| queue::check_name(&values::normalize_job_name(name)).is_ok();
        match self.name.take() {
            Some(name) if !is_valid(&name) => warnings.push(format!("homing cannot name a job `{name}`")),
            name => self.args.name = name,
        }
        let tasks = self.tasks.unwrap_or(1);
        let cpus = args.cpus.unwrap_or_else(|| tasks.saturating_mul(self.cpus_per_task.unwrap_or(1)));
        self.args.cpus = Some(cpus);
        let has_gres_gpus = self.args.resource.iter().any(|(name, _)| name == queue::GPU_RESOURCE);
        let gpus = self.gpus_per_task.filter(|_| !has_gres_gpus).map(|count| count.saturating_mul(tasks));
        self.args.gpus = self.args.gpus.or(gpus);
        let memory_bytes = self.mem_per_cpu_bytes.map(|bytes| bytes.saturating_mul(u64::from(cpus.max(1))));
        self.args.mem = self.args.mem.or_else(|| format!("{}B", memory_bytes?).parse().ok());

        let array = args.array.clone().or_else(|| self.args.array.clone());
        let names = FileNames { job_name: &job_name, is_array: array.is_some() };
        let output = self.output.as_deref().unwrap_or("slurm-%j.out");
        let mut translate = |pattern: &str| names.translate(pattern, &mut self.ignored);
        self.args.stdin = self.input.as_deref().map(&mut translate);
        self.args.stdout = args.stdout.clone().or_else(|| Some(translate(output)));
        self.args.stderr = self.error.as_deref().map(&mut translate).or_else(|| self.args.stdout.clone());

        fill_unset(args, self.args);
        if !self.ignored.is_empty() {
            let ignored = self.ignored.iter().unique().join(", ");
            warnings.push(format!("{}: homing ignores #SBATCH {ignored}", script.display()));
        }
        warnings
    }
}
