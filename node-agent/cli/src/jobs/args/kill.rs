//! The arguments of `homing kill`, which also has the syntax of kill(1).

use std::ffi::OsString;

use clap::{Args, Parser};
use job_options::values::Recipients;

use crate::args::{CliArgs, Verb};
use crate::values::{self, ValueError};

/// Arguments of `homing kill`.
#[derive(Clone, Debug, Args)]
pub struct KillArgs {
    /// Signal to send, by name or number; the forms `-9` and `-KILL` also work
    #[arg(short, long, value_name = "SIGNAL", default_value = "TERM", value_parser = parse_signal)]
    pub signal: i32,
    /// Signal only these processes of each task
    #[arg(long, value_name = "WHOM", value_enum, conflicts_with = "pid")]
    pub only: Option<Recipients>,
    /// Treat the arguments as processes, as `homing ps` names them; HOME/PID is always a process
    #[arg(long)]
    pub pid: bool,
    /// The jobs or tasks to signal, or with --pid the processes
    #[arg(required = true, value_name = "JOB|[HOME/]PID", value_parser = values::parse_job, allow_negative_numbers = true)]
    pub jobs: Vec<String>,
}

impl KillArgs {
    /// Parses a command line such as `homing kill -TERM 8`, whose signal clap takes for a group of short flags. Returns
    /// `None` for any other command line.
    pub(crate) fn parse_with_signal_name(words: &[OsString]) -> Option<CliArgs> {
        let (at, signal) = words.iter().enumerate().find_map(|(at, word)| {
            parse_signal(word.to_str()?.strip_prefix('-')?).ok().map(|signal| (at, signal))
        })?;
        let mut words = words.to_vec();
        words[at] = format!("-{signal}").into();
        CliArgs::try_parse_from(words).ok().filter(|cli| matches!(cli.verb, Verb::Kill(_)))
    }

    /// Handles the kill(1) syntax: a first argument such as `-9` selects the signal.
    ///
    /// # Errors
    /// Fails if the signal is unknown, a later argument starts with `-`, or no job is given.
    pub fn with_leading_signal(mut self) -> Result<KillArgs, ValueError> {
        if let Some(number) = self.jobs.first().and_then(|first| first.strip_prefix('-')) {
            self.signal = parse_signal(number)?;
            self.jobs.remove(0);
        }
        match self.jobs.iter().find(|job| job.starts_with('-')) {
            Some(job) => Err(ValueError::MisplacedSignal(job.clone())),
            None if self.jobs.is_empty() => Err(ValueError::MissingJob),
            None => Ok(self),
        }
    }
}

fn parse_signal(text: &str) -> Result<i32, ValueError> {
    use libc::{SIGCHLD, SIGHUP, SIGTERM, SIGTSTP, SIGWINCH};
    let is_supported = |signal: &i32| matches!(*signal, SIGHUP..=SIGTERM | SIGCHLD..=SIGTSTP | SIGWINCH);
    let number = job_options::slurm::values::parse_signal(text).filter(is_supported);
    number.ok_or_else(|| job_options::values::ValueError::Signal(text.to_owned()).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[derive(Parser)]
    struct Kill {
        #[command(flatten)]
        args: KillArgs,
    }

    #[test]
    fn leading_signal_argument_works_as_in_kill() {
        let parse = |line: &str| {
            let args = Kill::try_parse_from(line.split(' ')).map_err(|error| error.to_string())?.args;
            args.with_leading_signal()
                .map(|args| (args.signal, args.jobs.join(" ")))
                .map_err(|error| error.to_string())
        };
        for (line, signal, jobs) in
            [("kill 131", 15, "131"), ("kill -9 131 render", 9, "131 render"), ("kill -s int 7_3", 2, "7_3")]
        {
            assert_eq!(parse(line), Ok((signal, jobs.to_owned())), "{line}");
        }
        for bad in ["kill -9", "kill -99 131", "kill 131 -9", "kill -x 131"] {
            assert!(parse(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_leading_signal_may_be_a_name() {
        let parse = |line: &str| {
            let words: Vec<OsString> = line.split(' ').map(OsString::from).collect();
            let Verb::Kill(args) = KillArgs::parse_with_signal_name(&words)?.verb else { return None };
            args.with_leading_signal().ok().map(|args| args.signal)
        };
        for (name, signal) in [("TERM", 15), ("KILL", 9), ("SIGSTOP", 19), ("hup", 1)] {
            assert_eq!(parse(&format!("homing kill -{name} 8")), Some(signal), "{name}");
        }
        for bad in ["homing kill -NOPE 8", "homing kill 8 -TERM", "homing cancel -TERM 8"] {
            assert_eq!(parse(bad), None, "{bad}");
        }
    }

    #[test]
    fn signals_have_names_and_numbers() {
        for (text, number) in
            [("TERM", 15), ("SIGKILL", 9), ("10", 10), ("CONT", 18), ("kill", 9), ("sigusr1", 10)]
        {
            assert_eq!(parse_signal(text), Ok(number));
        }
        for bad in ["", "0", "-9", "99", "SIGSIGTERM", "16", "TTIN", "IO"] {
            assert!(parse_signal(bad).is_err(), "{bad}");
        }
    }
}
