//! The ledger in which the steps of a task take their numbers and record their ends.
//!
//! `srun` writes it in the task's [private directory](crate::scratch), so it needs no agent. Each step has a line of fixed
//! length, whose place is its number. At the task's end, its home keeps a copy in its record.

/// The state of a step. This is stored data.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StepRecord {
    /// Start time, in milliseconds since the Unix epoch.
    pub started_unix_ms: u64,
    /// End time, or 0 if the step has recorded none.
    pub ended_unix_ms: u64,
    /// Number of its ranks.
    pub ranks: u64,
    /// Number of its cores.
    pub cores: u64,
    /// The highest exit code of a rank.
    pub code: u64,
    /// The highest signal that has ended a rank, or 0.
    pub signal: u64,
    /// CPU time of its processes at home.
    pub cpu_ms: u64,
    /// Peak memory of its largest process at home.
    pub peak_kib: u64,
    /// The name, of which a line has only the start.
    pub name: String,
}

impl StepRecord {
    /// Returns the step's line.
    #[must_use]
    pub fn to_line(&self) -> Vec<u8> {
        let StepRecord { started_unix_ms, ended_unix_ms, ranks, cores, code, signal, cpu_ms, peak_kib, name } =
            self;
        let mut line = format!(
            "{started_unix_ms} {ended_unix_ms} {ranks} {cores} {code} {signal} {cpu_ms} {peak_kib} {name}"
        );
        line.truncate(line.floor_char_boundary(LINE_BYTES - 1));
        let mut line = line.replace(|c: char| c.is_ascii_control(), "_").into_bytes();
        line.resize(LINE_BYTES - 1, b' ');
        line.push(b'\n');
        line
    }

    /// Parses a line. Returns `None` if it is damaged.
    #[must_use]
    pub fn from_line(line: &[u8]) -> Option<StepRecord> {
        let mut words = str::from_utf8(line).ok()?.splitn(9, ' ');
        let mut number = || words.next()?.parse().ok();
        Some(StepRecord {
            started_unix_ms: number()?,
            ended_unix_ms: number()?,
            ranks: number()?,
            cores: number()?,
            code: number()?,
            signal: number()?,
            cpu_ms: number()?,
            peak_kib: number()?,
            name: words.next()?.trim_end().to_owned(),
        })
    }
}

/// The records of one attempt's steps.
#[derive(Debug, Default)]
pub(crate) struct Ledger {
    /// Whole lines.
    pub(crate) lines: Vec<u8>,
    /// Whether `srun` has refused a step that Slurm would have run.
    pub(crate) has_refusal: bool,
}

impl Ledger {
    pub(crate) fn from_bytes(bytes: &[u8], has_refusal: bool) -> Ledger {
        Ledger { lines: bytes[..bytes.len() / LINE_BYTES * LINE_BYTES].to_vec(), has_refusal }
    }
}

/// The length of each line.
pub const LINE_BYTES: usize = 128;

/// Only the lines of the first 40,000 steps are kept, which is as many as Slurm lets a job have.
pub(crate) const LEDGER_BYTES_MAX: u64 = 40_000 * LINE_BYTES as u64;

/// The ledger's name in the private directory.
pub const LEDGER_FILE: &str = "steps";

/// A bit in the mode of that directory that makes the task fail. Unlike a file, it needs no space.
pub const REFUSAL_MODE_BIT: u32 = libc::S_ISVTX;

/// A directory there with a file for each step that occupies cores.
pub const RUNNING_DIRECTORY: &str = "running";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_name_gives_one_line() {
        let step =
            StepRecord { started_unix_ms: u64::MAX, code: 3, name: "a b".into(), ..StepRecord::default() };
        assert_eq!(StepRecord::from_line(&step.to_line()), Some(step.clone()));
        let line = StepRecord { name: "ä\n".repeat(99), ..step }.to_line();
        assert!(line.len() == LINE_BYTES && StepRecord::from_line(&line).unwrap().name.starts_with("ä_ä_"));
        assert_eq!(StepRecord::from_line(&[0; LINE_BYTES]), None);
    }
}
