//! Checks the size of a new job. Every client does so before it sends the job, and the agent before it does any other
//! work for it.

use cluster::queue::limits::{DEPENDENCIES, LimitExceeded};
use cluster::queue::{JobSpec, ProgramSpec};
use machine::exit::{ExitCode, Failure};
use transport::wire::{ITEMS_MAX, STRING_BYTES_MAX};

use crate::api::jobs::NewJob;

impl NewJob {
    /// Checks the job's lists and texts.
    ///
    /// # Errors
    /// Names the first one that exceeds its limit.
    pub fn check_limits(&self) -> Result<(), Failure> {
        let refuse = |error: LimitExceeded| {
            Failure::new(ExitCode::Usage, "cannot submit", error).with_advice("shorten it, or split the job")
        };
        DEPENDENCIES
            .check(
                self.after.len()
                    + self.after_any.len()
                    + self.spec.after.len()
                    + self.spec.options.newer.conditions.len(),
            )
            .map_err(refuse)?;
        self.spec.check_limits().map_err(refuse)?;
        check_texts(&self.spec)
    }
}

/// Refuses an argument, batch line, variable or hook that is too long for a message, and names it.
fn check_texts(spec: &JobSpec) -> Result<(), Failure> {
    let (kind, words) = match &spec.program {
        ProgramSpec::Command(words) => ("argument", words),
        ProgramSpec::Lines(lines) => ("the command of task", lines),
    };
    let word = words.iter().enumerate().find(|(_, word)| word.len() > TEXT_BYTES_MAX);
    let word = word.map(|(number, word)| (format!("{kind} {number}"), word.len()));
    let variable = spec.setting.env.iter().find(|(_, value)| value.len() > TEXT_BYTES_MAX);
    let variable = variable.map(|(name, value)| (format!("${}", String::from_utf8_lossy(name)), value.len()));
    let hook = spec.options.end_hook.as_ref().filter(|command| command.len() > TEXT_BYTES_MAX);
    let hook = hook.map(|command| ("the command of --on-end".to_owned(), command.len()));
    let Some((what, bytes)) = word.or(variable).or(hook) else { return Ok(()) };
    let why = format!("{what} has {bytes} bytes, and the limit is {TEXT_BYTES_MAX}");
    Err(Failure::new(ExitCode::Failed, "cannot submit the job: it is too long", why)
        .with_advice("put it into a file"))
}

/// The longest text that a message can hold both as a string and as a list of bytes.
const TEXT_BYTES_MAX: usize = if ITEMS_MAX < STRING_BYTES_MAX { ITEMS_MAX } else { STRING_BYTES_MAX };
