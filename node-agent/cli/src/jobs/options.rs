//! The flags of `homing submit` that need storage format 3.

use std::time::Duration;

use clap::{Args, ValueEnum};
use cluster::queue::{EarlySignal, JobOptions, SignalTarget};
use machine::clock::unix_ms;

use crate::values::{self, ValueError};

/// The flags that become a job's [`JobOptions`].
#[derive(Clone, Debug, Default, Args)]
pub struct OptionArgs {
    /// Like --name, but any text, which other jobs may have too
    #[arg(long, value_name = "NAME")]
    pub job_name: Option<String>,
    /// Submit the job held, so that it starts only after `homing resume`
    #[arg(long)]
    pub hold: bool,
    /// Start no sooner than this: a delay such as 2h, or a local time such as 18:00 or 2027-03-01T18:00
    #[arg(long, value_name = "WHEN", value_parser = parse_begin)]
    pub begin: Option<u64>,
    /// Send a signal some time before the time limit, such as USR1@2m
    #[arg(long, value_name = "SIGNAL@TIME", value_parser = parse_early_signal)]
    pub signal: Option<(i32, Duration)>,
    /// The processes that get that signal [default: shell]
    #[arg(long, value_name = "WHOM", value_enum)]
    pub signal_to: Option<Recipients>,
    /// Append to the output files instead of truncating them; the tasks of an array may then share them
    #[arg(long)]
    pub append: bool,
    /// Let a waiting job of higher priority take the job's place; it is suspended meanwhile, and loses no work
    #[arg(long)]
    pub preemptible: bool,
    /// Run the job only on nodes that have these labels
    #[arg(long, value_name = "LABEL", value_delimiter = ',')]
    pub label: Vec<String>,
    /// Run this shell command as a job of its own when the job has finished, however it has ended; it gets
    /// HOMING_ENDED_JOB, HOMING_ENDED_STATE, HOMING_ENDED_CAUSE and HOMING_ENDED_CODE
    #[arg(long, value_name = "COMMAND")]
    pub on_end: Option<String>,
}

/// The processes of a task that get a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Recipients {
    /// The job's own program, which is usually a shell
    Shell,
    /// All other processes
    Children,
    /// All processes
    All,
}

impl From<Recipients> for SignalTarget {
    fn from(recipients: Recipients) -> SignalTarget {
        match recipients {
            Recipients::Shell => SignalTarget::Shell,
            Recipients::Children => SignalTarget::Children,
            Recipients::All => SignalTarget::All,
        }
    }
}

impl OptionArgs {
    /// Copies from `defaults` each setting that these flags lack.
    pub(super) fn fill_unset(&mut self, defaults: OptionArgs) {
        let OptionArgs { job_name, hold, begin, signal, signal_to, append, preemptible, label, on_end } =
            defaults;
        self.preemptible |= preemptible;
        self.on_end = self.on_end.take().or(on_end);
        self.job_name = self.job_name.take().or(job_name);
        (self.hold, self.append) = (self.hold || hold, self.append || append);
        self.begin = self.begin.or(begin);
        (self.signal, self.signal_to) = (self.signal.or(signal), self.signal_to.or(signal_to));
        if self.label.is_empty() {
            self.label = label;
        }
    }

    /// Returns the job's options: these flags, and otherwise those of its `#SBATCH` lines.
    pub(super) fn applied_to(self, defaults: JobOptions) -> JobOptions {
        let target = self.signal_to.unwrap_or(Recipients::Shell).into();
        let early = |(signal, before)| EarlySignal { signal, before_ms: to_ms(before), target };
        JobOptions {
            name: self.job_name.or(defaults.name),
            starts_held: self.hold || defaults.starts_held,
            begin_unix_ms: self.begin.or(defaults.begin_unix_ms),
            early_signal: self.signal.map(early).or(defaults.early_signal),
            appends_output: self.append || defaults.appends_output,
            is_preemptible: self.preemptible,
            labels: self.label,
            end_hook: self.on_end,
            ..defaults
        }
    }
}

pub(super) fn to_ms(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Parses a delay or a local time into milliseconds since the Unix epoch.
pub(super) fn parse_begin(text: &str) -> Result<u64, ValueError> {
    let now = unix_ms();
    let delay = || values::parse_duration(text).ok().filter(|_| text.ends_with(char::is_alphabetic));
    let begin = slurm::clock::parse(text, now, true).or_else(|| now.checked_add(to_ms(delay()?)));
    begin.ok_or_else(|| ValueError::Begin(text.to_owned()))
}

pub(super) fn parse_early_signal(text: &str) -> Result<(i32, Duration), ValueError> {
    let (signal, before) = text.split_once('@').ok_or_else(|| ValueError::EarlySignal(text.to_owned()))?;
    let signal = slurm::values::parse_signal(signal).ok_or_else(|| ValueError::Signal(signal.to_owned()))?;
    Ok((signal, values::parse_duration(before)?))
}

/// Parses a time limit in milliseconds, or `none`.
pub(super) fn parse_limit(text: &str) -> Result<Limit, ValueError> {
    Ok(Limit((text != "none").then(|| values::parse_duration(text).map(to_ms)).transpose()?))
}

/// A time limit in milliseconds, or none.
#[derive(Clone, Copy, Debug)]
pub struct Limit(pub(super) Option<u64>);
