//! Sends every option of the table through every input that should have it.
//!
//! No test here names an option's values. Each takes the [`SAMPLES`] that the option accepts.

use std::path::Path;
use std::process::Command;

use clap::Parser;
use cluster::queue::{JobChange, JobSpec, ProgramSpec};
use itertools::Itertools;
use job_options::slurm::getopt::{Entry, Given, OptionError, entries};
use job_options::slurm::{Scope, Spelling, spellings};
use job_options::{Draft, Form, JobOption, OPTIONS};
use machine::exit::{ExitCode, Failure};
use protocol::api::jobs::NewJob;

use super::new_job::Submission;
use crate::args::{CliArgs, Verb};

/// Values for flags and for Slurm's options. The times come first, because `--begin` would take `2h` from now.
const SAMPLES: &str = "2036-01-01T00:00 2037-01-01T00:00 n2 n3 3 4 2h 120 2G fpga=2 fpga:2 ALL,fpga=2 USR1@2m \
                       B:USR1@120 children all always v2 v3 afterok:3 append 1";

#[test]
fn job_files_and_homing_lines_have_every_flag() {
    for option in flags() {
        let cases = cases(option);
        let (value, expected) = &cases[0];
        let key = match option.form {
            Form::Variables => format!("{}.{}'", option.name, value.replace('=', " = '")),
            _ => format!("{} = '{value}'", option.name),
        };
        let (flag, context) = (written(option, value), context(option));
        let inputs = [("job.toml", format!("command = 'a'\n{key}")), ("job.sh", format!("#HOMING {flag}"))];
        for (name, text) in inputs {
            assert_eq!(&submit(name, &text, context).unwrap().0, expected, "{text}");
            // The command line replaces a value, unless its items have names of their own.
            if let Some((other, expected)) = cases.get(1).filter(|_| !value.contains('=')) {
                let flags = format!("{context} {}", written(option, other));
                assert_eq!(&submit(name, &text, &flags).unwrap().0, expected, "{text}, then {flags}");
            }
        }
    }
}

#[test]
fn no_two_flags_have_the_same_effect() {
    let jobs = flags().map(|option| (option, cases(option).remove(0).1)).collect_vec();
    for ((one, job), (other, other_job)) in jobs.iter().tuple_combinations() {
        assert!(job != other_job || one.canonical_name() == other.canonical_name(), "{one:?}, {other:?}");
    }
}

#[test]
fn a_default_in_the_help_is_the_one_that_applies() {
    let (command, mut checked) = (CliArgs::definition(), 0);
    for option in flags() {
        let mut arguments = command.find_subcommand("submit").unwrap().get_arguments();
        let help = arguments.find(|arg| arg.get_id() == option.name).unwrap().get_help().unwrap().to_string();
        let default = help.split_once("[default: ").and_then(|(_, rest)| rest.strip_suffix(']'));
        if let Some(value) = default.filter(|value| !value.contains(' ')) {
            assert_eq!(with_flag(option, value), submit("job.sh", "", context(option)).ok().map(|job| job.0));
            checked += 1;
        }
    }
    assert!(checked >= 4);
}

#[test]
fn update_has_the_options_that_can_change() {
    for option in flags() {
        let (value, NewJob { spec, .. }) = cases(option).remove(0);
        let parsed = CliArgs::try_parse_from(["homing", "update", "1", &written(option, &value)]);
        let can_change = flags().any(|other| other.name == option.canonical_name() && other.update.is_some());
        assert_eq!(parsed.is_ok(), can_change, "{option:?}");
        let Ok(CliArgs { verb: Verb::Update(args), .. }) = parsed else { continue };
        assert_eq!(Draft::default().with(&args.changes.0).changes, changes_to(&spec), "{option:?}");
    }
    assert!(CliArgs::try_parse_from(["homing", "update", "1"]).is_err());
}

#[test]
fn each_of_slurms_spellings_does_what_its_flag_does() {
    let without_echoes = |mut job: NewJob| {
        job.spec.setting.env.retain(|(name, _)| !name.starts_with(b"SLURM_"));
        job
    };
    for option in OPTIONS.iter() {
        let of_flag = values(option).filter_map(|value| with_sbatch("", &written(option, value)));
        let of_flag = of_flag.map(|(job, _)| without_echoes(job)).collect_vec();
        let unchanged = without_echoes(with_sbatch("", "").unwrap().0);
        for spelling in &option.spellings {
            for entry in entries(spelling.entries) {
                let cases = slurm_cases(entry);
                // `--nodes` only refuses.
                assert_eq!(cases.is_empty(), entry.name == "nodes", "{entry:?}");
                if let Some((letter, (value, expected))) = entry.letter.zip(cases.first()) {
                    assert_eq!(with_sbatch(&format!("-{letter}{value}"), "").as_ref(), Some(expected));
                }
            }
            let jobs =
                slurm_cases(first_entry(spelling)).into_iter().map(|(_, (job, _))| without_echoes(job));
            let is_matched = jobs.filter(|job| *job != unchanged).any(|job| of_flag.contains(&job));
            assert_eq!(is_matched, option.is_flag(), "{spelling:?}");
        }
    }
}

#[test]
fn each_field_of_scontrol_update_does_what_its_option_of_sbatch_does() {
    let mut checked = 0;
    for option in OPTIONS.iter() {
        let Some(field) = &option.slurm_field else { continue };
        assert!(option.update.is_some(), "{option:?}");
        let (value, (job, _)) = slurm_cases(first_entry(&option.spellings[0])).remove(0);
        for name in field.names.iter().flat_map(|name| [name.to_string(), name.to_lowercase()]) {
            let parse = |value: &str| slurm::parse_changes(&[&format!("{name}={value}")]);
            assert_eq!(parse(value), Ok(changes_to(&job.spec)), "{name}");
            assert!(parse("?").unwrap_err().what.ends_with(field.expected), "{name}");
        }
        checked += 1;
    }
    assert!(checked >= 4 && slurm::parse_changes(&["Priority=3"]).is_err());
}

#[test]
fn a_step_of_srun_applies_or_refuses_each_of_slurms_spellings() {
    // A step has its own meaning for these, and `--nodes` only refuses.
    let is_shared =
        |spelling: &&Spelling| !["exclusive", "gpus-per-task", "nodes"].contains(&first_entry(spelling).name);
    for spelling in spellings().filter(is_shared) {
        let entry = first_entry(spelling);
        let (value, written) = (slurm_cases(entry).remove(0).0, format!("--{}", entry.name));
        let long = if value.is_empty() { written.clone() } else { format!("{written}={value}") };
        let unknown = Failure::from(OptionError::Unknown(written.clone()));
        // Slurm's `srun` has these too, so they are refused by name.
        let is_known = ["hold", "ntasks-per-gpu"].contains(&entry.name);
        let unsupported = format!("{written} is not supported: ");
        let mut expected = Draft::for_slurm();
        expected.set_slurm(&Given { name: entry.name, written, value: Some(value.into()) }).unwrap();
        match (
            // A step can have a time limit of its own.
            if entry.name == "time" { Scope::Step } else { spelling.scope },
            slurm::Step::parse(vec![long.into(), "true".into()], u32::MAX).map_err(Failure::from),
        ) {
            (Scope::Step, Ok(step)) => assert_eq!(format!("{:?}", step.job), format!("{expected:?}")),
            // The step's job has no GPUs.
            (Scope::Step, Err(failure))
                if failure.code == ExitCode::Refused && expected.slurm.gpus().is_some() => {}
            (Scope::WholeJob, Err(failure)) if failure.code == ExitCode::Usage && failure != unknown => {}
            (Scope::BatchJob, Err(failure)) if !is_known && failure == unknown => {}
            (Scope::BatchJob, Err(failure))
                if is_known && failure.code == ExitCode::Usage && failure.what.starts_with(&unsupported) => {}
            (_, other) => panic!("{spelling:?}: {other:?}"),
        }
    }
}

#[test]
fn flags_override_a_partition_and_a_whole_node() {
    let requests = |flags| {
        let (job, is_exclusive) = with_sbatch("-p big --exclusive", flags).unwrap();
        (job.spec.options.partition.is_some(), is_exclusive)
    };
    let expected = [(true, true), (true, false), (false, true), (false, true)];
    assert_eq!(["", "--cpus 2", "--node n2", "--label far"].map(requests), expected);
}

/// A test cannot change its own environment, so this one runs itself again for each variable.
#[test]
fn each_input_variable_does_what_its_option_does() {
    const CASE_VARIABLE: &str = "HOMING_TEST_SBATCH_CASE";
    let describe = |job| format!("<{job:?}>");
    if std::env::var_os(CASE_VARIABLE).is_some() {
        return println!("{}", describe(without_inherited(with_sbatch("", "").unwrap())));
    }
    let this_test = "jobs::option_tests::each_input_variable_does_what_its_option_does";
    let variables =
        spellings().filter_map(|spelling| Some((spelling.input_variable?, first_entry(spelling))));
    for (variable, entry) in variables {
        let (value, expected) = slurm_cases(entry).remove(0);
        let mut child = Command::new(std::env::current_exe().unwrap());
        child.args(["--exact", "--nocapture", this_test]).env(CASE_VARIABLE, "1").env(variable, value);
        let (output, expected) = (child.output().unwrap().stdout, describe(without_inherited(expected)));
        assert!(String::from_utf8_lossy(&output).contains(&expected), "{variable} should give {expected}");
    }
}

/// Reads the inputs of `homing submit LINE` in `dir`.
pub(super) fn read_submission(dir: &Path, line: &str) -> Result<Submission, Failure> {
    match CliArgs::try_parse_from(["homing", "submit"].into_iter().chain(line.split_whitespace())) {
        Ok(CliArgs { verb: Verb::Submit(mut args), .. }) => Submission::read(&mut args, dir),
        other => Err(Failure::new(ExitCode::Usage, "cannot parse", format!("{other:?}"))),
    }
}

pub(super) fn variable<'a>(job: &'a NewJob, name: &str) -> Option<&'a str> {
    let (_, value) = job.spec.setting.env.iter().find(|(known, _)| known == name.as_bytes())?;
    str::from_utf8(value).ok()
}

/// A job without its program, and whether it takes a whole node.
type Outcome = (NewJob, bool);

fn submit(name: &str, text: &str, flags: &str) -> Result<Outcome, Failure> {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join(name);
    std::fs::write(&file, text).unwrap();
    let submission = read_submission(Path::new("/"), &format!("{flags} {}", file.display()))?;
    let is_exclusive = submission.job.slurm.is_exclusive;
    let mut job = submission.into_job(Path::new("/"))?.0;
    (job.spec.program, job.spec.options.script) = (ProgramSpec::Lines(Vec::new()), None);
    // Its value has the time.
    job.spec.setting.env.retain(|(name, _)| name != b"SLURM_JOBID");
    Ok((job, is_exclusive))
}

fn flags() -> impl Iterator<Item = &'static JobOption> {
    OPTIONS.iter().filter(|option| option.is_flag())
}

/// Iterates over the samples that a flag accepts in all inputs.
fn values(option: &'static JobOption) -> impl Iterator<Item = &'static str> {
    let samples = if option.form == Form::Switch { "true" } else { SAMPLES };
    samples.split_whitespace().filter(|value| option.parse_in_file(value).is_ok())
}

fn written(option: &JobOption, value: &str) -> String {
    if option.form == Form::Switch {
        format!("--{}", option.name)
    } else {
        format!("--{}={value}", option.name)
    }
}

/// Returns the flags without which this one has no effect.
fn context(option: &JobOption) -> &'static str {
    if option.name == "signal-to" { "--signal USR2@1m" } else { "" }
}

fn with_flag(option: &JobOption, value: &str) -> Option<NewJob> {
    Some(submit("job.sh", "", &format!("{} {}", context(option), written(option, value))).ok()?.0)
}

/// Returns one or two values with which a flag changes a job, and those jobs.
fn cases(option: &'static JobOption) -> Vec<(String, NewJob)> {
    let unchanged = submit("job.sh", "", context(option)).unwrap().0;
    let jobs = values(option).filter_map(|value| Some((value.to_owned(), with_flag(option, value)?)));
    let cases = jobs.filter(|(_, job)| *job != unchanged).take(2).collect_vec();
    assert!(!cases.is_empty(), "--{} has no effect, or needs a value in SAMPLES", option.name);
    cases
}

/// The job has a GPU, because some options count for each. `--gres` would override a number for each task.
fn with_sbatch(options: &str, flags: &str) -> Option<Outcome> {
    let gpu = if options.starts_with("--gpus-per-task") { "" } else { "--gres=gpu:1" };
    submit("job.sh", &format!("#SBATCH {gpu} {options}"), &format!("--sbatch {flags}")).ok()
}

/// Returns the values with which an option of `sbatch` changes a job, and the results.
fn slurm_cases(entry: Entry) -> Vec<(&'static str, Outcome)> {
    let unchanged = with_sbatch("", "").unwrap();
    let cases = SAMPLES.split_whitespace().chain([""]).filter_map(|value| {
        let separator = if value.is_empty() { "" } else { "=" };
        Some((value, with_sbatch(&format!("--{}{separator}{value}", entry.name), "")?))
    });
    cases.filter(|(_, outcome)| *outcome != unchanged).collect()
}

/// Returns the changes that turn a job without options into this one.
fn changes_to(spec: &JobSpec) -> Vec<JobChange> {
    let default = JobSpec::default();
    let changes = [
        (spec.time_limit_ms != default.time_limit_ms).then_some(JobChange::TimeLimit(spec.time_limit_ms)),
        (spec.priority != default.priority).then_some(JobChange::Priority(spec.priority)),
        spec.options.begin_unix_ms.map(JobChange::Begin),
        (spec.cpus != default.cpus).then_some(JobChange::Cpus(spec.cpus)),
        (spec.memory_bytes != default.memory_bytes).then_some(JobChange::Memory(spec.memory_bytes)),
    ];
    changes.into_iter().flatten().collect()
}

fn first_entry(spelling: &Spelling) -> Entry {
    entries(spelling.entries).next().unwrap()
}

fn without_inherited((mut job, _): Outcome) -> NewJob {
    job.spec.setting.env.retain(|(name, _)| name.starts_with(b"SLURM_"));
    job
}
